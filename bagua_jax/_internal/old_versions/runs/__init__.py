"""Turn the files of a run that an earlier version stored into today's form.

The modules take stored dicts, files and arrays, and import nothing of the runner.
"""
