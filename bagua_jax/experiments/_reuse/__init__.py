"""Decide whether a stored run is kept, continued or trained again."""
