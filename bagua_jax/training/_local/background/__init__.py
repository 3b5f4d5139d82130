"""Run the algorithm of ``local_training`` on the host, while the devices train.

An algorithm is one pure function, whose branches depend on its counters.

- :mod:`.graph` puts in the counters of a step, and gets the operations of that step.
- :mod:`.plan` cuts these into a few programs, for the devices and for the host.
- :mod:`.runner` starts the programs. JAX runs them asynchronously, so there is no
  thread: the state holds ordinary arrays, and whoever reads one waits for it.
- :mod:`.waiting` watches the exchanges that are under way.
- :mod:`.verdicts` reports those that were skipped, because a worker had NaN.
- :mod:`.gate` keeps a checkpoint from disturbing them.

Timing changes no number, because only data dependencies order the programs.
"""
