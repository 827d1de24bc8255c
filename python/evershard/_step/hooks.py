"""The calls by which other parts of the package take part in a worker's steps."""

from __future__ import annotations

import contextlib
import enum
import threading
from collections.abc import Callable, Sequence
from typing import Any, Protocol

#: Partition, its next offset, and whether the worker is done with it: it is finished, or a stream releases it.
Progress = tuple[int, int, bool]


class Slot(enum.IntEnum):
    """A worker has at most one hook in each slot, and calls them in this order."""

    #: Measures the rank's own time, which ends before any other hook waits.
    PACE = -1
    #: Sharded ranks meet first, so that all of them refuse a step that one cannot end.
    GUARD = 0
    #: Leased partitions and streams.
    DATA = 1
    #: The checks of a training loop.
    CHECKS = 2
    #: The local state is copied last, when nothing can refuse the tick any more.
    STATE = 3


class BoundaryState(Protocol):
    """The local state at a tick of a run with resident rows, which a commit may store later."""

    def copy(self) -> bool:
        """Begins its commit, on any thread. False if the script has changed a tensor that it shares since the tick."""

    def expire(self) -> None:
        """The next step is about to change the layers, so no commit of it can begin."""

    def store(self, stopped: threading.Event) -> None:
        """Returns when the cluster has the copy on its disks. The queue's thread calls this, and `confirm`.

        On a rank other than the first, it is the only call, and sends what the first rank lacks. It raises if it still
        waits for another rank when `stopped` is set.
        """

    def confirm(self) -> None:
        """The job has reached its clock."""


class Unseen(Protocol):
    """The script's large values that a tick of a run with resident rows has not compared."""

    def are_unchanged(self) -> bool:
        """Whether the tick's state is right as it is. Any thread may ask."""

    def complete(self, is_joint: bool) -> None:
        """The training thread needs a commit of that tick. `is_joint` says whether all ranks make this call."""


class Tick:
    """What a tick records besides its cursor. Hooks fill it in."""

    progress: Sequence[Progress] = ()
    state: BoundaryState | None = None
    #: With resident rows, the tick returns only when it is committed, as every other tick does.
    must_commit = False
    #: Surrounds the wait for the servers, unless the tick ends in the background.
    waiting: Callable[[], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext

    def __init__(self, is_behind: bool = False, is_overlapped: bool = False):
        #: Whether it ends in the background, while the next step is computed.
        self.is_behind = is_behind
        #: Whether ``overlap=True`` is the reason.
        self.is_overlapped = is_behind and is_overlapped
        #: The thread that sends the tick calls these first. If one raises, the tick is not sent.
        self.before_sending: list[Callable[[], None]] = []


class Hook:
    """Each method does nothing by default. All run in the thread that uses the worker.

    A hook may refer to the worker or its `Step` only weakly, because a forgotten worker must end its lease without
    waiting for the garbage collector.
    """

    def before_lookup(self) -> None:
        """Precedes the first lookup with gradients of each step. A step may have none."""

    def check_tick(self) -> None:
        """Raises to refuse a tick. The step then stays open."""

    def before_tick(self, tick: Tick) -> None:
        """Follows all checks. A tick that fails may be repeated, and then calls this again."""

    def after_tick(self, clock: int | None) -> None:
        """`clock` is None if the tick may still be in flight. This runs even if an earlier hook has raised."""

    def check_barrier(self) -> None:
        """Raises to refuse a barrier."""

    def check_leave(self) -> None:
        """Raises to refuse ``leave()``."""

    def before_leave(self) -> None:
        """All steps are over, and the worker still has its rank. If this raises, ``leave()`` may be repeated."""

    def on_leave(self, has_left: bool) -> None:
        """The last call. Unless `has_left`, the worker is being abandoned, and its lease ends after this."""


class Hooks:
    """Those of one worker."""

    def __init__(self) -> None:
        self._by_slot: dict[Slot, Hook] = {}
        self.in_order: tuple[Hook, ...] = ()

    def get(self, slot: Slot) -> Hook | None:
        return self._by_slot.get(slot)

    def add(self, slot: Slot, hook: Hook) -> None:
        if slot in self._by_slot:
            raise RuntimeError(f"the worker already has a hook in the slot {slot.name}")
        self._by_slot[slot] = hook
        self._sort()

    def remove(self, slot: Slot) -> None:
        self._by_slot.pop(slot, None)
        self._sort()

    def after_tick(self, clock: int | None) -> None:
        _call_all(self.in_order, lambda hook: hook.after_tick(clock))

    def on_leave(self, has_left: bool) -> None:
        """Also removes the hooks."""
        hooks, self.in_order, self._by_slot = self.in_order, (), {}
        _call_all(hooks, lambda hook: hook.on_leave(has_left))

    def _sort(self) -> None:
        self.in_order = tuple(self._by_slot[slot] for slot in sorted(self._by_slot))


def _call_all(hooks: tuple[Hook, ...], call: Callable[[Hook], None]) -> None:
    if hooks:
        try:
            call(hooks[0])
        finally:
            _call_all(hooks[1:], call)
