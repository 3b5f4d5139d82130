"""The tokens in the training samples of a text, which runs count in place of them."""

import numpy as np

from bagua_jax.experiments.tasks.data import Data


class _Text(Data):
    """Data with tokens. They are no field, so that ``_replace`` drops them."""

    tokens: int | np.ndarray | None = None


def with_tokens(data: Data, tokens: int | np.ndarray) -> Data:
    """Attach the tokens that the loss predicts in every sample, or in each, [N]."""
    text = _Text(*data)
    text.tokens = tokens
    return text


def tokens_of(data: Data) -> int | np.ndarray | None:
    """Return those of :func:`with_tokens`, or ``None`` if the data are no text."""
    return data.tokens if isinstance(data, _Text) else None
