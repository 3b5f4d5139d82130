# An old path, for editors. Generated; do not edit.
from bagua_jax.experiments._estimates.tuning import *
