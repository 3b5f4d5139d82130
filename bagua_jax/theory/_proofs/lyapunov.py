"""A certificate's function, in the vectors of a real run."""

import functools
import itertools
import math
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.flatten_util import ravel_pytree

from bagua_jax._internal import arguments
from bagua_jax.theory._proofs import steps
from bagua_jax.theory._proofs.certificate import Certificate
from bagua_jax.theory._proofs.period import Period, Problems
from bagua_jax.theory._proofs.reading import Method


class Lyapunov:
    """The function that proves a rate; :class:`WorstCase` describes it."""

    def __init__(
        self, method: Method, period: Period, proof: Certificate, problems: Problems
    ):
        self._method = method
        self._workers = workers = method.workers
        self._rest = period.rest
        self._step = period.first_step
        mu = problems.strong_convexity
        weights = proof.weights / (problems.smoothness - mu or math.inf)
        self._matrix = period.from_run.T @ proof.matrix @ period.from_run
        self._matrix[: len(weights), : len(weights)] -= np.diag(weights * mu / 2)
        if workers.is_reduced:
            weights = np.full(workers.n, weights.sum() / workers.n)
        self.period = len(method.cycle)
        self.first_step = len(method.prefix)
        self.weights = weights

    def __repr__(self) -> str:
        return f"Lyapunov(period={self.period}, first_step={self.first_step})"

    @functools.cached_property
    def _real_workers(self) -> list[range]:
        """Whose vectors each row stands for; a second virtual worker adds none."""
        n, count = self._workers.n, self._workers.count
        owners = [k % count for k in range(len(self._method.first))]
        owners += [source.worker for source in self._step.sources]
        if not self._workers.is_reduced:
            return [range(i, i + 1) for i in owners]
        pairs = itertools.pairwise([*owners, 0])
        return [range(0 if i else n if following else 1) for i, following in pairs]

    @functools.cached_property
    def names(self) -> tuple[str, ...]:
        """The vectors that the matrix multiplies."""
        names = []
        for i, x in self._method.layout.items():
            for index in (index for index, leaf in steps.places(x) if leaf == 0):
                place = [k for axis, k in enumerate(index, 1) if not x.strides[axis]]
                names += [
                    f"{self._method.names[i]}{[worker, *place]}"
                    for worker in range(self._workers.n)
                ]
        errors = itertools.count()
        for j, source in enumerate(self._step.sources):
            name = "gradient" if j < self._workers.count else "second_gradient"
            names += [
                f"error[{next(errors)}]" if source.compressors else f"{name}[{worker}]"
                for worker in self._real_workers[len(self._method.first) + j]
            ]
        return tuple(names)

    @functools.cached_property
    def matrix(self) -> np.ndarray:
        """P, with a row and a column for each name."""
        if not self._workers.is_reduced:
            return self._matrix
        counts = np.array([*map(len, self._real_workers)])
        rows = np.repeat(np.arange(len(counts)), counts)
        first = np.eye(len(counts))[rows]
        is_pair = counts[rows, None] > 1
        second = np.roll(first, 1, 1) * is_pair
        means = (first + second) / counts[rows, None]
        deviations = (first - second) * is_pair
        owners = np.concatenate([*filter(None, self._real_workers)])
        n = self._workers.n
        centring = ((owners[:, None] == owners) - 1 / n) / n
        of_means, of_deviations = (x @ self._matrix @ x.T for x in (means, deviations))
        return of_means + centring * of_deviations

    def __call__(
        self,
        params: Any,
        state: Any,
        losses: Callable[[Any], Any],
        optimum: Any,
        errors: Any = (),
    ) -> float:
        """Return the value at a state of a run."""
        z = self._stored(self._leaves(params, state))
        x = z[0]
        first = jax.tree.map(lambda leaf: leaf[0], params)
        unravel: Callable[[Any], Any] = jax.vmap(ravel_pytree(first)[1])
        gradient = jax.grad(lambda x: losses(unravel(x)).sum())

        def on_all(vectors: Any) -> np.ndarray:
            return np.broadcast_to(np.asarray(vectors, x.dtype), x.shape)

        def virtual(vectors: Any) -> np.ndarray:
            return self._workers.virtual(on_all(vectors).astype(float))

        errors = np.reshape(errors, (-1, x.shape[1]))
        count = sum(name.startswith("error") for name in self.names)
        arguments.require(
            len(errors) == count,
            f"lyapunov: errors must have {count} rows",
            len(errors),
            "Pass C(v) - v for each compression of the next step, in their order.",
        )
        rows = [row for vectors in z for row in virtual(vectors)]
        real = x
        for query, source in zip(self._step.queries, self._step.sources, strict=True):
            if owners := self._real_workers[len(rows)]:
                if source.compressors:
                    real, errors = np.split(errors, [len(owners)])
                else:
                    real = gradient(on_all(np.tensordot(query[: len(rows)], rows, 1)))
            rows.append(virtual(real)[source.worker])
        best = on_all(
            np.concatenate([*map(np.ravel, jax.tree.leaves(optimum))])[: x.shape[1]]
        )
        at_best = gradient(best)
        rest = np.tensordot(self._rest, [virtual(best)[0], *virtual(at_best)], 1)
        w = np.array(rows) - rest
        gaps = (
            losses(unravel(x)) - losses(unravel(best)) - (at_best * (x - best)).sum(1)
        )
        quadratic = np.vdot(w, np.tensordot(self._matrix, w, 1)) / w.shape[1]
        return float(quadratic + self.weights @ np.asarray(gaps))

    def _leaves(self, params: Any, state: Any) -> list[Any]:
        """Return the leaves that the proof has traced: no stamps for a restart."""
        leaves = jax.tree.leaves(params)
        for path, leaf in jax.tree.leaves_with_path(state):
            name = "state" + jax.tree_util.keystr(path)
            if name in self._method.names or not name.endswith(".stamp"):
                leaves.append(leaf)
        return leaves

    def _stored(self, leaves: list[Any]) -> list[np.ndarray]:
        """Return the vectors [n, d] of z. A model that is one vector may have any d."""
        parts: dict[int, list[np.ndarray]] = {}
        for i, like in self._method.layout.items():
            x = np.asarray(leaves[i])
            edges = [
                np.multiply(each, length) // each[-1]
                for each, length in zip(like.edges[1:], x.shape[1:], strict=True)
            ]
            order = 0, *(1 + np.argsort(like.strides[1:])[::-1])
            for index, leaf in steps.places(like):
                where = (
                    slice(*e[k : k + 2]) for e, k in zip(edges, index, strict=True)
                )
                part = x[:, *where].transpose(order).reshape(len(x), -1)
                parts.setdefault(leaf, []).append(part)
        return [np.hstack(same) for same in zip(*parts.values(), strict=True)]
