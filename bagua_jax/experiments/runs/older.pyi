# An old path, for editors. Generated; do not edit.
from bagua_jax.experiments.runs._files.format_1 import *
from bagua_jax.experiments.runs._files.meanings import today as today
