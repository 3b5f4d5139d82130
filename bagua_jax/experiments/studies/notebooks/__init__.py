"""Studies that compare a prediction with a measurement, as scripts in percent format.

``studies.run`` and ``make notebooks`` run them. They are not meant for import.
"""
