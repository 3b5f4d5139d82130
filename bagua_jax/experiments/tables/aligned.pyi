# An old path, for editors. Generated; do not edit.
from bagua_jax.experiments._reports.drawing.aligned import *
