"""The float16 hook's processes, which run next to those of another case of PyTorch."""

import functools

from benchmarks.network.gpt2 import theirs

CASES, Data, trainer = theirs.CASES, theirs.Data, theirs.trainer
connect = functools.partial(theirs.connect, 102)  # the other case has the usual port
