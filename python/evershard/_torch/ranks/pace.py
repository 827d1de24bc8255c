"""Measures what the servers need to name the slow or hung rank among ranks that step together.

Such ranks wait for each other in collectives, so their clocks are equal. But PyTorch counts the collectives that a rank
has entered, including the script's own. A hung rank has entered fewer than those that wait for it, and an interval in
which the count stays the same has no wait for another rank. Both figures travel with the lease renewals.

NCCL only queues a collective, so a rank whose GPU hangs enters as many as the others. Each rank therefore also puts
markers into its device's queue. Once its training thread is stuck, it reports the position of the first marker that the
device has not reached. The other ranks' devices get further, up to the collective in which they wait.
"""

from __future__ import annotations

import statistics
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from time import monotonic, perf_counter
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import unserializable_hook

from evershard import timing
from evershard._data.open_step import OpenStep
from evershard._step.hooks import Hook, Slot
from evershard._step.threads import Thread
from evershard._torch.compat import group_hooks, private
from evershard._torch.device import Markers
from evershard.job import Worker, step_of

_SAMPLE_SECONDS = 0.25
#: The busy time is the median of the last steps, so an occasional validation does not raise it.
_STEPS_MIN, _STEPS_MAX = 7, 15
#: Progress has the ticks in its high bits. Then come the step's collectives, and the markers since the last of those.
_POSITION_BITS = 32
_MARKER_BITS = 8
#: In place of the markers, for a rank that waits for the others outside a collective.
_WAITING = (1 << _MARKER_BITS) - 1
#: The device is asked once the training thread has been at one position for this long. A stall takes 30 s.
STILL_SECONDS = 15.0
_WAITS_FOR_SERVERS = ("pull", "push", "wait_for_push")


class Pace(Hook):
    """Create it on the training thread, at a point that all ranks pass. `collectives` returns this rank's count."""

    def __init__(self, collectives: Callable[[], int], device: torch.device):
        self._collectives, self._open_span = collectives, timing.follow_thread()
        #: Whether the rank waits for the others outside a collective.
        self.is_waiting: Callable[[], bool] = bool
        #: Leased data and streams can wait for other workers before they yield a batch.
        self.has_leased_data: Callable[[], bool] = bool
        #: The number of ticks, and the count at the last. Point-to-point calls make the ranks' totals drift apart.
        self._at_tick = (0, collectives())
        #: The time and the count at the start of the open interval.
        self._since: tuple[float, int] | None = None
        self._busy, self._has_trained = 0.0, False
        self._recent: deque[float] = deque(maxlen=_STEPS_MAX)
        self.busy_seconds = 0.0
        self.stop: Callable[[], Any] = bool
        self._markers = Markers(device)
        #: The position after the last marker.
        self._marked = 0
        #: The position that `progress` has seen last, and since when.
        self._seen = (0, monotonic())

    def progress(self) -> int:
        """0 is unknown: a rank that waits for the servers is not the cause of a stall. Any thread may call this."""
        position = self._position()
        if position != self._seen[0]:
            self._seen = (position, monotonic())
        elif monotonic() - self._seen[1] >= STILL_SECONDS and (queued := self._markers.first_unreached()) is not None:
            return queued + 1
        if self._open_span() in _WAITS_FOR_SERVERS:
            return 0
        return (position | _WAITING if self.is_waiting() else position) + 1

    def _position(self) -> int:
        """That of the training thread."""
        ticks, count = self._at_tick
        return max((ticks << _POSITION_BITS) + ((self._collectives() - count) << _MARKER_BITS), self._marked)

    def mark_device(self) -> None:
        """A hang of the device is found if a marker lies between it and the collective that waits for its result."""
        if self._markers.is_active:
            position = self._position()
            self._markers.add(position)
            self._marked = min(position + 1, (position | _WAITING) - 1)

    def mark(self, has_waited: bool = False) -> None:
        """Ends an interval, which counts as busy unless it had a collective or another wait."""
        since, now, count = self._since, perf_counter(), self._collectives()
        if since is not None and since[1] == count and not has_waited:
            self._busy += now - since[0]
        self._since = (now, count)
        self.mark_device()

    def before_lookup(self) -> None:
        self._has_trained = True
        self.mark()

    def check_tick(self) -> None:
        self.mark()

    def after_tick(self, clock: int | None) -> None:
        (ticks, before), count = self._at_tick, self._collectives()
        # Each tick has a collective, so an unchanged count means that the backend keeps none.
        if self._has_trained and count != before:
            self._recent.append(self._busy)
            if len(self._recent) >= _STEPS_MIN:
                self.busy_seconds = statistics.median_low(self._recent)
        self._at_tick, self._busy, self._has_trained = (ticks + 1, count), 0.0, False
        self._since = None if self.has_leased_data() else (perf_counter(), count)

    def on_leave(self, has_left: bool) -> None:
        self.stop()


def report(
    worker: Worker, group: Any, ddps: Iterable[nn.Module], fsdp_units: Iterable[nn.Module], device: torch.device
) -> None:
    """Starts the reports of a worker, unless the backend of its process group does not count collectives."""
    if (collectives := private.collective_counter(group)) is None:
        return
    step, pace, stopped = step_of(worker), Pace(collectives, device), threading.Event()
    reporter, hooks = step.handle.reporter(), weakref.proxy(step.hooks)
    # The last layer usually gets the first gradient, just before DDP's first collective of the backward pass.
    trained = [one for ddp in ddps for one in ddp.parameters() if type(one) is nn.Parameter and one.requires_grad]
    handles = [one.register_hook(unserializable_hook(private.eager(lambda _: pace.mark()))) for one in trained[-1:]]
    # The first layer gets the last one, before the device waits for DDP's collectives.
    mark_device = unserializable_hook(private.eager(lambda _: pace.mark_device()))
    handles += [one.register_hook(mark_device) for one in trained[:1] if not one.is_cpu]

    def after_unit(module: nn.Module, inputs: object, output: object) -> None:
        pace.mark_device()
        first = output[0] if isinstance(output, tuple) and output else output
        if isinstance(first, torch.Tensor) and first.grad_fn is not None:
            first.register_hook(mark_device)

    handles += [one.register_forward_hook(private.eager(after_unit)) for one in fsdp_units if device.type != "cpu"]
    # The model may have collectives of its own, as in ``SyncBatchNorm``.
    unhook = group_hooks.call_before(group, mark_device) if device.type != "cpu" else bool

    def sample() -> None:
        while not stopped.wait(_SAMPLE_SECONDS):
            reporter.set(pace.progress(), pace.busy_seconds)

    def stop() -> None:
        stopped.set()
        for handle in handles:
            handle.remove()
        unhook()
        thread.finish()

    thread = Thread("evershard-pace", sample, stopped.set)
    pace.has_leased_data = lambda: isinstance(data := hooks.get(Slot.DATA), OpenStep) and data.iterator is not None
    pace.stop = weakref.finalize(worker, stop)
    step.hooks.add(Slot.PACE, pace)
    thread.start()


def of(worker: Worker | None) -> Pace | None:
    found = None if worker is None else step_of(worker).hooks.get(Slot.PACE)
    return found if isinstance(found, Pace) else None


def mark(worker: Worker | None, has_waited: bool = False) -> None:
    """See `Pace.mark`."""
    if (pace := of(worker)) is not None:
        pace.mark(has_waited)
