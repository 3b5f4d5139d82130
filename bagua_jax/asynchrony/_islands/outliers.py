"""The rule by which the move of a diverged learner is refused.

The learner that writes a record applies the rule, and all others follow the record.
The rule reads only the names of moves, the outer model, and who is training.
"""

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from bagua_jax.asynchrony._islands.records import Move

FACTOR = 50.0
"""The default factor by which a move may exceed the usual ones."""

_RECENT = 20  # versions that count as recent
_FEW = 3  # with fewer versions than this, the factor is squared
_ABOVE_LARGEST = 4.0  # lets a learning rate return to its earlier peak
_SHARE_OF_MODEL = 0.1  # lets a learning rate rise from almost zero


class Norms(NamedTuple):
    """The norms of the moves that a run has accepted."""

    recent: Sequence[float] = ()  # the largest of each recent version that moved
    largest: float = 0.0  # of the whole run

    def after(self, moves: Sequence[Move]) -> "Norms":
        """Add a version. Last moves are left out, because they may be short."""
        norm = max((move.norm for move in moves if not move.is_last), default=0.0)
        if not 0 < norm < math.inf:
            return self
        return Norms([*self.recent, norm][-_RECENT:], max(self.largest, norm))


def outliers(
    moves: Sequence[Move],
    norms: Norms,
    factor: float,
    model_norm: Callable[[], float],
    absent: Mapping[int, float],
) -> dict[Move, float]:
    """Find the moves to refuse among those of one version.

    A move is refused if its norm is above all of these:

    - ``factor`` times the median of the recent versions' largest moves;
    - ``factor`` times the lower median of the other learners' moves in this version,
      so that a change that most learners make together is accepted. If the version
      has none, their latest moves count, accepted or not;
    - four times the largest move of the run so far;
    - a tenth of the outer model's norm.

    Args:
        moves: the moves of the version.
        norms: the accepted moves of earlier versions.
        factor: see above; ``inf`` refuses nothing. It is squared in the first three
            versions, in which little is known. So is the default for a learner that
            trains alone, because no other one can confirm that its moves have grown.
        model_norm: returns the outer model's norm. It is called only for a move that
            is above the other limits.
        absent: for each learner that trains but has no move in this version, the norm
            of its latest move, or 0.

    Returns:
        The refused moves, each with the usual norm that it was compared with.
    """
    if math.isinf(factor):
        return {}
    recent = statistics.median(norms.recent or [0.0])
    is_alone = not absent and len({move.learner for move in moves}) == 1
    if len(norms.recent) < _FEW or (is_alone and factor == FACTOR):
        factor = factor**2
    found = {}
    for move in moves:
        peers = [
            other.norm
            for other in moves
            if other.learner != move.learner
            and other.norm > 0
            and other.size >= move.size / 2
        ] or [norm for norm in absent.values() if 0 < norm < math.inf]
        usual = max(recent, statistics.median_low(peers or [0.0]))
        limit = max(factor * usual, _ABOVE_LARGEST * norms.largest) or math.inf
        if math.isinf(move.norm) or (
            move.norm > limit and move.norm > _SHARE_OF_MODEL * model_norm()
        ):
            found[move] = usual
    return found
