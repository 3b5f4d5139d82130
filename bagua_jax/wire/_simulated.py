"""Recognize a program of simulated workers, whose messages are no collectives."""

SIMULATED = "simulated_workers"
"""The name scope of a simulation in which workers communicate."""


def refuse(caller: str, text: str) -> None:
    """Raise a ``ValueError`` if the text of a program has that scope."""
    if f"{SIMULATED}/" in text or f"{SIMULATED})" in text:
        raise ValueError(
            f"{caller}: the workers must have their own devices, but this program "
            "simulates them on one, so it does not show what they would send. Count "
            "the same step on CPU devices, also if you have a GPU. Call "
            'jax.config.update("jax_num_cpu_devices", n) at the start, and replace '
            "Workers.simulate(n, axis_name) by "
            'Workers.devices(n, axis_name, jax.devices("cpu")).'
        )
