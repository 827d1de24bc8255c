"""Warns of a run that goes through its data without a step, as when every gradient is NaN.

Correct scripts also have batches without a step: they evaluate, accumulate gradients, or train another optimizer.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable

import torch
from torch import nn

from evershard._run.position.carried import remember
from evershard._run.position.loop import Loop
from evershard._run.position.progress import Progress
from evershard._torch.optim import Optimizer
from evershard.errors import LoopWarning

BATCHES_MAX = 1000


class Stalls:
    """Those of one start. `other_steps` counts the batches in which other optimizers have stepped."""

    def __init__(
        self, name: str, progress: Progress, module: nn.Module, optimizer: Optimizer, other_steps: Callable[[], int]
    ):
        self._name, self._progress, self._module, self._optimizer = name, progress, module, optimizer
        self._other_steps = other_steps
        #: Gets the number of skipped batches before each warning.
        self.on_stall: Callable[[int], None] = lambda _: None
        #: The counts of steps at the last batch, and at the start of the epoch unless a restart has continued that.
        self._seen = self._steps()
        self._at_epoch: tuple[int, int] | None = None
        #: The optimizer's counts of passes at the last batch, and of first passes at the last step.
        self._passes, self._first_passes = optimizer.table_passes, optimizer.first_passes
        #: The training batches since the last one that counted towards a step, and whether this epoch has any.
        self._idle, self._has_batches = 0, False
        self._is_accumulating = self._has_warned = False

    def after_batches(self, loop: Loop, count: int) -> None:
        """Precedes their commit."""
        optimizer, key = self._optimizer, loop.place[::2]
        has_pass, self._passes = optimizer.table_passes != self._passes, optimizer.table_passes
        # The loops that have trained, by their place without the epoch.
        trained = self._progress.at.carried.setdefault("trained", {})
        if has_pass and key not in trained:
            remember(trained, key, True)
        if (steps := self._steps()) != self._seen:
            self._seen, self._first_passes, self._idle = steps, optimizer.first_passes, 0
            self._has_warned = False
        elif has_pass or (count and key in trained and self._module.training and torch.is_grad_enabled()):
            has_kept = optimizer.has_unpushed_gradients and optimizer.first_passes - self._first_passes <= 1
            self._idle = 0 if has_pass and has_kept else self._idle + count
            self._has_batches, self._is_accumulating = True, has_kept and (has_pass or self._is_accumulating)
            if self._idle >= BATCHES_MAX:
                self._warn(f"{self._idle} batches")

    def begin_epoch(self) -> None:
        self._at_epoch, self._has_batches = self._steps() if self._progress.target is None else None, False
        self._is_accumulating = False

    @property
    def has_epoch_stepped(self) -> bool:
        """Whether the run's optimizer may have. Ranks that step together agree on this."""
        return self._at_epoch is None or self._at_epoch[0] != self._steps()[0]

    def end_epoch(self) -> bool:
        """Returns whether it has dropped all of its training batches. A ``GradScaler`` may drop a run's first ones."""
        is_idle = self._has_batches and self._at_epoch == self._steps() and not self._is_accumulating
        if is_stalled := is_idle and self._progress.at.steps > 0:
            self._warn("an epoch")
        return is_stalled

    def _steps(self) -> tuple[int, int]:
        return self._progress.at.steps + self._progress.open_steps, self._other_steps()

    def _warn(self, span: str) -> None:
        """Once for each stall."""
        if not self._has_warned:
            self._has_warned = True
            self.on_stall(max(self._idle, 1))
            warnings.warn(
                f"run {self._name!r} has passed {span} without a step, and is still at step {self._steps()[0]}: if "
                "its gradients are not finite, rewind the run. To skip batches, test the epoch and run.batch, "
                "because a skipped batch does not advance run.step",
                LoopWarning,
                stacklevel=1,
            )
