# An old path, for editors. Generated; do not edit.
from bagua_jax.experiments._reports.other_logs.curves_from_files import *
