"""Pushes countable gradients beside a training, to show that no acknowledged push is lost or applied twice.

The gradients are small positive integers, and the table has SGD with a rate of 1 and starts at zero. Sums stay below
2**24, so f32 is exact, and the table must end as the negated sum of all acknowledged pushes. The audit runs outside the
workers, because a killed worker would lose its account.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import numpy as np

import evershard as es

ROWS, DIM, BATCH, UNITS_MAX = 2000, 8, 64, 4
PAUSE_S = 0.04


class Audit:
    """Pushes from one thread for each of `clients`. An error, whose outcome may be unknown, goes to `fail`."""

    def __init__(self, clients: list[es.Cluster], name: str, fail: Callable[[str], None]):
        self.pushes = 0
        self._clients, self._fail = clients, fail
        self._tables = [one.create_table(name, DIM, es.SGD(lr=1.0), es.Zeros()) for one in clients]
        self._account = np.zeros((ROWS, DIM), np.int64)
        self._errors: list[str] = []
        self._lock, self._stopped = threading.Lock(), threading.Event()
        self._threads: list[threading.Thread] = []

    def start(self) -> None:
        for number in range(len(self._tables)):
            self._threads.append(threading.Thread(target=self._push, args=(number,), name="audit", daemon=True))
            self._threads[-1].start()

    def stop(self, wait: bool) -> None:
        """Starts no more pushes, and optionally waits for those in flight."""
        self._stopped.set()
        for thread in self._threads if wait else ():
            thread.join()

    def result(self) -> dict[str, Any]:
        """Compares the table with the account."""
        self.stop(wait=True)
        account, table = self._account, np.asarray(self._tables[0].pull(np.arange(ROWS)))
        applied = -table.astype(np.int64)
        is_exact = np.array_equal(table, -applied.astype(np.float32))
        missing, surplus = np.maximum(account - applied, 0), np.maximum(applied - account, 0)
        return {
            "pushes": self.pushes,
            "rows": int(account[:, 0].sum()),
            "units": int(account.sum()),
            "lost_rows": int(missing[:, 0].sum()),
            "lost_units": int(missing.sum()),
            "doubled_rows": int(surplus[:, 0].sum()),
            "doubled_units": int(surplus.sum()),
            "errors": self._errors + ([] if is_exact else ["the audit table holds values that are not integers"]),
        }

    def close(self) -> None:
        for client in self._clients:
            client.close()

    def _push(self, number: int) -> None:
        random = np.random.default_rng([11, number])
        while not self._stopped.wait(PAUSE_S):
            # Drawn with repeats: duplicates in one push must be summed.
            ids = random.integers(0, ROWS, BATCH)
            units = random.integers(1, UNITS_MAX, (BATCH, DIM))
            # Column 0 counts rows, whatever their units.
            units[:, 0] = 1
            try:
                self._tables[number].push(ids, units.astype(np.float32))
            except es.EvershardError as error:
                self._errors.append(f"{type(error).__name__}: {error}")
                self._fail(f"audit push: {self._errors[-1]}")
                return
            with self._lock:
                np.add.at(self._account, ids, units)
                self.pushes += 1
