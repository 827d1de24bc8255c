"""A table of a cluster: rows of ``float32`` under 64-bit ids.

Ids may be any integers (numpy array, tensor, list) of any shape; they are taken as 64 bits, so -1 and 2**64-1 are the
same id, and every id is ordinary. Rows come and go as ``float32[*ids.shape, dim]``. Ids come back as ``int64`` if the
table was written with signed ids, and otherwise as ``uint64``.

Not here: operations over several tables, see :class:`evershard.Cluster`.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
from typing import TYPE_CHECKING, Any, Iterable, Iterator, Literal, NamedTuple, Optional, Tuple, Union, overload

import numpy as np

from evershard import _fence, _id_types, _items, _notes, _search, ctl
from evershard._evershard import _top_k
from evershard._id_types import IdType, typed
from evershard._step import residents
from evershard.arrays import as_ids, as_rows
from evershard.errors import InvalidArgument, LengthMismatch, UnknownTable, WrongDim

if TYPE_CHECKING:
    from evershard import _evershard
    from evershard.definitions import Admission, Eviction, Optimizer
    from evershard.owner import Owner

__all__ = ["RowUsage", "Table"]

_K_MAX = 16384
#: Of one pull, when this process scores all items.
_PIECE_VALUES = 1 << 20


class RowUsage(NamedTuple):
    """How the rows of a scan were used. Each array is ``int64[n]``, in the order of the ids."""

    #: How often the optimizer has updated each row.
    updates: np.ndarray
    #: The counts by which ``max_rows`` evicts. None for a table without that rule.
    frequency: Optional[np.ndarray]
    #: The table's step at each row's last write. None without ``steps_to_live`` or ``half_life_steps``.
    last_step: Optional[np.ndarray]


class Table:
    """A sparse table, from :meth:`evershard.Cluster.create_table` or :meth:`evershard.Cluster.table`."""

    _pickled_binding: Tuple[int, bool]
    #: As the cluster last reported it.
    _id_type: int = IdType.UNKNOWN
    #: The state tables of the runs that may have it, by their names. None until a search has looked for them.
    _runs: "Optional[dict[str, Table]]" = None

    def __init__(self, cluster: "Owner", handle: "_evershard.TableHandle", native: "_evershard.Connection"):
        #: The cluster it belongs to.
        self.cluster: Any = cluster
        #: Its name.
        self.name: str = handle.name
        #: Values per row.
        self.dim: int = handle.dim
        #: How its weights are stored: ``"f32"``, ``"bf16"`` or ``"f16"``.
        self.dtype: str = handle.dtype
        #: The servers' id, which a drop does not free but a restore can change.
        self.number: int = handle.number
        self._handle = handle
        self._native = native
        #: How gradients travel and are logged unless a push says otherwise, see :meth:`with_encoding`.
        self.encoding: str = handle.encoding

    def with_encoding(self, encoding: str) -> "Table":
        """The same table; gradients pushed through the handle returned travel as ``encoding``.

        They are also logged so, except in a synchronous job, which logs their sum: see ``sums`` of :meth:`Cluster.job`.

        Args:
            encoding: ``"f32"``; ``"bf16"`` or ``"f16"``: half the bytes, rounded to nearest, ties to even; ``"int8"``:
                about a quarter, with one scale a row, and what was rounded away added to the id's next gradient by this
                process.

        Repeated ids are summed in float32 before they are encoded, and the optimizer computes in float32. A gradient
        that is finite and too large for the encoding (``f16``: 65520 and above) goes by the table's policy, as an
        infinity would.

        With ``"int8"`` the client keeps up to 256 MiB of rounding errors, favoring recent ids. They are not
        checkpointed. A restart, ``assign``, ``remove`` or a failed push can drop one, which loses less than one
        quantization step per value.
        """
        native = self.cluster._settled()
        return Table(self.cluster, self._in(self.cluster, native).with_encoding(encoding), native)

    def pull(
        self,
        ids: Any,
        out: Optional[np.ndarray] = None,
        *,
        create: bool = True,
        return_exists: bool = False,
        consistency: str = "leader",
        max_staleness_ms: Optional[int] = None,
        node: Optional[int] = None,
    ) -> Union[np.ndarray, Tuple[np.ndarray, np.ndarray]]:
        """Reads rows. Writes nothing: an id never pushed reads as the table's initial value, the same every time.

        With ``"bounded"``, a follower that cannot meet the bound, or that is being rebuilt, moved or filled, is skipped
        unless `node` pins the read. A bound below the servers' round-trip time sends reads to the leader. An
        unresponsive follower delays one pull by up to a second, and is then avoided for a second. The rows of one pull
        can reflect different log indexes.

        Args:
            ids: integers of any shape; repeats are fine.
            out: ``float32[*ids.shape, dim]``, C-contiguous, to read into; a new array by default.
            create: False for evaluation: rows that do not exist read as zeros, not as the initial values that their
                first push would begin with, and the flags of ``return_exists`` are returned too.
            return_exists: also tell which rows were ever pushed or assigned, and not removed.
            consistency: ``"leader"`` reads every acknowledged push; ``"linearizable"`` the same, whatever the servers'
                clocks do, for one more round trip between them; ``"bounded"`` reads from followers everything that was
                acknowledged ``max_staleness_ms`` before the call, and this connection's own acknowledged pushes;
                ``"any"`` takes the answer of a replica that may lag. The last two go to the leader when no follower
                answers.
            max_staleness_ms: with ``"bounded"``, which needs it.
            node: with ``"any"`` or ``"bounded"``: the node whose replicas answer, and no others.

        Returns:
            ``float32[*ids.shape, dim]``; with ``return_exists``, or ``create=False``, that and ``bool[*ids.shape]``.
        """
        bound = _checked_bound(consistency, max_staleness_ms)
        if node is not None and consistency not in ("any", "bounded"):
            raise InvalidArgument('node= needs consistency="any" or "bounded": only the leader answers the others')
        with_exists = return_exists or not create
        array, shape = as_ids(ids)
        row_shape = shape + (self.dim,)
        if out is not None:
            self._check_out(out, row_shape)
        native = self.cluster._settled()
        target = None if out is None else out.reshape(-1)
        handle = self._in(self.cluster, native)
        if (resident := residents.serving(self.cluster, self.name)) is None:
            rows, exists = native.pull(handle, array, target, with_exists, not create, consistency, bound, node)
        else:
            rows, exists = resident.pull(handle, array, target, with_exists, not create)
        result = rows.reshape(row_shape) if out is None else out
        if (trailing := self.cluster._catalog.trailing_rows.get(self.name)) is not None:
            trailing.overwrite(array, result)
            exists = exists | trailing.has(array) if with_exists else exists
        return (result, exists.reshape(shape)) if with_exists else result

    def push(self, ids: Any, grads: Any, *, lr: Optional[float] = None, encoding: Optional[str] = None) -> None:
        """Applies gradients with the table's optimizer, exactly once; returns when a quorum of replicas has them.

        Gradients of repeated ids are summed first: the optimizer runs once for each distinct id.

        Args:
            ids: integers of any shape.
            grads: ``[*ids.shape, dim]``; cast to ``float32`` when it is not.
            lr: learning rate for this push, in place of the table's.
            encoding: how the gradients travel, as for :meth:`with_encoding`; this handle's own by default.

        Raises:
            WrongDim, LengthMismatch, NonFiniteGradient, NoOptimizer: nothing was changed.
            DeadlineExceeded: nothing was applied, and nothing will be. Push again.
            PartialPush: some rows may have been applied, for example after a timeout of a push that was already sent.
                Call the error's ``retry()``; pushing them again could apply them twice.
        """
        self._before_write()
        native = self.cluster._connection()
        array, rows = self._checked(ids, grads)
        self.cluster._catalog.check_push_outside_job(self, lr)
        native.push_many([(self._encoded(native, encoding), array, rows)], lr)

    def push_async(
        self, ids: Any, grads: Any, *, lr: Optional[float] = None, encoding: Optional[str] = None
    ) -> "_evershard.PendingPush":
        """As :meth:`push`, but returns at once with a handle whose ``wait()`` returns or raises.

        The arrays are copied, and may be changed at once. Pushes apply in the order sent. A dropped handle's error
        is raised later, as for :meth:`Cluster.push_many_async`.
        """
        self._before_write()
        native = self.cluster._connection()
        array, rows = self._checked(ids, grads)
        self.cluster._catalog.check_push_outside_job(self, lr)
        return self.cluster._push_async(native, [([(self._encoded(native, encoding), array, rows)], lr)])

    def push_pull(self, ids: Any, grads: Any, *, lr: Optional[float] = None, updated: bool = False) -> np.ndarray:
        """Pushes gradients and reads the same rows, in one call.

        Args:
            updated: Return the rows after the push, in one round trip. By default, the rows before the push are
                returned. That takes two round trips, because they cannot be read again if a reply is lost.

        Returns:
            ``float32[*ids.shape, dim]``.
        """
        self._before_write()
        native = self.cluster._connection()
        array, rows = self._checked(ids, grads)
        shape = np.shape(grads)
        self.cluster._catalog.check_push_outside_job(self, lr)
        return native.push_pull(self._in(self.cluster, native), array, rows, lr, updated).reshape(shape)

    def assign(self, ids: Any, values: Any) -> None:
        """Sets the rows' weights to ``values`` ``[*ids.shape, dim]``; optimizer state is kept. Exactly once."""
        self._before_write()
        native = self.cluster._settled()
        array, rows = self._checked(ids, values)
        native.assign(self._fenced(native), array, rows)

    def add(self, ids: Any, values: Any) -> None:
        """Adds ``values`` ``[*ids.shape, dim]`` to the rows' weights, past the optimizer. Exactly once.

        Except with Adam, AdamW and momentum, it counts in a 16-bit row's exported ``steps``.
        """
        self._before_write()
        native = self.cluster._settled()
        array, rows = self._checked(ids, values)
        native.add(self._in(self.cluster, native), array, rows)

    def remove(self, ids: Any) -> None:
        """Removes rows, optimizer state included: they read as initial values again."""
        self._before_write()
        native = self.cluster._settled()
        self.cluster._catalog.written.add(self.name)
        native.remove(self._fenced(native), as_ids(ids)[0])

    def clear(self) -> None:
        """Removes all rows and their optimizer state, exactly once and atomically per shard.

        It is ordered with this connection's pushes. A concurrent push of another client can come before it on some
        shards, and after it on others.

        The next flush frees the disk space, or compaction does in files that other tables share.
        """
        self._before_write()
        native = self.cluster._connection() if _fence.of(self.cluster, self.name) is None else self.cluster._settled()
        native.clear(self._fenced(native))

    def size(
        self,
        *,
        consistency: str = "leader",
        max_staleness_ms: Optional[int] = None,
        node: Optional[int] = None,
    ) -> int:
        """How many rows exist: pushed or assigned, and not removed. The other arguments are those of :meth:`pull`.

        After a server's restart, it may wait for a replica to count its rows.
        """
        bound = _checked_bound(consistency, max_staleness_ms)
        residents.commit(self.cluster, self.name, "size()")
        native = self.cluster._settled()
        return native.size(self._in(self.cluster, native), consistency, bound, node)

    @overload
    def scan(
        self, *, usage: Literal[False] = ..., consistency: str = ..., max_staleness_ms: Optional[int] = ..., node: Optional[int] = ...
    ) -> Iterator[Tuple[np.ndarray, np.ndarray]]: ...

    @overload
    def scan(
        self, *, usage: Literal[True], consistency: str = ..., max_staleness_ms: Optional[int] = ..., node: Optional[int] = ...
    ) -> Iterator[Tuple[np.ndarray, np.ndarray, RowUsage]]: ...

    def scan(
        self,
        *,
        usage: bool = False,
        consistency: str = "leader",
        max_staleness_ms: Optional[int] = None,
        node: Optional[int] = None,
    ) -> Iterator[tuple]:
        """Yields the existing rows in unordered chunks of about 1 MB: ``n`` ids and ``float32[n, dim]`` weights.

        The ids are ``int64`` if the table was written with signed ids, and otherwise ``uint64``. With `usage`, each
        chunk has a :class:`RowUsage` as its third part.

        A row that exists throughout comes exactly once. One that is created or removed meanwhile may be missing. Each
        chunk shows its shard at one moment, and the scan continues through failovers. The other arguments are those of
        :meth:`pull`.

        Each chunk briefly blocks writes, to read the shard's unflushed rows.
        """
        bound = _checked_bound(consistency, max_staleness_ms)
        residents.commit(self.cluster, self.name, "a scan")
        native = self.cluster._settled()
        handle = self._in(self.cluster, native)
        pieces, is_signed = native.scan(handle, consistency, bound, node, usage), None
        while (piece := pieces.next_piece_with_usage() if usage else pieces.next_piece()) is not None:
            (ids, values), counts = piece if usage else (piece, None)
            # A writer records the type before its rows. All chunks get one type, so that they can be joined.
            is_signed = self._has_signed_ids() if is_signed is None else is_signed
            rows = typed(ids, is_signed), values.reshape(len(ids), self.dim)
            yield rows if counts is None else (*rows, _usage_of(counts, *handle.records))

    def top_k(
        self,
        queries: Any,
        k: int,
        *,
        metric: str = "dot",
        exclude: Any = None,
        written_only: bool = False,
        consistency: str = "leader",
        max_staleness_ms: Optional[int] = None,
        node: Optional[int] = None,
    ) -> Tuple[np.ndarray, np.ndarray]:
        """The exact best items for queries of shape ``[*S, dim]``: ``[*S, k]`` ids, typed as by :meth:`scan`, and
        ``float32[*S, k]`` scores.

        The *items* of an embedding's ``table``, and of a table that a run has converted, are the ids below
        ``num_embeddings``, whether or not they were written. Those of an unbounded embedding and of any other table are
        the rows that exist. The padding id is no item.

        If there are fewer than ``k``, the other places have a score of NaN, and the id -1, or ``2**64 - 1`` if
        unsigned. Items are ranked by their float64 score and then by unsigned id, and non-finite rows are left out. The
        cosine with a vector of zeros is 0. `k` is at most 16,384, and a query can exclude 262,144 ids, with the padding.

        Shards scan in parallel on each node's ``read_threads``, which yield to other work. A scan may outlast the
        client's timeout. A failover restarts one shard's scan, and a split restarts all. If the rows that exist are not
        the items, this process pulls and scores all items instead, which is slower.

        Args:
            metric: ``"dot"`` or ``"cosine"`` (highest first), or ``"l2"`` (lowest distance first).
            exclude: ids to leave out for all queries, or a sequence with the ids of each query.
            written_only: leave out the items that were never written, as in a huge table from the meta device.
            consistency, max_staleness_ms, node: as for :meth:`pull`.

        Raises:
            NonFiniteGradient: a query is not finite.
            TooLarge: the search exceeds a limit.
        """
        vectors, shape = self._checked_queries(queries)
        if not 0 < k <= _K_MAX:
            raise InvalidArgument(f"k must be from 1 to {_K_MAX}, not {k}")
        terms = (consistency, _checked_bound(consistency, max_staleness_ms), node)
        options: dict[str, Any] = {"consistency": consistency, "max_staleness_ms": max_staleness_ms, "node": node}
        residents.commit(self.cluster, self.name, "top_k()")
        items = self._find_items(options)
        lists = _exclusions(exclude, len(vectors), items)
        ids = None
        if items.size is None or written_only or self.size(**options) == items.size:
            native = self.cluster._settled()
            ids, scores = _top_k(self._in(self.cluster, native), vectors.reshape(-1), k, metric, lists, terms)
        if ids is None or (items.size is not None and (ids[~np.isnan(scores)] >= items.size).any()):
            ids, scores = _search.Queries(vectors, metric, lists).top_k(self._pieces(items, written_only, options), k)
        # A change to unsigned would not change these values, which saves a round trip.
        is_settled = self._id_type == IdType.SIGNED and ids.view(np.int64).min(initial=0) >= 0
        ids = typed(ids, is_settled or self._has_signed_ids())
        return ids.reshape(*shape, k), scores.reshape(*shape, k)

    def rank(
        self,
        queries: Any,
        ids: Any,
        *,
        metric: str = "dot",
        exclude: Any = None,
        written_only: bool = False,
        consistency: str = "leader",
        max_staleness_ms: Optional[int] = None,
        node: Optional[int] = None,
    ) -> np.ndarray:
        """How many items :meth:`top_k` would put before each query's id, as ``int64[*S]``. The best has the rank 0.

        So recall@k is ``(ranks < k).mean()``, and NDCG@k is ``((ranks < k) / np.log2(ranks + 2)).mean()``. An id that is
        no item ranks behind all items. `exclude` does not apply to a query's own id.

        This process reads the table once for each call, in pieces, so pass all queries together. The other arguments
        are those of :meth:`top_k`.

        Args:
            queries: of shape ``[*S, dim]``.
            ids: of shape ``S``.
        """
        vectors, shape = self._checked_queries(queries)
        wanted, id_shape = as_ids(ids)
        if id_shape != shape:
            raise LengthMismatch(f"queries of shape {[*shape, self.dim]} need ids of shape {[*shape]}, not {[*id_shape]}")
        options: dict[str, Any] = {"consistency": consistency, "max_staleness_ms": max_staleness_ms, "node": node}
        rows, exists = self.pull(wanted, return_exists=True, **options)
        items = self._find_items(options)
        are_items = exists if items.size is None else (wanted < items.size) & (exists | (not written_only))
        search = _search.Queries(vectors, metric, _exclusions(exclude, len(vectors), items))
        pieces = self._pieces(items, written_only, options)
        return search.ranks(pieces, (wanted, rows), are_items & ~np.isin(wanted, items.excluded)).reshape(shape)

    def export(self, **options: Any) -> Tuple[np.ndarray, np.ndarray]:
        """All rows that exist, as two arrays: ``n`` ids, in no particular order, and ``float32[n, dim]`` weights.

        What :meth:`scan` gives, with its options, put together: takes twice the memory of the rows for a moment.
        """
        if "usage" in options:
            raise TypeError("export() takes no usage=: use scan(usage=True)")
        pieces = list(self.scan(**options))
        if not pieces:
            return typed(np.empty(0, np.uint64), self._has_signed_ids()), np.empty((0, self.dim), np.float32)
        ids, values = zip(*pieces)
        return np.concatenate(ids), np.concatenate(values)

    def load(
        self,
        path: str | os.PathLike[str] | Iterable[str | os.PathLike[str]],
        *,
        array: str | None = None,
        ids: str | os.PathLike[str] | None = None,
        row_numbers: bool = False,
        hash_ids: bool = False,
        separator: str | None = None,
        quotes: bool | None = None,
        header: bool | None = None,
        skip_lines: int | None = None,
        skip_empty_rows: bool = False,
        weights_only: bool = False,
        dry_run: bool = False,
        progress: bool | None = None,
    ) -> dict[str, Any]:
        """Sets rows from a file, a directory or a list of them, by running ``evershardctl table import``.

        The keywords are that command's flags, and None means detected. ``progress`` draws a bar on standard error,
        by default if that is a terminal.

        Without ``ids``, the ids are the first of these:

        1. ``NAME.ids`` beside ``NAME.vectors``, or a field ``id``.
        2. A field named like an id (``item_id``, ``movieId``), a named pandas index, or the leading integers or words
           of a text file without a header.
        3. Any other field with one string per row. One of whole numbers may be counts, so it needs ``ids``.
        4. The row numbers, from 0.

        A repeated id is an error. It keeps its last row instead if the field is ``id``, a single ``NAME.ids``, or
        given with ``ids``.

        Several files are joined if their names count parts (``part-1.npy``, ``part-2.npy``) or their ids are distinct.
        Files that may be versions of one table (``best.pt`` and ``last.pt``, or ``epoch_1.npz`` and ``epoch_2.npz``)
        are refused if they have no ids or share one. To join them, name them in order, with ``row_numbers`` or ``ids``.

        1-D files are joined as rows of width 1. Files such as ``3.npy`` and ``17.npy`` may instead each be one item's
        vector, so check the report, and stack such vectors into one array first.

        Returns:
            How the input was read: ``rows``, ``dim``, ``id_source``, ``vector_source``, ``notes`` and more.
            The logger ``evershard`` also gets each note, at level INFO.

        Raises:
            EvershardError: The input is corrupt, ambiguous or of another width. No row was written then.
        """
        if self.cluster.table(self.name).number != self.number:
            raise UnknownTable(f"table {self.name!r} was dropped or restored: open it again")
        values = {"table": self.name, "array": array, "ids": ids and os.fspath(ids), "separator": separator}
        literals = {"quotes": quotes, "header": header, "skip-lines": skip_lines}
        switches = {
            "row-numbers": row_numbers,
            "hash-ids": hash_ids,
            "skip-empty-rows": skip_empty_rows,
            "weights-only": weights_only,
            "dry-run": dry_run,
        }
        flags = [f"--{flag}={value}" for flag, value in values.items() if value is not None]
        flags += [f"--{flag}={value}".lower() for flag, value in literals.items() if value is not None]
        flags += [f"--{flag}" for flag, is_set in switches.items() if is_set]
        paths = [os.fspath(each) for each in ([path] if isinstance(path, (str, os.PathLike)) else path)]
        if progress is None:
            progress = sys.stderr is not None and sys.stderr.isatty()
        # The import must not overtake a pipeline's last step.
        self.cluster._deferred.settle()
        if not dry_run:
            self._before_write()
        report = dict(ctl.run(self.cluster, "table", "import", "--yes", *flags, "--", *paths, progress=progress))
        for note in report["notes"]:
            logging.getLogger("evershard").info("import into table %r: %s", self.name, note)
        return report

    def set_optimizer(self, optimizer: "Optimizer") -> None:
        """Replaces all hyperparameters with those of `optimizer`, including its defaults. Weights and state stay.

        The change applies to every push of any client that starts after this returns. A push in flight can get the
        old or the new values on each shard. Afterwards, :meth:`evershard.Cluster.create_table` needs the new optimizer.

        The servers finish an interrupted change, and of concurrent changes the same one wins on every shard.
        ``initial_accumulator`` affects only untrained rows.

        Raises:
            Conflict: it is another kind of optimizer, which keeps other state in the rows.
        """
        self.cluster._set_optimizer(self, optimizer)

    def set_rules(self, admission: "Optional[Admission]" = None, eviction: "Optional[Eviction]" = None) -> None:
        """Replaces the table's admission rule, its eviction rule, or both. A rule that is not given stays as it is.

        The rows and their counts stay. After this, :meth:`evershard.Cluster.create_table` needs the new rules.

        A scan that began under the old rules evicts nothing more once this has returned. Every value can change, but
        only some rules can be turned on or off:

        - ``min_l2`` and ``admit_probability``: always;
        - ``expire_seconds`` and ``filter_freq``: in a table with ``max_rows``;
        - ``steps_to_live`` and ``half_life_steps``: while the other one stays on, or replaces it;
        - ``max_rows``: never.

        Raises:
            Conflict: the change turns a rule on or off for which rows or pushes carry data, such as ``max_rows``.
            InvalidArgument: numbers that make no sense.
            UnknownTable: the table was dropped.
        """
        self.cluster._set_rules(self, admission, eviction)

    #: TensorFlow's words for the same.
    #: An alias of :meth:`pull`.
    lookup = pull
    #: An alias of :meth:`push`.
    apply_gradients = push

    def __repr__(self) -> str:
        return f"evershard.Table({self.name!r}, dim={self.dim})"

    def __reduce__(self) -> Any:
        own = (self.cluster, self.name, self.dim, self.number, self.encoding)
        return _unpickle, own, {"dtype": getattr(self, "dtype", None), "_pickled_binding": self._binding()}

    def __copy__(self) -> "Table":
        return self

    def __deepcopy__(self, memo: Any) -> "Table":
        return self

    def _binding(self) -> Tuple[int, bool]:
        """The number of the table that this handle means now, and whether it has written."""
        return self._pickled_binding if self._handle is None else self._handle.binding

    def _in(self, cluster: "Owner", native: "_evershard.Connection") -> "_evershard.TableHandle":
        """The native handle on this connection: looked up again after a fork or unpickling."""
        if cluster is not self.cluster:
            raise InvalidArgument(
                f"table {self.name!r} belongs to another cluster object: open it with this one's table()"
            )
        if self._native is not native:
            handle = native.table(self.name)
            if handle.dim != self.dim or not handle.continues(*self._binding()):
                raise UnknownTable(
                    f"table {self.name!r} was dropped or replaced by another: reopen it with cluster.table()"
                )
            self._handle, self._native = handle.with_encoding(self.encoding), native
            self.dtype = handle.dtype
        return self._handle

    def _before_write(self) -> None:
        # A run counts its own loads and writes, on all ranks.
        self.cluster._catalog.changes[self.name] += _fence.of(self.cluster) is None
        residents.release(self.cluster, self.name, "a write to a table")

    def _fenced(self, native: "_evershard.Connection") -> "_evershard.TableHandle":
        handle = self._in(self.cluster, native)
        fence = _fence.of(self.cluster, self.name)
        return handle if fence is None else fence.table(handle)

    def _encoded(self, native: "_evershard.Connection", encoding: Optional[str]) -> "_evershard.TableHandle":
        handle = self._in(self.cluster, native)
        return handle if encoding is None else handle.with_encoding(encoding)

    def _checked(self, ids: Any, values: Any) -> Tuple[np.ndarray, np.ndarray]:
        """Flat ids and values that fit each other and the table. Every write of values begins here."""
        self.cluster._catalog.written.add(self.name)
        id_array, id_shape = as_ids(ids)
        rows, shape = as_rows(values)
        if id_array.size == 0 and rows.size == 0:
            return id_array, rows
        if not shape or shape[-1] != self.dim:
            raise WrongDim(f"table {self.name!r} has dim {self.dim}, but the values have shape {list(shape)}")
        if shape[:-1] != id_shape:
            raise LengthMismatch(
                f"table {self.name!r}: ids of shape {list(id_shape)} need values of shape "
                f"{[*id_shape, self.dim]}, not {list(shape)}"
            )
        native = self.cluster._unsettled()
        _id_types.of(self.cluster).note_write(native, self._in(self.cluster, native), ids, id_array)
        return id_array, rows

    def _checked_queries(self, queries: Any) -> Tuple[np.ndarray, Tuple[int, ...]]:
        """As a matrix, and their shape without its last dimension."""
        vectors, shape = as_rows(queries)
        if not shape or shape[-1] != self.dim:
            raise WrongDim(f"table {self.name!r} has dim {self.dim}, but the queries have shape {list(shape)}")
        return vectors.reshape(-1, self.dim), shape[:-1]

    def _find_items(self, options: "dict[str, Any]") -> _items.Items:
        """A run's next stage may change them, so each search asks. `options` are those of :meth:`pull`."""
        if (items := _items.of_module(self)) is not None:
            return items
        try:
            items = self._described_items(options)
        except UnknownTable:
            self._runs = None
        # The other levels need no leader, once this handle has looked.
        if items is None and (self._runs is None or options["consistency"] in ("leader", "linearizable")):
            native, runs = self.cluster._connection(), _items.possible_runs(self.name)
            handles = zip(runs, native.tables([_notes.table_name(run) for run in runs]))
            self._runs = {run: Table(self.cluster, handle, native) for run, handle in handles if handle is not None}
            items = self._described_items(options)
        return items or _items.Items()

    def _described_items(self, options: "dict[str, Any]") -> Optional[_items.Items]:
        def workers_of(run: str) -> list:
            return [one for job in self.cluster._connection().jobs(run) if job["name"] == run for one in job["workers"]]

        for run, state in (self._runs or {}).items():
            pull: Any = functools.partial(state.pull, **options)
            if (items := _items.of_run(self.name, pull, functools.partial(workers_of, run))) is not None:
                return items
        return None

    def _pieces(self, items: _items.Items, written_only: bool, options: "dict[str, Any]") -> Iterator[_search.Piece]:
        """The items and the padding, with ``uint64`` ids."""
        if items.size is None or written_only:
            for ids, rows in self.scan(**options):
                inside = slice(None) if items.size is None else ids.view(np.uint64) < items.size
                yield ids.view(np.uint64)[inside], rows[inside]
            return
        step = max(_PIECE_VALUES // self.dim, 1)
        for start in range(0, items.size, step):
            ids = np.arange(start, min(start + step, items.size), dtype=np.uint64)
            yield ids, np.asarray(self.pull(ids, **options))

    def _has_signed_ids(self) -> bool:
        """Another client may have recorded the type since this handle was opened."""
        native = self.cluster._unsettled()
        handle = self._in(self.cluster, native)
        if IdType.UNSIGNED in (self._id_type, handle.id_type):
            return False
        self._id_type = native.id_type(handle)
        return self._id_type == IdType.SIGNED

    def _check_out(self, out: np.ndarray, shape: Tuple[int, ...]) -> None:
        if not isinstance(out, np.ndarray) or out.dtype != np.float32:
            raise TypeError("out must be a numpy array of float32")
        if out.shape != shape:
            raise LengthMismatch(f"out has shape {list(out.shape)}, not {list(shape)}")
        if not out.flags.c_contiguous or not out.flags.writeable:
            raise InvalidArgument("out must be C-contiguous and writeable")


def _usage_of(counts: np.ndarray, has_frequency: bool, has_step: bool) -> RowUsage:
    updates, frequency, last_step = counts.reshape(-1, 3).T
    return RowUsage(updates, frequency if has_frequency else None, last_step if has_step else None)


def _exclusions(exclude: Any, queries: int, items: _items.Items) -> list:
    """As `_id_lists`, with the padding."""
    lists = [] if exclude is None else _id_lists(exclude, queries)
    if items.padding is None:
        return lists
    return [np.concatenate([ids, items.excluded]) for ids in lists] or [items.excluded]


def _id_lists(exclude: Any, queries: int) -> list:
    """One array of ids for all queries, or one for each."""
    if isinstance(exclude, dict):
        raise TypeError("exclude takes ids, or a sequence with the ids of each query, not a dict")
    first = next(iter(exclude), 0)
    if not (isinstance(first, (set, frozenset)) or np.ndim(first)):
        exclude = [exclude]
    elif len(exclude) != queries:
        raise LengthMismatch(f"exclude has {len(exclude)} lists of ids for {queries} queries")
    return [as_ids(list(ids) if isinstance(ids, (set, frozenset)) else ids)[0] for ids in exclude]


def _checked_bound(consistency: str, max_staleness_ms: Optional[int]) -> int:
    """What the servers are asked for: 0 when nothing is."""
    if consistency != "bounded":
        if max_staleness_ms is not None:
            raise InvalidArgument('max_staleness_ms= needs consistency="bounded"')
        return 0
    if max_staleness_ms is None or not 0 < max_staleness_ms < 2**32:
        raise InvalidArgument(f'consistency="bounded" needs max_staleness_ms= above 0, not {max_staleness_ms}')
    return int(max_staleness_ms)


def _unpickle(cluster: "Owner", name: str, dim: int, number: int, encoding: str) -> Table:
    table = Table.__new__(Table)
    table.cluster, table.name, table.dim, table.number = cluster, name, dim, number
    table.encoding = encoding
    table._handle = table._native = None
    # Older pickles do not say whether the handle has written. Newer ones replace this.
    table._pickled_binding = (number, True)
    return table
