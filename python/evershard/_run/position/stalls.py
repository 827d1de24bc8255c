"""Warns of a run that goes through its data without a step. Nothing here affects what the run stores.

Batches without a step prove nothing: a script may evaluate, estimate BatchNorm's statistics, update weights by hand
or measure gradients. So after an epoch of them, or 1,000, the evidence decides:

=========================================  =======  ================================
Evidence                                   Warning  ``health`` and the alert
=========================================  =======  ================================
Gradients are not finite, or weights NaN   yes      the run has diverged
No gradient, and no change to the model    yes      nothing, because this is a guess
Anything else                              no       nothing
=========================================  =======  ================================
"""

from __future__ import annotations

import dataclasses
import itertools
import warnings
from collections.abc import Callable

import torch
from torch import nn

from evershard._run.position import gradients
from evershard._run.position.carried import remember
from evershard._run.position.loop import Loop
from evershard._run.position.progress import Progress
from evershard._torch.compat import private
from evershard._torch.grad import Remote
from evershard._torch.optim import Optimizer
from evershard.errors import LoopWarning
from evershard.job import step_of

BATCHES_MAX = 1000
#: A ``GradScaler`` drops a single batch now and then, and that may be a whole epoch.
_BATCHES_MIN = 2
_DIVERGED = "its gradients or weights are not finite, so rewind the run"
_SKIPPING = (
    "if its loss is not finite, rewind the run. To skip batches, test the epoch and run.batch, because a skipped batch "
    "does not advance run.step"
)


class _Activity:
    """Shows whether the process computes any gradient, or writes to the model, from now on."""

    def __init__(self, module: nn.Module):
        tensors = itertools.chain(module.parameters(), module.buffers())
        local = [one for one in tensors if not isinstance(one, Remote) and not nn.parameter.is_lazy(one)]
        self._versions = [(one, private.version_of(one)) for one in local if not one.is_inference()]
        self._pass_number = _new_pass_number()

    def written(self) -> list[torch.Tensor]:
        return [one for one, version in self._versions if private.version_of(one) != version]

    def has_gradients(self) -> bool:
        """This includes ``torch.autograd.grad``, and passes that reach no table."""
        return _new_pass_number() > self._pass_number + 1


@dataclasses.dataclass
class _Span:
    """Consecutive training batches without a step."""

    batches: int = 0
    has_table_pass: bool = False
    has_non_finite_pass: bool = False
    #: If the latest gradient was finite: the optimizer's count of first passes then.
    finite_at: int | None = None
    #: Since the first batch without a backward pass.
    activity: _Activity | None = None


class Stalls:
    """Those of one start. `other_steps` counts the batches in which other optimizers have stepped."""

    def __init__(
        self, name: str, progress: Progress, module: nn.Module, optimizer: Optimizer, other_steps: Callable[[], int]
    ):
        self._name = name
        self._progress = progress
        self._module = module
        self._optimizer = optimizer
        self._other_steps = other_steps
        #: Gets the number of batches that a diverged run has dropped.
        self.on_divergence: Callable[[int], None] = lambda _: None
        #: The counts at the last batch.
        self._seen_steps = self._steps()
        self._seen_passes = optimizer.table_passes
        self._lookups = step_of(optimizer.worker).lookups
        self._seen_lookups = self._lookups.copy()
        #: The optimizer's count of first passes at the last step.
        self._first_passes = optimizer.first_passes
        self._span = _Span()
        #: The span at the start of the epoch and its length then, unless a restart has continued that epoch.
        self._at_epoch: tuple[_Span, int] | None = None
        #: The advice that the script has got since its last step.
        self._warned: set[str] = set()
        optimizer.after_table_pass = self._after_pass

    def after_batches(self, loop: Loop, count: int) -> None:
        """Precedes their commit."""
        has_pass = self._optimizer.table_passes != self._seen_passes
        self._seen_passes = self._optimizer.table_passes
        lookups = self._seen_lookups
        self._seen_lookups = self._lookups.copy()
        # The loops that have trained, by their place without the epoch.
        trained = self._progress.at.carried.setdefault("trained", {})
        key = loop.place[::2]
        if has_pass and key not in trained:
            remember(trained, key, True)
        if self._note_steps():
            return
        is_evaluating = self._lookups[False] > lookups[False] and self._lookups[True] == lookups[True]
        is_evaluating |= not (self._module.training and torch.is_grad_enabled())
        if not has_pass and (is_evaluating or not count or key not in trained):
            return
        span = self._span
        span.batches += count
        span.has_table_pass |= has_pass
        if not span.has_table_pass and span.activity is None:
            span.activity = _Activity(self._module)
        if span.batches >= BATCHES_MAX:
            self._judge(f"{span.batches} batches")

    def begin_epoch(self) -> None:
        self._note_steps()
        self._at_epoch = (self._span, self._span.batches) if self._progress.target is None else None

    def end_epoch(self) -> None:
        """Precedes its commit. A ``GradScaler`` may drop all batches before a run's first step."""
        self._note_steps()
        if self._at_epoch is None or not self._progress.at.steps:
            return
        span, before = self._at_epoch
        if span is self._span and span.batches > before and span.batches >= _BATCHES_MIN:
            self._judge("an epoch")

    def _after_pass(self) -> None:
        """Reads the gradients only of a script that has discarded some, so accumulation never waits for a device."""
        span = self._span
        first_passes = self._optimizer.first_passes
        if not span.batches or first_passes - self._first_passes <= 1:
            return
        if span.finite_at not in (None, first_passes):
            # The script has had a finite gradient, and has chosen not to step.
            self._span = _Span()
        elif gradients.are_finite(self._optimizer):
            span.finite_at = first_passes
        else:
            span.finite_at = None
            span.has_non_finite_pass = True

    def _note_steps(self) -> bool:
        """Returns whether there are new ones."""
        steps = self._steps()
        if steps == self._seen_steps:
            return False
        self._seen_steps = steps
        self._first_passes = self._optimizer.first_passes
        self._span = _Span()
        self._warned.clear()
        return True

    def _steps(self) -> tuple[int, int]:
        return self._progress.at.steps + self._progress.open_steps, self._other_steps()

    def _judge(self, length: str) -> None:
        """Ends the span."""
        span = self._span
        self._span = _Span()
        if _DIVERGED in self._warned:
            return
        written = [] if span.activity is None else span.activity.written()
        if span.has_non_finite_pass or not gradients.are_finite(self._optimizer) or self._has_nan(written):
            self.on_divergence(span.batches)
            self._warn(length, _DIVERGED)
        elif span.activity is not None and not (span.has_table_pass or written or span.activity.has_gradients()):
            self._warn(length, _SKIPPING)

    def _has_nan(self, written: list[torch.Tensor]) -> bool:
        """A constant may be NaN on purpose, and a mask infinite."""
        trained = [one for one in self._module.parameters() if not isinstance(one, Remote) and one.requires_grad]
        tensors = [one.detach() for one in (*trained, *written) if not nn.parameter.is_lazy(one)]
        return any(gradients.local_values(one).isnan().any() for one in tensors if one.is_floating_point())

    def _warn(self, length: str, advice: str) -> None:
        if advice not in self._warned:
            self._warned.add(advice)
            warnings.warn(
                f"run {self._name!r} has passed {length} without a step, and is still at step {self._steps()[0]}: "
                f"{advice}",
                LoopWarning,
                stacklevel=1,
            )


def _new_pass_number() -> int:
    """Runs a backward pass of its own. PyTorch 2 numbers all those of a process, and PyTorch 1 gives 0."""
    numbers: list[int | None] = []
    with torch.inference_mode(False), torch.enable_grad():
        leaf = torch.zeros((), device="cpu", requires_grad=True)
        root = leaf.clone()
        root.register_hook(lambda _: numbers.append(private.pass_number()))
        torch.autograd.grad(root, leaf)
    return numbers[0] or 0
