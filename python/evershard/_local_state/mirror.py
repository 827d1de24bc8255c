"""Protects the local state against the loss of all hosts: decides what goes to a node's memory, and when to upload.

Each copy is sent by the thread that sends its tick, directly before it. So a node needs only two: that of the job's
clock, and the next.
"""

from __future__ import annotations

import contextlib
import functools
import math
import statistics
import sys
import time

import numpy as np

from evershard._local_state.copies import Copies
from evershard._local_state.store import Store
from evershard.errors import EvershardError, TooLarge

#: From the end of one background upload to the next.
UPLOAD_SECONDS = 180.0
#: Recovery points have the same interval, and their upload must come first to take the place of that one.
_CHECKPOINT_SLACK_SECONDS = 20.0
#: How long the default sends nothing after the nodes had no space.
REFUSED_SECONDS = 60.0
#: Steps that are closer than this replace a lost copy by themselves.
_IDLE_SECONDS = 1.0
#: The cost is the median of this many steps.
_TIMED_STEPS = 9
#: A smaller state costs about one round trip, which is a tenth only of a step that computes almost nothing.
_TIMED_BYTES_MIN = 1 << 20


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
        self.has_mirrored_a_step = False
        #: Whether a `Run` can go back after a loss.
        self.has_recovery_points = False
        self._sent_at: float | None = None
        #: For recent steps: the seconds of the mirror, and of the whole step.
        self._timings: list[tuple[float, float]] = []

    def send(self, run: str, clock: int, is_behind: bool = False) -> None:
        """Returns when a node has this host's sealed copy, unless the state is not mirrored.

        With `is_behind`, the next step is being computed meanwhile.
        """
        # The slot is not reused before the tick of this copy has ended.
        data = self._copies.view(run, clock)
        if data is None or self._is_closed:
            return
        self._last_clock, self._idle_from = clock, math.inf
        try:
            if self._is_wanted() or self._must_fit():
                began = time.monotonic()
                self._put(run, clock, data)
                self.has_mirrored_a_step = True
                self._time(began, len(data), is_behind)
        except TooLarge as error:
            self._after_refusal(error)
        except EvershardError:
            if not self._is_closed:
                raise
        finally:
            self._idle_from = time.monotonic() + _IDLE_SECONDS

    def replenish(self) -> None:
        """Sends the copies that a restart may need and the cluster lacks: at a start, and after a node's failure."""
        if not self._is_wanted() or time.monotonic() < self._idle_from:
            return
        now, record = self._store.read()
        for clock in sorted({now, max(now, self._last_clock)}):
            run = record.run_of(clock) or ""
            view = self._copies.view(run, clock)
            if view is None or not self._is_wanted() or record.find(clock) or self._store.is_mirrored(clock):
                continue
            # Training may continue at any time, and overwrite the view.
            if time.monotonic() >= self._idle_from and (data := self._copies.read(run, clock)) is not None:
                # The next step reports a refusal.
                with contextlib.suppress(TooLarge):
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

    def note_upload(self) -> None:
        """A checkpoint or a reader has asked for one."""
        self._uploaded_at = time.monotonic() + _CHECKPOINT_SLACK_SECONDS

    def close(self) -> None:
        """Follows the last upload. A tick in flight, or that of an exit handler, then needs no mirror."""
        self._is_closed = True

    def _is_wanted(self) -> bool:
        return time.monotonic() >= self._refused_until if self._option is None else self._option

    def _must_fit(self) -> bool:
        """Once a step has had its room, a refusal may be due to a server's restart, which must not end the run."""
        return bool(self._option) and not self.has_mirrored_a_step

    def _put(self, run: str, clock: int, data: np.ndarray) -> None:
        try:
            self._store.mirror(run, clock, data)
        except TooLarge:
            # Only the refusal of a step keeps the next steps from trying.
            if self._last_clock:
                self._refused_until = time.monotonic() + REFUSED_SECONDS
            raise

    def _after_refusal(self, error: TooLarge) -> None:
        if self._is_closed or "unmirrored" in self._said:
            return
        if self._must_fit():
            raise error
        if self.has_recovery_points or self._store.handle.has_schedule():
            cost = "the steps since its last checkpoint or recovery point"
        else:
            cost = f"what its local layers have learned in about the last {UPLOAD_SECONDS / 60:g} minutes"
        text = "does not mirror its local state, because the servers have refused it"
        self._say("unmirrored", f"{text}. If it loses all of its hosts, it loses {cost}: {error}")

    def _time(self, began: float, size: int, is_behind: bool) -> None:
        """Says once if the default adds over a tenth to the step, or takes half of a step that could hide it."""
        if size < _TIMED_BYTES_MIN or self._option or "cost" in self._said:
            return
        now = time.monotonic()
        if self._sent_at is not None:
            self._timings.append((now - began, now - self._sent_at))
        self._sent_at = now
        if len(self._timings) < _TIMED_STEPS:
            return
        own, step = map(statistics.median, zip(*self._timings))
        self._timings.clear()
        if own > (step - own) * (1.0 if is_behind else 0.1):
            self._say(
                "cost",
                f"takes {1e3 * own:.0f} ms of each step's {1e3 * step:.0f} ms to mirror {size / 2**20:.0f} MiB of "
                "local state. mirror=False saves that, but the loss of all hosts then takes it back to its last "
                "checkpoint or recovery point, if it has one",
            )

    def _say(self, topic: str, text: str) -> None:
        """Not a warning, which would end a correct program that treats warnings as errors."""
        if topic not in self._said and not self._is_closed:
            self._said.add(topic)
            kind = "job" if self._store.attached is None else "run"
            with contextlib.suppress(OSError, ValueError):
                print(f"{kind} {self._store.job!r} {text}", file=sys.stderr, flush=True)
