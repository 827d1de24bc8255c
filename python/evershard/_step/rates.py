"""The learning rates that a worker's steps carry, so that a scheduler need not rewrite the tables' definitions.

A definition catches up before any use of the cluster that could depend on it, and at regular steps. Steps decide that
and clocks do not, so no result depends on timing.
"""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable, Iterable
from typing import Any

from evershard.timing import SET_OPTIONS, Span

#: Definitions are at most this many steps behind, for other programs that read them.
WRITE_EVERY_STEPS = 1000
#: A definition also catches up once the rate exceeds it by this factor, as during a warm-up from 0.
WRITE_AT_RISE = 1.25
#: A rate that has not changed for this many steps is no longer carried, so another client can set one again.
CONSTANT_STEPS = 100


@dataclasses.dataclass
class Rate:
    table: Any
    #: The fields in which the table's rule differs from its original one, with ``lr``.
    changes: dict[str, Any]
    #: Also true if another rank writes it.
    is_written: bool
    #: The rate in the table's definition.
    defined: float
    since: int = 0

    @property
    def has_risen(self) -> bool:
        return not self.is_written and self.changes["lr"] > WRITE_AT_RISE * self.defined


class Rates:
    """Those of one worker. It refers to neither the worker nor its lease.

    Args:
        write: puts rates into their definitions, unless the worker has a successor.
    """

    def __init__(self, write: Callable[[list[Rate]], None]):
        self._write = write
        self._by_name: dict[str, Rate] = {}
        self._steps = self._written_at = 0
        self._is_sent = True
        #: False while resident rows are ahead of the servers, because a new definition would force their commit.
        self.may_write: Callable[[], bool] = lambda: True
        # A signal handler may use the cluster while its thread writes.
        self._writing = threading.RLock()

    def __contains__(self, name: str) -> bool:
        return name in self._by_name

    @property
    def are_written(self) -> bool:
        return all(rate.is_written for rate in list(self._by_name.values()))

    def carry(self, rate: Rate) -> None:
        if not self._by_name:
            self._written_at = self._steps
        rate.defined = self._by_name.get(rate.table.name, rate).defined
        rate.since, self._by_name[rate.table.name], self._is_sent = self._steps, rate, False

    def drop(self, names: Iterable[str]) -> None:
        """These tables' definitions are about to be replaced."""
        with self._writing:
            for name in names:
                if self._by_name.pop(name, None) is not None:
                    self._is_sent = False

    def send(self, send: Callable[[list[tuple[Any, float]]], None]) -> None:
        """Gives `send` each table with its rate, if any has changed since the last call."""
        if not self._is_sent:
            self._is_sent = True
            try:
                send([(rate.table, rate.changes["lr"]) for rate in list(self._by_name.values())])
            except BaseException:
                self._is_sent = False
                raise

    def write(self) -> None:
        """Any thread may call this. The steps go on carrying the rates."""
        if not self.may_write():
            return
        with self._writing:
            if due := [rate for rate in list(self._by_name.values()) if not rate.is_written]:
                with Span(SET_OPTIONS):
                    self._write(due)
                for rate in due:
                    rate.is_written, rate.defined = True, rate.changes["lr"]
            self._written_at = self._steps

    def count_step(self) -> list[str]:
        """Returns the tables whose rates need no longer be carried, once they are written."""
        self._steps += 1
        return [name for name, rate in list(self._by_name.items()) if self._steps - rate.since > CONSTANT_STEPS]

    def before_tick(self, has_pushed: bool) -> None:
        """A step without a push carries nothing, so other workers need the definitions."""
        if not self._by_name:
            return
        constant = self.count_step()
        is_due = self._steps - self._written_at >= WRITE_EVERY_STEPS
        is_due |= any(rate.has_risen for rate in list(self._by_name.values()))
        if constant or (self._is_sent and not has_pushed) or is_due:
            self.write()
            self.drop(constant)
