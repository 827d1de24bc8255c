"""Protects the local state against the loss of all hosts: decides what goes to a node's memory, and when to upload.

Each copy is sent by the thread that sends its tick, directly before it. So a node needs only two: that of the job's
clock, and the next.
"""

from __future__ import annotations

import contextlib
import functools
import math
import sys
import time

import numpy as np

from evershard._local_state.copies import Copies
from evershard._local_state.store import Store
from evershard.errors import EvershardError, TooLarge

DEFAULT_BYTES_MAX = 16 << 20
#: From the end of one background upload to the next.
UPLOAD_SECONDS = 180.0
#: How long the default sends nothing after the nodes had no space.
REFUSED_SECONDS = 60.0
#: Steps that are closer than this replace a lost copy by themselves.
_IDLE_SECONDS = 1.0


def check_option(option: object) -> None:
    if not isinstance(option, (bool, type(None))):
        raise TypeError(f"mirror must be True, False or None, not {option!r}")


class Mirror:
    """Only the first of the ranks that share a state has one. `option` is the user's ``mirror=``."""

    def __init__(self, store: Store, copies: Copies, option: bool | None):
        self._store, self._copies, self._option = store, copies, option
        self._last_clock = 0
        self._idle_from = self._refused_until = -math.inf
        self._uploaded_at = time.monotonic()
        self._said: set[str] = set()
        self._is_closed = False
        self._has_mirrored_a_step = False

    def send(self, run: str, clock: int) -> None:
        """Returns when a node has this host's sealed copy, unless the state is not mirrored."""
        # The slot is not reused before the tick of this copy has ended.
        data = self._copies.view(run, clock)
        if data is None or self._is_closed:
            return
        self._last_clock, self._idle_from = clock, math.inf
        try:
            if self._takes(len(data)):
                self._put(run, clock, data)
                self._has_mirrored_a_step = True
            else:
                self._explain(len(data))
        except EvershardError:
            if not self._is_closed:
                raise
        finally:
            self._idle_from = time.monotonic() + _IDLE_SECONDS

    def replenish(self) -> None:
        """Sends the copies that a restart may need and the cluster lacks: at a start, and after a node's failure."""
        if not self._takes(0) or time.monotonic() < self._idle_from:
            return
        now, record = self._store.read()
        for clock in sorted({now, max(now, self._last_clock)}):
            run = record.run_of(clock) or ""
            view = self._copies.view(run, clock)
            if view is None or not self._takes(len(view)) or record.find(clock) or self._store.is_mirrored(clock):
                continue
            # Training may continue at any time, and overwrite the view.
            if time.monotonic() >= self._idle_from and (data := self._copies.read(run, clock)) is not None:
                self._put(run, clock, np.frombuffer(data, np.uint8))

    def upload_if_due(self) -> None:
        """Mirrored states are uploaded too, because the hosts and the node may lose power together."""
        if self._option is False or time.monotonic() < self._uploaded_at + UPLOAD_SECONDS:
            return
        clock, record = self._store.read()
        run = record.run_of(clock) or ""
        read = functools.partial(self._copies.read, run, clock)
        try:
            if not record.find(clock) and not self._store.upload(run, clock, read):
                return
        except EvershardError as error:
            self._say("upload", f"could not upload its local state in the background, and will try again: {error}")
        self._uploaded_at = time.monotonic()

    def close(self) -> None:
        """Follows the last upload. A tick in flight, or that of an exit handler, then needs no mirror."""
        self._is_closed = True

    @functools.cached_property
    def _has_checkpoints(self) -> bool:
        return self._store.handle.has_schedule()

    def _takes(self, size: int) -> bool:
        if self._option is not None:
            return self._option
        return size <= DEFAULT_BYTES_MAX and time.monotonic() >= self._refused_until

    def _put(self, run: str, clock: int, data: np.ndarray) -> None:
        try:
            self._store.mirror(run, clock, data)
        except TooLarge as error:
            # Once a step has had its room, the cause may be a server's restart, which must not end the run.
            if self._option and not self._has_mirrored_a_step:
                raise
            self._refused_until = time.monotonic() + REFUSED_SECONDS
            self._say_unmirrored("the servers have refused it", str(error))

    def _explain(self, size: int) -> None:
        is_refused = self._option is None and size <= DEFAULT_BYTES_MAX
        if not (is_refused or self._has_checkpoints):
            too_large = f"its {size / 2**20:.1f} MiB exceed the default limit of {DEFAULT_BYTES_MAX >> 20} MiB"
            reason = too_large if self._option is None else "it has mirror=False"
            self._say_unmirrored(reason, "pass mirror=True, or schedule checkpoints with checkpoints=")

    def _say_unmirrored(self, reason: str, remedy: str) -> None:
        if self._has_checkpoints:
            cost = "the steps since its last checkpoint"
        elif self._option is None:
            cost = f"what its local layers have learned in about the last {UPLOAD_SECONDS / 60:g} minutes"
        else:
            cost = "all that its local layers have learned since its last orderly stop or checkpoint"
        text = f"does not mirror its local state, because {reason}. If it loses all of its hosts, it loses {cost}"
        self._say("unmirrored", f"{text}: {remedy}")

    def _say(self, topic: str, text: str) -> None:
        """Not a warning, which would end a correct program that treats warnings as errors."""
        if topic not in self._said and not self._is_closed:
            self._said.add(topic)
            kind = "job" if self._store.attached is None else "run"
            with contextlib.suppress(OSError, ValueError):
                print(f"{kind} {self._store.job!r} {text}", file=sys.stderr, flush=True)
