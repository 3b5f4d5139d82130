"""Spectra of mixing matrices, computed from ``Topology.mixing_matrix``."""

from typing import NamedTuple

import numpy as np

from bagua_jax.topologies import Topology

__all__ = [
    "Spectrum",
    "consensus_energy_factor",
    "is_circulant",
    "pair_energy_factor",
    "random_matching_energy_factor",
    "spectrum",
]
__dir__ = __all__.copy  # tab completion shows public names only

_TOLERANCE = 1e-9


class Spectrum(NamedTuple):
    r"""Eigenvalues and eigenvectors (modes) of a normal mixing matrix W.

    They satisfy :math:`W = U \Lambda U^*`.

    Attributes:
        eigenvalues: lambda [n]; the first belongs to the mean mode. They are real if W
            is symmetric.
        basis: U [n, n], unitary; column 0 is :math:`1/\sqrt n`.
        even: whether the projector on each eigenspace has a constant diagonal, as on
            circulant and other vertex-transitive graphs. Independent noise of any
            worker then has equal energy in all modes.
    """

    eigenvalues: np.ndarray
    basis: np.ndarray
    even: bool

    @property
    def gap(self) -> float:
        """The spectral gap: 1 - the largest ``|eigenvalue|``, except the mean's."""
        return float(1 - np.abs(self.eigenvalues[1:]).max(initial=0.0))

    @property
    def farthest(self) -> float:
        r"""The largest distance of an eigenvalue from 1, which is :math:`\|I - W\|_2`.

        It is called beta in the CHOCO paper, and mu in the DCD paper.
        """
        return float(np.abs(1 - self.eigenvalues).max())

    @property
    def smallest(self) -> float:
        """The smallest eigenvalue, or the smallest real part for a directed W."""
        return float(np.real(self.eigenvalues).min())

    def to_modes(self, x: np.ndarray) -> np.ndarray:
        """Transform [n, ...] to coefficients of the modes; norms do not change."""
        return np.tensordot(self.basis.conj().T, x, 1)


def spectrum(topology: Topology, step: int = 0) -> Spectrum:
    """Diagonalize the mixing matrix of one step.

    Args:
        topology: doubly stochastic at this step.
        step: index of the step in the topology's period.

    Raises:
        ValueError: if W does not preserve the mean, or is not normal. Its modes are
            then not orthogonal, and their energies do not add up.

    Example:
        >>> from bagua_jax import topologies
        >>> found = spectrum(topologies.ring(4))
        >>> found.eigenvalues.round(6).tolist(), found.even
        ([1.0, 0.333333, -0.333333, 0.333333], True)
    """
    w = topology.mixing_matrix(step)
    n = len(w)
    if not (np.allclose(w.sum(0), 1) and np.allclose(w.sum(1), 1)):
        raise ValueError(
            f"spectrum: W of {topology.name!r} must be doubly stochastic, so that the "
            "mean is one of its modes. Use a symmetric or circulant topology."
        )
    circulant = is_circulant(w)
    if circulant:
        basis = np.exp(2j * np.pi * np.outer(range(n), range(n)) / n) / np.sqrt(n)
        values = np.fft.fft(w[:, 0])
    elif np.allclose(w, w.T):
        # Adding 1/n to every entry raises the eigenvalue of the mean to 2, so that it
        # comes first.
        values, basis = np.linalg.eigh(w + 1 / n)
        values, basis = values[::-1].copy(), basis[:, ::-1]
        values[0] -= 1
    else:
        raise ValueError(
            f"spectrum: W of {topology.name!r} is neither symmetric nor circulant, so "
            "its modes are not orthogonal. Use a symmetric or circulant topology, or "
            "moments.lift on the whole network."
        )
    if np.allclose(w, w.T):
        values = np.real(values)
    return Spectrum(values, basis, circulant or _has_even_eigenspaces(values, basis))


def is_circulant(w: np.ndarray) -> bool:
    """Return whether each row of W [n, n] is the one before, shifted by one."""
    return np.allclose(np.roll(w, (1, 1), (0, 1)), w)


def _has_even_eigenspaces(values: np.ndarray, basis: np.ndarray) -> bool:
    """Return whether the projector on each eigenspace has a constant diagonal."""
    left = np.ones(len(values), bool)
    while left.any():
        space = np.abs(values - values[left][0]) < _TOLERANCE
        diagonal = (np.abs(basis[:, space]) ** 2).sum(1)
        if np.ptp(diagonal) > 1e-6:
            return False
        left &= ~space
    return True


def consensus_energy_factor(matrices: np.ndarray) -> float:
    r"""Return the worst-case factor by which a random W shrinks squared disagreement.

    The factor is :math:`\lambda_{\max}(E[W^\top W] - J)`, where every entry of J is
    1/n. In each step, W is drawn from the given matrices with equal probabilities.

    Args:
        matrices: [m, n, n], doubly stochastic.

    Example:
        >>> swap = np.array([[0.5, 0.5], [0.5, 0.5]])
        >>> consensus_energy_factor(np.stack([swap, np.eye(2)]))
        0.5
    """
    n = matrices.shape[-1]
    second = np.mean([w.T @ w for w in matrices], axis=0)
    return float(np.linalg.eigvalsh(second - 1 / n)[-1])


def random_matching_energy_factor(n: int) -> float:
    """Return the factor by which a random matching shrinks squared disagreement.

    All workers form random pairs, and each pair averages.

    Two given workers form a pair with probability 1/(n-1). The mixing matrix W of a
    matching satisfies W'W = W, where ' is the transpose. Therefore
    E[W'W] = I/2 + (11' - I)/(2 (n-1)).

    Args:
        n: number of workers, even.

    Example:
        >>> round(random_matching_energy_factor(8), 4)
        0.4286
    """
    mean = 0.5 * np.eye(n) + 0.5 * (1 - np.eye(n)) / (n - 1)
    return float(np.linalg.eigvalsh(mean - 1 / n)[-1]) if n > 2 else 0.0


def pair_energy_factor(n: int) -> float:
    """Return the factor by which one random pair shrinks squared disagreement.

    The two workers of the pair average their models, as in AD-PSGD.

    Args:
        n: number of workers, at least 2.

    Example:
        >>> pair_energy_factor(5)
        0.75
    """
    return 1 - 1 / (n - 1)
