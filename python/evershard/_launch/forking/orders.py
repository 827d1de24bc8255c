"""Decides from the reports of all ranks whether their children run, stop for a restart, or end for good."""

from __future__ import annotations

import enum
import functools
import operator
import signal
from collections.abc import Callable, Sequence
from typing import NamedTuple

#: The ranks give up after this many attempts in a row without a commit.
FRUITLESS_MAX = 3
#: A child that ends in any other way was meant to end.
_FAULTS = (1, *(-one for one in (signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS)))


class Action(str, enum.Enum):
    """``STOP`` and ``RUN`` alternate until one of the others."""

    RUN = "run"
    #: Kills the children. The next attempt begins when all have ended.
    STOP = "stop"
    #: There is no further attempt, and each parent exits when its child does.
    END = "end"
    #: The same, but a child has failed, so the others get SIGTERM unless they end soon.
    ABORT = "abort"
    #: All children have ended, and each parent runs the script again from its first line.
    RERUN = "rerun"


class Finding(enum.IntFlag):
    """What a parent has found out after ``STOP``. See `Review`."""

    NOTHING = 0
    #: It has not looked yet.
    PENDING = enum.auto()
    #: The job was taken back to a checkpoint.
    REWOUND = enum.auto()
    #: The script has asked for that itself.
    OWN_REWIND = enum.auto()
    #: A source file differs from what the head has loaded.
    CHANGED = enum.auto()
    #: A child has taken something from the head that a fork does not get back.
    USED_UP = enum.auto()
    CANNOT_RERUN = enum.auto()


class Report(NamedTuple):
    """What a parent says of its child in an attempt. Attempt 0 has no children."""

    attempt: int = 0
    #: None while the child runs. It is 1 if there was no child.
    status: int | None = 1
    #: Whether the parent was told to end.
    is_signalled: bool = False
    #: The port of the store that rank 0's child serves.
    port: int = 0
    #: The restart count that the rank's next child should have at least, and `Attempt.is_restart`.
    restarts: int = 0
    is_restart: bool = False
    #: Whether the child is about to exit with status 1, and waits to hear if another one follows.
    is_failing: bool = False
    #: Those of `Finding`.
    findings: int = 0

    @property
    def is_fault(self) -> bool:
        return self.status in _FAULTS

    @property
    def is_final(self) -> bool:
        return self.is_signalled or (bool(self.status) and not self.is_fault)


class Order(NamedTuple):
    attempt: int = 0
    action: Action = Action.STOP
    #: As in the reports, and the same for all ranks. The others fork once the port is known.
    port: int = 0
    restarts: int = 0
    is_restart: bool = False

    @property
    def is_last(self) -> bool:
        return self.action in (Action.END, Action.ABORT, Action.RERUN)


def decide(order: Order, reports: Sequence[Report], may_restart: Callable[[], bool]) -> Order:
    """The order that follows `order`, or the same. `may_restart` is asked once for each attempt that has failed."""
    current = [one for one in reports if one.attempt == order.attempt]
    have_all_ended = sum(one.status is not None for one in current) == len(reports)
    has_failed = any(one.status or one.is_failing for one in current)
    if order.action == Action.RERUN:
        return order
    if order.is_last or any(one.is_final for one in reports):
        is_aborted = has_failed or order.action == Action.ABORT
        return order._replace(action=Action.ABORT if is_aborted else Action.END)
    if order.action == Action.STOP:
        findings = Finding(functools.reduce(operator.or_, (one.findings for one in reports)))
        if not have_all_ended or Finding.PENDING in findings:
            return order
        restarts = max(one.restarts for one in reports)
        is_restart = any(one.is_restart for one in reports)
        if _needs_rerun(findings):
            return Order(order.attempt, Action.RERUN, 0, restarts, is_restart)
        return Order(order.attempt + 1, Action.RUN, 0, restarts, is_restart)
    if has_failed:
        return order._replace(action=Action.STOP if may_restart() else Action.ABORT)
    if have_all_ended:
        return order._replace(action=Action.END)
    return order._replace(port=reports[0].port if reports[0].attempt == order.attempt else 0)


def _needs_rerun(findings: Finding) -> bool:
    """An unchanged script that rewinds itself may rely on a head that runs once."""
    if Finding.CANNOT_RERUN in findings:
        return False
    is_users_rewind = Finding.REWOUND in findings and Finding.OWN_REWIND not in findings
    return is_users_rewind or bool(findings & (Finding.CHANGED | Finding.USED_UP))
