"""Fits a slope to the samples of a resource, and decides whether it grows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

SAMPLES_MIN = 30
#: The fit takes every pair of samples, so longer series are thinned.
SAMPLES_MAX = 1000


@dataclass(frozen=True)
class Tolerance:
    """How far a bounded resource may rise, however long the run: an amount, plus a share of its first level."""

    amount: float = 0.0
    share: float = 0.0


@dataclass(frozen=True)
class Trend:
    median: float
    per_step: float
    #: The steepest slope that stays within the tolerance. A longer run has a lower one.
    limit: float

    @property
    def grows(self) -> bool:
        return self.per_step > self.limit


def warm_up(samples: int) -> int:
    """How many of the first samples the fit ignores."""
    return samples // 3


def fit(steps: Sequence[float], values: Sequence[float], tolerance: Tolerance) -> Trend:
    """The median slope over all pairs of samples (Theil-Sen), which peaks do not move. Needs two samples."""
    kept = slice(warm_up(len(steps)), None, 1 + len(steps) // SAMPLES_MAX)
    x, y = np.array(steps[kept], float), np.array(values[kept], float)
    earlier, later = np.triu_indices(len(x), 1)
    slope = np.median((y[later] - y[earlier]) / (x[later] - x[earlier]))
    allowed = tolerance.amount + tolerance.share * np.median(y[: 1 + len(y) // 4])
    return Trend(float(np.median(y)), float(slope), float(allowed / (x[-1] - x[0])))
