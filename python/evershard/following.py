"""The changes of a target's checkpoints, for a store other than Evershard (docs/guide/serving.md)."""

from __future__ import annotations

import json
import logging
import math
import os
import time
from collections.abc import Generator, Iterable, Iterator
from typing import Any

import numpy as np

from evershard import ctl
from evershard._id_types import OWN_TABLES, typed
from evershard.changes import Change, FollowProgress, RowsChanged, TableDropped, TableReset, TensorChanged
from evershard.errors import EvershardError, InvalidArgument
from evershard.hashing import hash_ids

__all__ = ["follow"]

log = logging.getLogger("evershard")

FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.1, 10.0


def follow(
    url: str,
    after: str | None = None,
    *,
    once: bool = False,
    channel: str | None = None,
    tables: Iterable[str] | None = None,
    namespace: str | None = None,
    interval: float = 0.2,
    timeout: float = 300.0,
) -> Generator[Change, None, None]:
    """Yields the changes that keep a copy equal to the newest checkpoint at ``url``. It needs no cluster::

        for change in es.follow("s3://bucket/model", after=store.token):
            store.apply(change)
            store.token = change.token

    Store the token of every change, also of one that you ignore. The process may then die at any point.

    A token stays with its source, and with clusters that were restored from it. The checkpoints of other clusters are
    skipped with a logged warning. To follow that one, begin again without a token.

    The ``evershard.*`` tables are left out. `tables` leaves out others, but their changes are still read. This runs
    ``evershardctl``, which needs access to the target.

    Args:
        url: a directory or bucket, as for :meth:`evershard.Cluster.checkpoint`.
        after: the token that was stored last; None for an empty copy.
        once: end at the newest checkpoint, instead of waiting for more.
        channel: follow the releases to which this channel points, and only the tables of their run.
        tables: only these tables and tensors. A token is valid only with the same names.
        namespace: whose checkpoints to follow; by default ``$EVERSHARD_NAMESPACE``, or ``"default"``.
        interval: seconds between polls of the target.
        timeout: seconds for which a failing or silent target is retried. A failure at the start raises at once.

    Raises:
        InvalidArgument: the URL, the token or the namespace is malformed, or the directory does not exist.
        Unavailable: the target does not answer.
        EvershardError: a checkpoint is corrupt, ``once`` found none, or a tensor has random values that were never
            written.
    """
    if not isinstance(after, (str, type(None))):
        raise TypeError(f"after must be the token of a change, which is a str, not {type(after).__name__}")
    if isinstance(tables, (str, bytes)):
        raise TypeError(f"tables must be a list of names, not {tables!r}")
    for name, seconds in (("interval", interval), ("timeout", timeout)):
        if not 0 < seconds < math.inf:
            raise InvalidArgument(f"{name} must be a finite number of seconds above 0, not {seconds}")
    namespace = namespace or os.environ.get("EVERSHARD_NAMESPACE") or "default"
    if namespace == "*":
        raise InvalidArgument("follow one namespace at a time, not '*'")
    words = [f"--namespace={namespace}", "checkpoint", "changes", f"--from={url}"]
    words += [f"--interval={math.ceil(interval * 1000)}ms", *(["--once"] if once else [])]
    words += [] if channel is None else [f"--channel={channel}"]
    decoder = _Decoder((after or "").strip(), None if tables is None else frozenset(tables))
    return _follow(words, decoder, interval, timeout)


def _follow(words: list[str], decoder: _Decoder, interval: float, timeout: float) -> Generator[Change, None, None]:
    """Runs the command again from the last token until it succeeds."""
    has_answered, failing_since, pause = False, None, FIRST_PAUSE_SECONDS
    while True:
        try:
            with ctl.reading(words, decoder.position, interval + timeout) as output:
                while line := output.line():
                    event, has_answered = json.loads(line), True
                    # Rows are no sign of health: every attempt sends those before a corrupt file.
                    if event["event"] == "idle" or event.get("complete"):
                        failing_since, pause = None, FIRST_PAUSE_SECONDS
                        _log_notes(output)
                    yield from decoder.decode(event, output)
                _log_notes(output)
            return
        except ctl.Failed as failed:
            failing_since = failing_since or time.monotonic() - failed.silent_seconds
            if not has_answered or time.monotonic() - failing_since >= timeout:
                raise failed.error from None
            log.warning("cannot follow the checkpoints, retrying: %s", failed.error)
        time.sleep(min(pause, timeout))
        pause = min(2 * pause, LONGEST_PAUSE_SECONDS)


def _log_notes(output: ctl.Output) -> None:
    """Such as that of a skipped checkpoint, without which a copy would age unnoticed."""
    for note in output.notes():
        log.warning("%s", note)


class _Decoder:
    """Turns the command's events into changes."""

    def __init__(self, after: str, tables: frozenset[str] | None) -> None:
        self._tables, self._unseen = tables, set(tables or ())
        # The command's token covers all tables, so a copy of other tables must not continue from it.
        self._suffix = "" if tables is None else f":{int(hash_ids(json.dumps(sorted(tables)))) % 2**64:x}"
        #: The command's last token.
        self.position = after.partition(":")[0]
        if after not in ("", self._token):
            raise InvalidArgument("after= is no token for these tables: pass the same tables=, or start a new copy")
        #: The event that began the current table.
        self._table: dict[str, Any] = {}
        #: The blocks that have not come yet, while a tensor is sent whole.
        self._missing: set[int] = set()

    @property
    def _token(self) -> str:
        return self.position + self._suffix

    def _wants(self, table: str) -> bool:
        return not table.startswith(OWN_TABLES) if self._tables is None else table in self._tables

    def decode(self, event: dict[str, Any], output: ctl.Output) -> Iterator[Change]:
        kind = event["event"]
        if kind == "token":
            self.position = event["token"]
            if event["complete"] and self._unseen:
                log.warning("checkpoint %s has no table %r", event["checkpoint"], min(self._unseen))
                self._unseen.clear()
            incomplete = tuple(event.get("incomplete", ()))
            yield FollowProgress(self._token, event["checkpoint"], event["complete"], incomplete)
        elif kind == "drop" and self._wants(event["table"]):
            yield TableDropped(self._token, event["table"])
        elif kind == "table":
            self._table, self._missing = event, set()
            self._unseen.discard(event["table"])
            if event["whole"] and self._wants(event["table"]):
                yield self._reset(event["table"], event["dim"], event["shape"])
        elif kind == "rows":
            ids, removed = (output.array("<u8", event[count]) for count in ("ids", "removed"))
            rows = output.array("<f4", len(ids) * self._table["dim"]).reshape(len(ids), self._table["dim"])
            if self._wants(self._table["table"]):
                yield from self._rows(ids, rows, removed)
        elif kind == "end":
            yield from map(self._initial_block, sorted(self._missing))

    def _reset(self, name: str, dim: int, shape: list[int] | None) -> TableReset:
        if shape is None:
            return TableReset(self._token, name, dim, None)
        self._missing = set(range(-(-math.prod(shape) // dim)))
        return TableReset(self._token, name, None, tuple(shape))

    def _rows(self, ids: np.ndarray, rows: np.ndarray, removed: np.ndarray) -> Iterator[Change]:
        if self._table["shape"] is None:
            is_signed = self._table.get("signed", False)
            yield RowsChanged(self._token, self._table["table"], typed(ids, is_signed), rows, typed(removed, is_signed))
            return
        self._missing.difference_update(ids.tolist())
        self._missing.update(removed.tolist())
        yield from map(self._block, ids.tolist(), rows)

    def _block(self, number: int, values: np.ndarray) -> TensorChanged:
        """Leaves out the padding of the last block."""
        offset, size = number * len(values), math.prod(self._table["shape"])
        return TensorChanged(self._token, self._table["table"], offset, values[: size - offset])

    def _initial_block(self, number: int) -> TensorChanged:
        """A checkpoint lacks the blocks that were never written."""
        if self._table["initial"] is None:
            raise EvershardError(
                f"cannot follow tensor {self._table['table']!r}: a part of it was never written, and only the servers "
                "can compute its random initial values. Write it with tensor.assign(tensor.pull()) and create "
                "another checkpoint, or leave it out with tables="
            )
        return self._block(number, np.full(self._table["dim"], self._table["initial"], np.float32))
