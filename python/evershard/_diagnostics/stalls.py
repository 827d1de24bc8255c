"""Notices a run that goes through its data without a step.

Batches without a step prove nothing: a script may evaluate, estimate BatchNorm's statistics, update weights by hand
or measure gradients. So after an epoch of them, or 1,000, the evidence decides:

==================================================  =======  ========================  ===============
Evidence                                            Warning  ``health`` and the alert  The epoch's end
==================================================  =======  ========================  ===============
Gradients are not finite, or weights NaN            yes      the run has diverged      not committed
Forward passes alone, and weights that overflow     yes      the run has diverged      not committed
Forward passes alone, and no change to the model    yes      from the second time on   not committed
No pass, no gradient, and no change to the model    yes      nothing                   committed
Anything else                                       no       nothing                   committed
==================================================  =======  ========================  ===============

The script's loss is hidden from the run, so one that is infinite shows only as forward passes that lead to nothing.
Without the commit, a restart repeats the epoch, and so a repaired script trains it. That loses no work.
"""

from __future__ import annotations

import dataclasses
import itertools
import warnings

import torch
from torch import nn

from evershard._run.loaders.carried import remember
from evershard._run.loop import gradients
from evershard._run.loop.loop import Loop
from evershard._run.loop.observer import Observer
from evershard._run.loop.other_optimizers import OtherOptimizers
from evershard._run.loop.progress import Progress
from evershard._run.ranks.reports import Reports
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
    #: Whether a lookup has had gradients enabled, and whether a backward pass has reached a table.
    has_forward_pass: bool = False
    has_table_pass: bool = False
    has_non_finite_pass: bool = False
    #: If the latest gradient was finite: the optimizer's count of first passes then.
    finite_at: int | None = None
    #: Since the first batch without a backward pass.
    activity: _Activity | None = None


class Stalls(Observer):
    """A step of one of the `others` also counts as training. `reports` tells the servers of a divergence."""

    def __init__(
        self,
        name: str,
        progress: Progress,
        module: nn.Module,
        optimizer: Optimizer,
        others: OtherOptimizers,
        reports: Reports,
    ):
        self._name = name
        self._progress = progress
        self._module = module
        self._optimizer = optimizer
        self._others = others
        self._reports = reports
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
        #: The counts of steps at the start of the epoch, and whether it has added to a span.
        self._steps_at_epoch = self._seen_steps
        self._has_epoch_batches = False
        #: Since the last step: the advice that the script has got, and whether the servers know of a divergence.
        self._warned: set[str] = set()
        self._has_reported = False
        #: Whether the last span has tried to train, and failed.
        self._is_stuck = False
        optimizer.after_table_pass = self._after_pass

    def after_batches(self, loop: Loop, count: int) -> None:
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
        span.has_forward_pass |= self._lookups[True] > lookups[True]
        span.has_table_pass |= has_pass
        self._has_epoch_batches = True
        if not span.has_table_pass and span.activity is None:
            span.activity = _Activity(self._module)
        if span.batches >= BATCHES_MAX:
            self._judge(f"{span.batches} batches")

    def begin_epoch(self) -> None:
        self._note_steps()
        self._at_epoch = (self._span, self._span.batches) if self._progress.target is None else None
        self._steps_at_epoch = self._seen_steps
        self._has_epoch_batches = False

    def end_epoch(self, epoch: int) -> bool:
        """Returns whether it has failed to train. A ``GradScaler`` may drop all batches before a run's first step."""
        self._note_steps()
        if self._at_epoch is None or not self._progress.at.steps:
            return False
        span, before = self._at_epoch
        if span is self._span and span.batches > before and span.batches >= _BATCHES_MIN:
            self._judge("an epoch")
        return self._is_stuck and self._has_epoch_batches and self._steps_at_epoch == self._seen_steps

    def _after_pass(self) -> None:
        """Reads the gradients only of a script that has discarded some, so accumulation never waits for a device."""
        span = self._span
        first_passes = self._optimizer.first_passes
        if not span.batches or first_passes - self._first_passes <= 1:
            return
        if span.finite_at not in (None, first_passes):
            # The script has had a finite gradient, and has chosen not to step.
            self._span = _Span()
            self._is_stuck = False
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
        self._has_reported = False
        self._is_stuck = False
        return True

    def _steps(self) -> tuple[int, int]:
        return self._progress.at.steps + self._progress.open_steps, self._others.steps

    def _judge(self, length: str) -> None:
        """Ends the span."""
        span = self._span
        self._span = _Span()
        was_stuck = self._is_stuck
        self._is_stuck = False
        written = [] if span.activity is None else span.activity.written()
        has_nan = any(one.isnan().any() for one in self._weights(written))
        if has_nan or span.has_non_finite_pass or not gradients.are_finite(self._optimizer):
            self._is_stuck = True
            self._report(span)
            self._warn(length, _DIVERGED)
        elif span.activity is not None and not (span.has_table_pass or span.activity.has_gradients()):
            overflows = span.has_forward_pass and any(map(_overflows, self._weights(self._statistics(written))))
            if overflows or not written:
                self._is_stuck = span.has_forward_pass
                if overflows or (was_stuck and self._is_stuck):
                    self._report(span)
                self._warn(length, _SKIPPING)

    def _weights(self, written: list[torch.Tensor]) -> list[torch.Tensor]:
        """Those that training changes. A constant may be NaN on purpose."""
        trained = [one for one in self._module.parameters() if not isinstance(one, Remote) and one.requires_grad]
        tensors = [one.detach() for one in (*trained, *written) if not nn.parameter.is_lazy(one)]
        return [gradients.local_values(one) for one in tensors if one.is_floating_point()]

    def _statistics(self, written: list[torch.Tensor]) -> list[torch.Tensor]:
        """Those of normalization layers. Another buffer may be infinite on purpose, as a running minimum is."""
        buffers = self._module.named_buffers()
        wanted = {id(one) for name, one in buffers if name.endswith(("running_mean", "running_var"))}
        return [one for one in written if id(one) in wanted]

    def _report(self, span: _Span) -> None:
        if not self._has_reported:
            self._has_reported = True
            self._reports.skipping(span.batches)

    def _warn(self, length: str, advice: str) -> None:
        if self._warned.isdisjoint((advice, _DIVERGED)):
            self._warned.add(advice)
            warnings.warn(
                f"run {self._name!r} has passed {length} without a step, and is still at step {self._steps()[0]}: "
                f"{advice}",
                LoopWarning,
                stacklevel=1,
            )


def _overflows(weight: torch.Tensor) -> bool:
    """Whether a square of its values does. A mask may have the lowest number, or minus infinity."""
    values = weight[weight > torch.finfo(weight.dtype).min]
    return not values.to(torch.promote_types(weight.dtype, torch.float32)).square().isfinite().all()


def _new_pass_number() -> int:
    """Runs a backward pass of its own. PyTorch numbers all those of a process."""
    numbers: list[int | None] = []
    with torch.inference_mode(False), torch.enable_grad():
        leaf = torch.zeros((), device="cpu", requires_grad=True)
        root = leaf.clone()
        root.register_hook(lambda _: numbers.append(private.pass_number()))
        torch.autograd.grad(root, leaf)
    return numbers[0] or 0
