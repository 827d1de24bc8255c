"""How the ranks of a run with resident rows reach each other while their scripts may be anywhere, as in a barrier.

The first rank keeps one `Notice` in the key-value store of ``torch.distributed``. A thread of each follower reads it,
and answers with its serial number. No call here waits inside the store, because that could not be cancelled.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from time import monotonic, sleep
from typing import NamedTuple, Protocol

#: How often the background threads read the store.
POLL_SECONDS = 0.02
#: A rank that is ending waits this long for a sign of life of the others.
SILENCE_SECONDS = 1.0
#: The answer of a follower that has closed its rows.
_GONE = -1


class Store(Protocol):
    """Its calls raise ``RuntimeError`` once the process that serves it has ended."""

    def set(self, key: str, value: str, /) -> None: ...
    def get(self, key: str, /) -> bytes: ...


class Notice(NamedTuple):
    """What the first rank has done."""

    serial: int = 0
    #: The clocks of the last commit that has begun, and of the last one that has succeeded.
    cut: int = 0
    committed: int = 0
    #: The last clock whose commit a follower has asked for, and which only the training thread can begin.
    delayed: int = 0
    #: The last hold under which followers must no longer use their rows.
    revoked: int = 0
    #: 1 once no commit will follow.
    is_over: int = 0


class Notices:
    """One rank's side. All ranks create theirs before a collective, and use it only after that. Any thread may."""

    def __init__(self, store: Store, rank: int, size: int):
        self._store: Store | None = store
        self._rank = rank
        self._size = size
        self._lock = threading.Lock()
        #: The newest one that this rank has written or read.
        self.last = Notice()
        #: How many reads of a notice have returned.
        self.reads = 0
        self._answered = 0
        if rank:
            self.answer(0)
        else:
            self.request(0)
            self.announce()

    def announce(self, **fields: int) -> None:
        with self._lock:
            self.last = self.last._replace(serial=self.last.serial + 1, **fields)
            self._set("notice", *self.last)

    def read(self) -> Notice:
        found = Notice(*self._get("notice"))
        self.last = max(self.last, found)
        self.reads += 1
        return found

    def answer(self, serial: int) -> None:
        self._set(f"answer/{self._rank}", serial)
        self._answered = serial

    def await_answers(self, seconds: float, needs_all: bool = False) -> list[int]:
        """The followers that have not read the last notice in time. With `needs_all`, also those that have ended."""
        serial = self.last.serial
        waiting = list(range(1, self._size))
        for _ in polling(seconds):
            answers = {rank: self._get(f"answer/{rank}")[0] for rank in waiting}
            if needs_all and _GONE in answers.values():
                break
            waiting = [rank for rank, answer in answers.items() if _GONE < answer < serial]
            if not waiting:
                break
        return waiting

    def request(self, clock: int) -> None:
        """Asks for a commit. Another follower may overwrite the request, so repeat it."""
        self._set("request", clock)

    def requested(self) -> int:
        return self._get("request")[0]

    def close(self) -> None:
        """The run may outlive its process group, and must not keep that store open."""
        try:
            # After the last answer, the store may have ended with the first rank's process.
            if self._rank and not (self.last.is_over and self._answered == self.last.serial):
                self.answer(_GONE)
        finally:
            self._store = None

    def _set(self, key: str, *numbers: int) -> None:
        self._open().set(key, " ".join(map(str, numbers)))

    def _get(self, key: str) -> list[int]:
        return [int(word) for word in self._open().get(key).split()]

    def _open(self) -> Store:
        if (store := self._store) is None:
            raise RuntimeError("the run has ended, so it no longer reaches its other ranks")
        return store


class Peers(NamedTuple):
    """One rank's links to the others."""

    notices: Notices
    #: A collective, which returns the bytes of each rank.
    gather: Callable[[bytes], list[bytes]]


def polling(seconds: float) -> Iterator[float]:
    """Yields the time so far, at once and then at growing intervals, until it is over."""
    began = monotonic()
    yield 0.0
    while (waited := monotonic() - began) < seconds:
        sleep(min(max(waited / 4, 2e-4), POLL_SECONDS))
        yield monotonic() - began
