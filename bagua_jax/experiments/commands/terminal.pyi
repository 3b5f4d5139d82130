# An old path, for editors. Generated; do not edit.
from bagua_jax.experiments._commands.shared.terminal import *
