# The allowed differences from released versions, each with its reason.
# A key is an import path, with an argument name in parentheses; * is a wildcard.

"*Workers.spmd(in_specs)": >-
  The default still means P(). It also lets spmd refuse a stack of workers that is passed
  as equal on all of them, which gave wrong numbers.
"*.compressed_mean(error_feedback)": >-
  None is the old name of "auto", and works.
algorithms.weights.graph_of(require): >-
  Both defaults refuse nothing for an algorithm that this package does not have.
renamed.UNTIL: >-
  Old names have no end.
asynchrony.messages.Layout*note*: >-
  The workers of one run have one version, and make the layout of their messages.
experiments.commands.*(*): >-
  The command line makes these objects. Their flags are compared instead.
experiments.commands.*.[A-Z]*.*: >-
  The same.
experiments.config.ExperimentConfig(*): >-
  Two released versions have two orders. Both work: algorithms stand third, or workers.
experiments.config.OptimizerConfig.arguments: >-
  It is a field of configs since b324867. The method is called given.
experiments.survey.Row(*): >-
  The table of algorithms makes its rows. Programs read them, by the same names.
experiments.tasks.text.Chapter(*): >-
  The task makes the chapters. Their text is still there to be read.
algorithms.*State(*): >-
  A call with the fields of an earlier version makes a state of that version, which
  saving.upgrade opens.
primitives.worker_share(caller): >-
  Errors name the function by its new name, sample_weight.
"experiments.*predictions.*.*": >-
  These modules fill the table ROWS when they are imported. Programs read its rows by
  name, and every row has kept its name.
