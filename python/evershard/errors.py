"""Exceptions and warnings. Both ``evershard`` and ``evershard.errors`` export them.

The client retries failovers and backpressure until its ``timeout``. Any call that reaches a server can then raise
`Unavailable`, `DeadlineExceeded`, `AccessDenied`, `AlreadyClosed` or, on a dropped table, `UnknownTable`. A bad value
raises `InvalidArgument`, and a wrong type ``TypeError``.

Calling ``push`` again creates a new push, so do that only for ids that were not applied: see `PartialPush`.
"""

from __future__ import annotations

from typing import Any, Sequence

__all__ = [
    "AccessDenied",
    "AlreadyClosed",
    "Conflict",
    "Corrupt",
    "DeadlineExceeded",
    "EvershardError",
    "EvershardWarning",
    "Exhausted",
    "Fenced",
    "InexactRestart",
    "Internal",
    "InvalidArgument",
    "JobAborted",
    "LengthMismatch",
    "LocalStateLost",
    "LoopWarning",
    "ModelWarning",
    "NoOptimizer",
    "NonFiniteGradient",
    "OptimizerWarning",
    "OutOfRange",
    "PartialPush",
    "PerformanceWarning",
    "SessionExpired",
    "StateWarning",
    "StreamError",
    "TooLarge",
    "Unavailable",
    "UnknownJob",
    "UnknownTable",
    "WrongCluster",
    "WrongDim",
]


class EvershardError(Exception):
    """Base of all errors of a cluster."""


class InvalidArgument(EvershardError, ValueError):
    """The request can never succeed as it is; nothing was changed."""


class AccessDenied(EvershardError, PermissionError):
    """A certificate or token was rejected, or the token's role does not allow the call; nothing was changed."""


class UnknownTable(EvershardError, KeyError):
    """The table does not exist, or was dropped or replaced by a restore; nothing was changed. Create or reopen it."""

    __str__ = Exception.__str__


class WrongDim(InvalidArgument):
    """Rows as wide as the table's dim were expected; nothing was changed."""


class LengthMismatch(InvalidArgument):
    """Ids and gradients (or values) differ in number; nothing was changed."""


class NonFiniteGradient(InvalidArgument):
    """A gradient holds NaN or an infinity; nothing was changed."""


class OutOfRange(InvalidArgument, IndexError):
    """Rows that a dense tensor does not have; nothing was changed."""


class NoOptimizer(InvalidArgument):
    """The table has no optimizer: it takes ``assign`` and ``add``, but no gradients; nothing was changed."""


class TooLarge(InvalidArgument):
    """A size limit or a quota, which the message names, was exceeded; nothing was changed."""


class Conflict(EvershardError):
    """The call clashes with an existing object, such as a table with another definition; nothing was changed."""


class Corrupt(EvershardError):
    """A checksum did not match. Check the network and the hardware."""


class WrongCluster(EvershardError):
    """The node that answered belongs to another cluster."""


class Unavailable(EvershardError, ConnectionError):
    """No node answered, or a shard has no leader. The message names what was tried.

    A push that raises this was not applied. Creating or dropping a table may have taken effect, and is safe to repeat.
    """


class DeadlineExceeded(Unavailable, TimeoutError):
    """The call did not complete within the timeout.

    A push that raises this was not applied and never will be, so it is safe to repeat. In a BSP job that sums its
    steps, repeat it before the tick. A push that times out with an unknown outcome raises :class:`PartialPush` instead.
    Other calls, such as ``tick``, ``create_table`` and ``drop_table``, may have taken effect.
    """


class Exhausted(EvershardError):
    """A server is out of some resource (memory, disk); another try may succeed later."""


class SessionExpired(EvershardError):
    """The session has ended, and nothing was applied. Retry the call; a worker must join its job again.

    A push of unknown outcome raises :class:`PartialPush` instead.
    """


class UnknownJob(EvershardError, KeyError):
    """No job of that name (or it was removed); nothing was changed."""

    __str__ = Exception.__str__


class Fenced(EvershardError):
    """The worker has lost its rank, to a successor or because its lease ended. Its pushes are no longer applied.

    If it was its connection's last worker to join, neither are that connection's direct writes to tables.

    Join the job again. The new worker's ``clock`` and ``cursor`` say where to continue.
    """


class JobAborted(EvershardError):
    """A worker died in a job with ``on_dead_worker="abort"``. Remove the job, or start another."""


class LocalStateLost(EvershardError):
    """No host and no cluster has the local state of the job's clock. Rewind or restore, or pass ``if_lost=``."""


class InexactRestart(EvershardError):
    """A run cannot continue exactly, or its script has a habit that no restart could continue. It has committed nothing
    since it found that.

    The message has the cause and the remedy. ``Run(accept=[error.kind])`` continues with the difference.
    """

    def __init__(self, message: str, kind: str):
        super().__init__(message)
        #: ``"data"``, ``"ids"``, ``"order"``, ``"position"``, ``"settings"`` or ``"values"``.
        self.kind = kind

    def __reduce__(self) -> Any:
        return type(self), (self.args[0], self.kind)


class StreamError(EvershardError):
    """An event of a stream was deleted before it was trained, or does not decode. All events before it were yielded.

    Fix the cause, or skip the event with ``evershardctl job seek``. A source raises
    ``StreamError(message, partition, offset)``.
    """

    def __init__(self, message: str, partition: str, offset: int):
        super().__init__(message)
        #: The partition's name, as ``evershardctl job seek`` takes it.
        self.partition = partition
        #: The offset of the event.
        self.offset = offset

    def __reduce__(self) -> Any:
        return type(self), (self.args[0], self.partition, self.offset)


class PartialPush(EvershardError):
    """A push was applied only in part, or the outcome of some or all of it is unknown.

    A push is cut into messages by shard and size, each applied whole or not at all. :meth:`retry` sends again what was
    not acknowledged. The ids are ``uint64`` arrays, without repetitions.
    """

    def __init__(
        self, message: str, applied: Sequence[int] = (), refused: Sequence[int] = (), unknown: Sequence[int] = ()
    ):
        super().__init__(message)
        #: Ids whose gradients were applied.
        self.applied = applied
        #: Ids whose gradients were certainly not applied.
        self.refused = refused
        #: Ids that may be applied, also later, or were not sent in time. `retry` settles both while the session lasts.
        self.unknown = unknown
        self._resume: Any = None

    def retry(self) -> None:
        """Resends the unknown ids so that each is applied exactly once. Refused ids are not resent: push those
        again.

        Call it once, in the process that pushed. If it fails too, it raises a new :class:`PartialPush` to retry.

        Raises:
            InvalidArgument: nothing is left to resend, for example because the session has expired. Push the unknown
                ids again only if a duplicate is acceptable.
        """
        if self._resume is None:
            raise InvalidArgument(
                "retry() has nothing to resend: the remaining ids were refused, their outcome can no longer be "
                "determined, or this error is a copy. Push the refused ids again, and the unknown ones only if a "
                "duplicate is acceptable"
            )
        self._resume.retry()

    def __reduce__(self) -> Any:
        return type(self), (self.args[0], self.applied, self.refused, self.unknown)


class AlreadyClosed(EvershardError, ValueError):
    """The cluster was closed by ``close()``, or the worker has left its job."""


class Internal(EvershardError):
    """A bug, or a state that should not occur; please report it."""


class EvershardWarning(UserWarning):
    """Base of all warnings of the package. Most messages name their fix. Filter them by class::

        warnings.simplefilter("error", es.LoopWarning)  # stop at a mistake in the loop
        warnings.simplefilter("ignore", es.PerformanceWarning)

    The classes are `LoopWarning`, `StateWarning`, `ModelWarning`, `OptimizerWarning` and `PerformanceWarning`. A habit
    that is known to give a wrong result raises instead. Faults of a stream's source or of `follow` go to Python's
    ``logging``.
    """


class LoopWarning(EvershardWarning):
    """A training loop does what it says, which may not be what it means.

    For example, it takes no step. Or under ``resume`` it changes a parameter or a scheduler after its tick, so that a
    restart may have to stop.
    """


class StateWarning(EvershardWarning):
    """State is kept elsewhere than the script may expect, or could not be uploaded or deleted.

    For example, a buffer stays local, an exported model names a checkpoint in place of its rows, a resize has copied a
    rank's state, or a run has followed its ``if_lost=``. In that last case, the message names the batches that are
    trained twice.
    """


class ModelWarning(EvershardWarning):
    """An embedding stays local, or the version of Lightning is untested."""


class OptimizerWarning(EvershardWarning):
    """The tables follow their rule, which differs from PyTorch's optimizer. For example, Adam updates only used rows."""


class PerformanceWarning(EvershardWarning):
    """The results are right, but take more time or memory than they need."""
