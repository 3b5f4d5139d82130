"""Tune the peak of a schedule with Optuna, and stop bad trials early."""

import contextlib

import optax
import optuna

from bagua_jax import experiments
from bagua_jax.experiments import RunError

METRIC = "eval/distance_to_optimum"
STEPS = 40


def objective(trial):
    """Train one run, and return its last metric."""

    def log(records):
        for record in records:
            if METRIC in record:
                trial.report(record[METRIC], record["step"])
                if trial.should_prune():
                    trial.set_user_attr("is_pruned", True)
                    raise optuna.TrialPruned

    peak = trial.suggest_float("peak", 1e-3, 1, log=True)
    try:
        (run,) = experiments.run(
            "quadratic",
            output=f"runs/{trial.study.study_name}",
            experiment=f"trial-{trial.number}",  # a folder for each trial
            algorithms=["bytegrad"],
            workers=4,
            steps=STEPS,
            eval_every=10,
            optimizer={"learning_rate": optax.cosine_decay_schedule(peak, STEPS)},
            track=lambda run: contextlib.nullcontext(log),
            figures=False,
        )
    except RunError:  # a tracker's exception arrives as this
        if trial.user_attrs.get("is_pruned"):
            raise optuna.TrialPruned from None
        raise
    return run.summary[METRIC]


if __name__ == "__main__":
    pruner = optuna.pruners.MedianPruner(n_startup_trials=2)
    study = optuna.create_study(study_name="peak", pruner=pruner)
    study.optimize(objective, n_trials=10, catch=RunError)  # a trial may diverge
    print(study.best_params)
