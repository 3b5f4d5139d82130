# An old path, for editors. Generated; do not edit.
from bagua_jax.experiments._reports.results.ranking import *
from bagua_jax.experiments._reports.results.standings import best_of_each as best_of_each
