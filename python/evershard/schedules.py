"""Factors for an optimizer's ``lr``, as functions of the worker's clock. Pass one as its ``schedule=``.

A push with an ``lr`` of its own is not scheduled. Outside a job there is no clock, so a push without one raises.
"""

from __future__ import annotations

import dataclasses
from typing import Dict, Union

__all__ = ["Cosine", "Schedule", "StepDecay", "WarmUp"]


@dataclasses.dataclass(frozen=True)
class WarmUp:
    """Linear warm-up: ``(step + 1) / steps`` before step ``steps``, then 1."""

    steps: int

    def numbers(self) -> Dict[str, float]:
        """As the native module takes them."""
        return {"warmup_steps": self.steps}


@dataclasses.dataclass(frozen=True)
class StepDecay:
    """``factor ** (step // every)``, as ``torch.optim.lr_scheduler.StepLR``; counted from the end of a warm-up, if any."""

    every: int
    factor: float = 0.1
    warmup_steps: int = 0

    def numbers(self) -> Dict[str, float]:
        """As the native module takes them."""
        return {"warmup_steps": self.warmup_steps, "step_every": self.every, "step_factor": self.factor}


@dataclasses.dataclass(frozen=True)
class Cosine:
    """``floor + (1 - floor) * (1 + cos(pi * step / steps)) / 2``, and ``floor`` from step ``steps`` on.

    Steps count from the end of the warm-up.
    """

    steps: int
    floor: float = 0.0
    warmup_steps: int = 0

    def numbers(self) -> Dict[str, float]:
        """As the native module takes them."""
        return {"warmup_steps": self.warmup_steps, "cosine_steps": self.steps, "cosine_floor": self.floor}


#: The type of any schedule.
Schedule = Union[WarmUp, StepDecay, Cosine]
