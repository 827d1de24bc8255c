"""A connection to a cluster: tables and tensors by name, and operations over several tables at once.

Safe to use from several threads. A :class:`Cluster` may be pickled: the copy connects to the same endpoints, with a
session of its own, on its first use. After ``os.fork()`` the child likewise connects anew on its first use (threads,
sockets and sessions are not shared with the parent); a push that was in flight at the fork belongs to the parent.

Every call waits with the GIL released, and Ctrl-C interrupts it.

Not here: the wire, retries, exactly-once numbering: the Rust client does all that.
"""

from __future__ import annotations

import contextlib
import multiprocessing.context
import logging
import os
import sys
import tempfile
import threading
from typing import Any, Dict, List, Mapping, Optional, Sequence, SupportsFloat, Tuple, Union

import numpy as np

from evershard import _evershard, _id_types, _releases, _seat, ctl
from evershard._async_pushes import AsyncPushes
from evershard._sandbox import sandbox
from evershard._temporary import is_temporary
from evershard.arrays import CountedIds, as_ids
from evershard._step import residents, restores
from evershard._step.queue import Backlog
from evershard.catalog import Catalog, Definition, Retunable, rule_in, with_own_seed
from evershard.definitions import Admission, CheckpointEvery, Eviction, Initializer, Optimizer
from evershard.errors import AlreadyClosed, Conflict, InvalidArgument
from evershard.job import Job
from evershard.schedules import Cosine, StepDecay, WarmUp
from evershard.table import Table
from evershard.tensor import Tensor, dtype_name, table_dtype_name

__all__ = ["Cluster", "connect"]


def connect(
    urls: Union[str, Sequence[str]],
    *,
    timeout: float = 30.0,
    connect_timeout: float = 10.0,
    tls_ca: Union[str, os.PathLike, None] = None,
    token: Optional[str] = None,
    token_file: Union[str, os.PathLike, None] = None,
    namespace: Optional[str] = None,
) -> "Cluster":
    """Connects to a cluster.

    Args:
        urls: addresses of one or more nodes, as a list or comma-separated: ``"http://10.0.0.1:7400,http://..."``.
            The client learns the other nodes from them.
        timeout: seconds an operation may take, retries and failovers included, before it raises
            :class:`~evershard.errors.DeadlineExceeded`, or :class:`~evershard.errors.PartialPush` for a push that was sent.
            For a large pull or push, they count from its last progress.
        connect_timeout: seconds to find a first node that answers.
        tls_ca: the cluster's CA certificate, for ``https://`` addresses; by default ``$EVERSHARD_TLS_CA``.
        token: a bearer token; by default ``$EVERSHARD_TOKEN``. It is passed to child processes, but left out of
            other pickles.
        token_file: a file that holds the token, reread when it changes; by default ``$EVERSHARD_TOKEN_FILE``.
        namespace: holds this client's tables, jobs and checkpoints; by default ``$EVERSHARD_NAMESPACE``, or ``"default"``.

    Raises:
        AccessDenied: a certificate or the token was rejected.
        Unavailable: nothing answered; the message names the addresses tried.
        InvalidArgument: an address or the namespace is malformed.

    Example::

        with es.connect("http://127.0.0.1:7400") as cluster:
            items = cluster.create_table("items", dim=16, optimizer=es.Adagrad(lr=0.05))
    """
    credentials = {"tls_ca": tls_ca, "token": token, "token_file": token_file}
    given = {name: value for name, value in credentials.items() if value is not None}
    cluster = Cluster(urls, timeout=timeout, connect_timeout=connect_timeout, namespace=namespace, **given)
    cluster._connection()
    return cluster


def _log_incomplete(done: Dict[str, Any]) -> Dict[str, Any]:
    """Not a Python warning, which a program may have made an error: the dead job need not be its own."""
    for job in done.get("incomplete", ()):
        logging.getLogger("evershard").warning(
            "job %r is incomplete in checkpoint %s, which has its tables but not its local state", job, done["name"]
        )
    return done


class Cluster:
    """A connection to a cluster, from :func:`evershard.connect`. As a context manager, it closes on exit."""

    def __init__(self, urls: Union[str, Sequence[str]], **options: Any):
        urls, options = sandbox.connection(urls, options)
        parts = urls.split(",") if isinstance(urls, str) else list(urls)
        self._endpoints: Tuple[str, ...] = tuple(part.strip() for part in parts if part.strip())
        # The files are reread later, when the working directory may have changed.
        files = {name: os.path.abspath(options[name]) for name in ("tls_ca", "token_file") if options.get(name)}
        self._options: Dict[str, Any] = {**options, **files}
        if options.get("namespace") is None:
            self._options["namespace"] = os.environ.get("EVERSHARD_NAMESPACE") or "default"
        self._closed = False
        self._catalog = Catalog()
        self._deferred = Backlog()
        self._native: Optional[_evershard.Connection] = None
        self._async_pushes: Optional[AsyncPushes] = None
        self._pid = os.getpid()
        # A signal handler that comes while it connects may use the cluster itself.
        self._lock = threading.RLock()

    # --- tables ---------------------------------------------------------------------------------------------------

    def create_table(
        self,
        name: str,
        dim: int,
        optimizer: Optional[Optimizer] = None,
        initializer: Optional[Initializer] = None,
        non_finite: str = "reject",
        admission: Optional[Admission] = None,
        eviction: Optional[Eviction] = None,
        dtype: Any = "f32",
        id_dtype: Any = None,
    ) -> Table:
        """Creates a sparse table with a row for any 64-bit id, or opens it if it exists with this definition.

        Args:
            name: unique among tables and tensors.
            dim: values per row.
            optimizer: the update rule for :meth:`Table.push`. Without one, the table takes only ``assign`` and ``add``.
            initializer: the values of rows that were never written; zeros by default. Without a ``seed``, a random
                one gets a seed from `name`, so that two tables start with different rows.
            non_finite: the policy for NaN and infinity in a push. ``"reject"`` raises ``NonFiniteGradient``,
                ``"skip_row"`` leaves those rows out, and ``"clip"`` replaces them with 0 and the largest finite values.
                ``evershardctl table show`` says who pushed them.
            admission, eviction: rules for creating and deleting rows. By default every pushed id gets a row for good.
            dtype: how weights are stored: ``"f32"``, ``"bf16"``, ``"f16"``, or such a dtype of NumPy or PyTorch.
                Pulls always return ``float32``.
            id_dtype: ``"int64"`` or ``"uint64"``, the type in which scans, searches and exports return its ids. By
                default the writes decide. It also applies to an existing table, but ``"uint64"`` is final.

        Raises:
            Conflict: the name exists with another definition, also after ``set_optimizer`` or ``set_rules``.
        """
        options = (non_finite, admission, eviction, dtype, _id_types.declared(name, id_dtype))
        return with_own_seed(self, name, initializer, lambda seeded: self._create_table(name, dim, optimizer, seeded, *options))

    def _create_table(
        self, name: str, dim: int, optimizer: Any, initializer: Any, non_finite: str, admission: Any, eviction: Any, dtype: Any,
        id_type: int,
    ) -> Table:
        native = self._connection()
        may_retune = isinstance(optimizer, Retunable)
        definition = Definition(rule_in(optimizer), initializer, (dim, non_finite, admission, eviction, table_dtype_name(dtype)))
        try:
            table = Table(self, native.create_table(*native_definition(name, definition, id_type)), native)
        except Conflict as conflict:
            if not self._catalog.accept_scheduled(self, conflict, name, definition):
                if not (may_retune and self._catalog.accept_options(conflict, [name])):
                    raise
            table = self._catalog.table(self, name)
        self._catalog.add(name, definition)
        return table

    def table(self, name: str) -> Table:
        """The existing table of that name.

        Raises:
            UnknownTable: there is none.
        """
        native = self._connection()
        return Table(self, native.table(name), native)

    def create_tensor(
        self,
        name: str,
        shape: Union[int, Sequence[int]],
        dtype: Any = np.float32,
        optimizer: Optional[Optimizer] = None,
        initializer: Optional[Initializer] = None,
    ) -> Tensor:
        """Creates a dense tensor, or opens it if it exists with this definition.

        Args:
            name: unique among tables and tensors.
            shape: at most 8 sizes, each at least 1; ``()`` for a scalar.
            dtype: the clients' type: ``float32``, ``float16`` or ``bfloat16``, as a name or a dtype of NumPy or
                PyTorch. The servers keep ``float32``.
            optimizer: the update rule for :meth:`Tensor.push`. It cannot be row-wise or have ``clip_norm``. Without
                one, the tensor takes only ``assign`` and ``add``.
            initializer: its initial values; zeros by default. It is seeded as for :meth:`create_table`.

        Raises:
            Conflict: the name exists with another definition.
        """
        return with_own_seed(self, name, initializer, lambda seeded: self._create_tensors([(name, shape, dtype, optimizer, seeded)])[0])

    def _create_tensors(self, tensors: Sequence[tuple]) -> List[Tensor]:
        """Several at the same time: the arguments of `create_tensor` each."""
        native = self._connection()
        definitions, known, may_retune = [], {}, False
        for name, shape, dtype, optimizer, initializer in tensors:
            may_retune, optimizer = isinstance(optimizer, Retunable), rule_in(optimizer)
            sizes = [int(size) for size in (np.atleast_1d(shape) if np.ndim(shape) == 0 else shape)]
            if any(size < 1 for size in sizes):
                raise InvalidArgument(f"tensor {name!r}: each size in its shape must be at least 1, not {sizes}")
            definitions.append((name, sizes, dtype_name(dtype), _definition(optimizer), _definition(initializer)))
            known[name] = Definition(optimizer, initializer, (sizes, dtype_name(dtype)))
        try:
            handles = native.create_tensors(definitions)
        except Conflict as conflict:
            if not all(self._catalog.accept_scheduled(self, conflict, *entry) for entry in known.items()):
                if not (may_retune and self._catalog.accept_options(conflict, list(known))):
                    raise
            handles = [native.tensor(name) for name in known]
        for entry in known.items():
            self._catalog.add(*entry)
        return [Tensor(self, handle, native) for handle in handles]

    def tensor(self, name: str) -> Tensor:
        """The existing tensor of that name.

        Raises:
            UnknownTable: there is none.
            InvalidArgument: it is a sparse table.
        """
        native = self._connection()
        return Tensor(self, native.tensor(name), native)

    def tables(self) -> List[str]:
        """Names of all tables and tensors."""
        return sorted(table["name"] for table in self.routing()["tables"])

    def _set_optimizer(self, table: Union[Table, Tensor], optimizer: Optimizer) -> None:
        with residents.redefining(self, table.name):
            self._connection()
            self._write_optimizers([(table, optimizer)])
        self._deferred.forget_rates([table.name])
        self._catalog.set_optimizer(table.name, optimizer)

    def _write_optimizers(self, rules: Sequence[Tuple[Any, Optimizer]], skips_dropped: bool = False) -> None:
        """Changes the tables' definitions, all at the same time. It waits for no step."""
        native, definitions = self._unsettled(), []
        for table, optimizer in rules:
            if optimizer is None:
                raise TypeError(f"cannot remove the optimizer of {table.name!r}: pass one of the same kind, not None")
            definitions.append((table._in(self, native), _definition(optimizer)))
        native.set_optimizers(definitions, skips_dropped)

    def _set_rules(self, table: Table, admission: Optional[Admission], eviction: Optional[Eviction]) -> None:
        with residents.redefining(self, table.name):
            native = self._connection()
            native.set_rules(table._in(self, native), _definition(admission), _definition(eviction))
        self._catalog.set_rules(table, admission, eviction)

    def drop_table(self, name: str) -> None:
        """Removes a table and all its rows, or a tensor, for good.

        Raises:
            UnknownTable: there is none of that name.
        """
        residents.release(self, name, "drop_table()")
        self._connection().drop_table(name)
        self._deferred.forget_rates([name])
        self._catalog.forget(name)
        _id_types.of(self).of_modules.discard(name)

    # --- several tables at once -------------------------------------------------------------------------------------

    def pull_many(self, requests: Sequence[Union[Tuple[Table, Any], Tensor, Tuple[Tensor, Any]]]) -> List[np.ndarray]:
        """Reads rows of several tables, and several tensors; all requests travel at the same time.

        Args:
            requests: pairs ``(table, ids)``, ids as for :meth:`Table.pull`; tensors; pairs ``(tensor, (start, stop))``, rows as
                for :meth:`Tensor.pull_rows`, or ``(tensor, None)`` for all of it.

        Returns:
            For each table ``float32[*ids.shape, dim]``, for each tensor what its ``pull`` gives.
        """
        native, flat, shapes = self._settled(), [], []
        for request in requests:
            table, ids = (request, None) if isinstance(request, Tensor) else request
            if isinstance(table, Tensor):
                span = table._span(*(ids or (0, None)))
                flat.append((table._in(self, native), span, None))
                rows = (max(span[1] - span[0], 0), *table.shape[1:])
                shapes.append((table.shape if ids is None else rows, table.numpy_dtype))
            else:
                array, shape = as_ids(ids)
                flat.append((table._in(self, native), array))
                shapes.append((shape + (table.dim,), np.float32))
        pulled = residents.pull_many(self, flat)
        for (handle, array, *_), rows in zip(flat, pulled) if self._catalog.trailing_rows else ():
            if (trailing := self._catalog.trailing_rows.get(handle.name)) is not None:
                trailing.overwrite(array, rows)
        return [rows.reshape(shape).astype(dtype, copy=False) for rows, (shape, dtype) in zip(pulled, shapes)]

    def push_many(self, items: Sequence[tuple], *, lr: Optional[float] = None) -> None:
        """Pushes gradients to several tables and tensors, together; returns when a quorum has all of them.

        What goes to one shard travels in messages of at most 256 KiB that tables share, each applied whole or not at
        all, exactly once.

        Args:
            items: tuples ``(table, ids, grads)`` or ``(table, ids, grads, lr)``, as for :meth:`Table.push`;
                ``(tensor, grad)``, or ``(tensor, (start, stop), grad)`` for some rows, with ``None`` for all of them, or
                ``(tensor, rows, grad, lr)``, as for :meth:`Tensor.push`, each tensor once.
            lr: learning rate in place of the tables' own, where the tuple has none.
        """
        native = self._before_push(items)
        groups = self._groups(native, items, lr)
        if len(groups) == 1:
            native.push_many(*groups[0])
        elif groups:
            native.push_begin(groups).wait()

    def push_many_async(self, items: Sequence[tuple], *, lr: Optional[float] = None) -> "_evershard.PendingPush":
        """As :meth:`push_many`, but returns at once with a handle; its ``wait()`` returns or raises.

        Pushes apply in the order sent. If you drop a handle without ``wait()``, a later asynchronous push or
        :meth:`close` raises its error. Otherwise the exit waits for it, and an error makes the exit status 1.
        """
        native = self._before_push(items)
        return self._push_async(native, self._groups(native, items, lr))

    # --- jobs -------------------------------------------------------------------------------------------------------

    def job(
        self,
        name: str,
        workers: int,
        staleness: Optional[int] = 0,
        *,
        on_dead_worker: Optional[str] = None,
        lease: float = 10.0,
        aggregate: Optional[str] = None,
        sums: str = "f32",
        checkpoints: Optional[CheckpointEvery] = None,
    ) -> Job:
        """Returns the job called `name`. The cluster creates it when its first worker joins.

        Args:
            workers: the number of ranks. Another number resizes an existing job whose workers have stopped.
            staleness: how many steps the fastest worker may lead the slowest, or None for any number. With 0 (BSP),
                the gradients of a step are summed in the order of the ranks, and applied once when it ends.
            on_dead_worker: whether the others ``"continue"``, ``"wait"`` for a replacement, or ``"abort"`` the job.
                By default an existing job keeps its policy. A new one waits under BSP, and continues otherwise.
            lease: the seconds of silence after which a worker is dead. A background thread renews it.
            aggregate: under BSP, ``"sum"`` (the default) applies the sum of the gradients, ``"mean"`` divides it by the
                number of workers, including those with an empty batch, and ``"apart"`` applies each push on arrival.
            sums: ``"bf16"`` rounds each step's summed gradients to bfloat16 before they are logged and applied, which
                nearly halves the servers' log and replication traffic.
            checkpoints: a :class:`CheckpointEvery` for the namespace, which the first worker sets. None keeps the job's
                schedule, and ``CheckpointEvery("")`` ends it.

        Raises:
            Conflict: on joining, if the job exists with another definition, or needs resizing while workers are live.
        """
        return Job(self, name, workers, staleness, on_dead_worker, lease, aggregate, checkpoints, sums)

    def jobs(self) -> List[Dict[str, Any]]:
        """The :meth:`Job.describe` of every job."""
        return self._connection(is_status=True).jobs()

    def remove_job(self, name: str) -> None:
        """Deletes a job with its clocks, cursors and local state, and fences its workers. Other tables stay.

        Raises:
            UnknownJob: there is none of that name.
        """
        self._connection().remove_job(name)

    # --- checkpoints ------------------------------------------------------------------------------------------------

    def checkpoint(
        self, url: str, name: str, *, metadata: Optional[Mapping[str, str]] = None, base: bool = False
    ) -> Dict[str, Any]:
        """Writes a checkpoint of the namespace, taken between two steps of every job. Training continues meanwhile.

        The checkpoint waits for each worker's next tick, unless the job sums its steps (``staleness=0``). In other
        jobs, a ``Run`` can call this between two steps, once its first loop has begun. Any other worker would wait
        for itself, and fail after a minute: call it from another thread or program, or use ``checkpoints=``.

        A name can be reused if this cluster made that checkpoint before a restore, at the clock where the job is now. So
        a job that is restored to ``step-3`` can save ``step-6`` again. The earlier one stays as
        ``step-6.superseded-<creation time in ms>`` until you delete or prune it.

        Args:
            url: a directory or bucket, as every server sees it: ``"file:///ckpt"``, ``"s3://bucket/model"``.
            name: 1 to 63 characters from ``a-z 0-9 . _ -``.
            metadata: a dict of strings, which ``evershardctl checkpoint show`` prints.
            base: writes all rows instead of the changes.

        Returns:
            ``{"name", "bytes_total", "bytes_added", "hold_ms", "wait_ms"}``. Workers paused for ``hold_ms``.
            If it lacks the local state of dead jobs, ``"incomplete"`` lists them, and a warning is logged.

        Raises:
            Conflict: the name exists and cannot be reused. A restarted ``Run`` may repeat the call that made it.
            Unavailable: workers, shards or the target did not answer. There is no checkpoint then.
        """
        residents.commit(self, None, "checkpoint()")
        metadata = {**self._catalog.checkpoint_mark(), **dict(metadata or {})}
        native = self._connection()
        with contextlib.ExitStack() as stack:
            for pause in list(self._catalog.checkpoint_pauses):
                stack.enter_context(pause())
            return _log_incomplete(native.checkpoint(sandbox.target(str(url)), name, metadata, base))

    def restore(
        self,
        url: str,
        name: str,
        *,
        tables: Sequence[str] = (),
        shards: int = 0,
        replicas: int = 0,
        from_namespace: Optional[str] = None,
    ) -> Dict[str, Any]:
        """Replaces the namespace's contents, or some tables, with a checkpoint. Nothing changes until it is
        verified.

        A full restore fences all workers, which join again and continue from their cursors. After a restore of
        tables, reopen them with :meth:`table` to write to them.

        A restore of tables does not roll back data progress, local state, clocks or schedules. After a full restore into
        another cluster, each job's checkpoint schedule is paused until ``checkpoints=`` sets it again.

        An open handle follows only a table of the same name and shape, and only if it has not written
        (docs/guide/tables.md). ``set_optimizer`` counts as a write, and a pickled or forked handle behaves like its
        original until its first call. After a full restore, a client that pushes before it pulls can get
        ``UnknownTable`` or ``Unavailable`` once. If another cluster's checkpoint gives a handle's number to another
        table, the handle raises ``UnknownTable``.

        Args:
            url, name: as for :meth:`checkpoint`.
            tables: restores only these tables.
            shards, replicas: the numbers after the restore; 0 keeps the current one. Other values need the namespace
                ``"*"``, or a cluster that uses only the default namespace.
            from_namespace: the checkpoint's namespace if it is another one, or ``"*"``. This forks it.

        Returns:
            ``{"name", "shards", "rows", "bytes", "tables": [{"name", "rows", "digest"}], "jobs"}``, and ``"incomplete"``
            as for :meth:`checkpoint`. ``"deleted_runs"`` names the discarded runs that a restore of all shards has
            deleted, because the checkpoint lacks their tables.

        Raises:
            Conflict: the namespace has a table or job that the checkpoint lacks, and that is not the package's own.
                Drop it first. Or a job that the namespace has is incomplete in the checkpoint.
        """
        self._connection().check_seat()
        names = list(tables)
        for table in names:
            residents.release(self, table, "restore()")
        with restores.announced(changes_jobs=not names):
            done = self._connection().restore(sandbox.target(str(url)), name, names, shards, replicas, from_namespace)
        self._deferred.forget_rates(tables)
        for run in done.get("deleted_runs", ()):
            logging.getLogger("evershard").warning("restore() has deleted the discarded run %r, which %s lacks", run, name)
        return _log_incomplete(done)

    def rewind(
        self,
        name: str,
        *,
        before_step: Optional[int] = None,
        checkpoint: Optional[str] = None,
        dry_run: bool = False,
        url: Optional[str] = None,
    ) -> Dict[str, Any]:
        """Takes a ``Run`` back to its last complete checkpoint from before a step. No other run changes.

        It discards the run's later steps, and fences its workers, which continue from there when they start again.
        It runs ``evershardctl run rewind``, and needs the admin role in the namespace.

        Args:
            before_step: the checkpoint has a lower ``run.step``. It may be of an earlier stage, but not one
                that a restore has abandoned. Checkpoints of the whole cluster count if the token may read them.
            checkpoint: in place of `before_step`, a checkpoint's name. It may be abandoned, which undoes a rewind.
            dry_run: only returns what it would do.
            url: the target of the checkpoints, by default that of the run's schedule, or its recovery points.

        Returns:
            ``{"run", "checkpoint", "url", "namespace", "created_ms", "dry_run", "from", "to", "discarded_steps",
            "tables", "dropped_tables", "read_only", "fenced_workers"}``, where ``from`` and ``to`` are ``{"step", "epoch", "batch",
            "clock"}``. The tables in ``read_only`` stay as they are, because the run has only read them.
            ``namespace`` is ``"*"`` for a checkpoint of the whole cluster.

        Raises:
            EvershardError: there is no such run, no checkpoint is old enough, or another job may train the run's
                tables. Nothing has changed then.
        """
        self._connection().check_seat()
        with restores.announced(changes_jobs=not dry_run):
            done = ctl.rewind(self, name, before_step, checkpoint, dry_run, url)
        if not dry_run and done["tables"]:
            self._deferred.forget_rates(done["tables"])
        return done

    def fork(
        self,
        source: str,
        name: str,
        *,
        namespace: str | None = None,
        checkpoint: str | None = None,
        url: str | None = None,
        replace: bool = False,
        dry_run: bool = False,
    ) -> dict[str, Any]:
        """Copies a ``Run`` with its rows, optimizer state, layers and position, but without its checkpoint schedule.

        The same script continues the copy under the new name. The source may be training. It runs
        ``evershardctl run fork``, and needs the admin role in both namespaces.

        Args:
            namespace: that of the copy, by default this one.
            checkpoint: copies the run as it is in this checkpoint. By default the servers take a temporary one.
            url: the target of that checkpoint. By default that of the run's schedule. A temporary checkpoint goes
                to the servers' ``checkpoint_target`` if they have one, as a :func:`local` cluster does.
            replace: takes the place of a stopped run of this name, which :meth:`bring_back` undoes. If both descend
                from one run, the copy continues the replaced one's checkpoint schedule and history.
            dry_run: only returns what it would do.

        Returns:
            ``{"source", "run", "namespace", "checkpoint", "dry_run", "step", "tables", "set_aside_step"}``. The last is
            None if no run was set aside.

        Raises:
            EvershardError: there is no such run or checkpoint, or the name is taken. Nothing has changed then.
        """
        if not (isinstance(source, str) and isinstance(name, str)):
            raise TypeError(f"fork() takes the names of two runs, not {source!r} and {name!r}")
        self._connection().check_seat()
        if checkpoint is None:
            residents.commit(self, None, "fork()")
        values = {"to-namespace": namespace, "checkpoint": checkpoint}
        options = [f"--{flag}={value}" for flag, value in values.items() if value is not None]
        options += ["--dry-run" if dry_run else "--yes", *(["--replace"] if replace else [])]
        with contextlib.ExitStack() as stack:
            if url is None and checkpoint is None and is_temporary(self.routing()["cluster_id"]):
                url = f"file://{stack.enter_context(tempfile.TemporaryDirectory(prefix='evershard-'))}"
            options += [] if url is None else [f"--url={sandbox.target(str(url))}"]
            # The script of the source may call this, and the temporary checkpoint waits for its workers.
            for pause in list(self._catalog.checkpoint_pauses) if checkpoint is None else ():
                stack.enter_context(pause())
            return dict(ctl.run(self, "run", "fork", *options, "--", source, name))

    def bring_back(self, name: str) -> Dict[str, Any]:
        """Brings back the last run of this name that ``fresh=True`` or a fork has set aside, with all its state.

        If the run that has taken its name has trained, that one is set aside in turn, so a second call undoes the first.
        It runs ``evershardctl run bring-back``, and needs the admin role in the namespace.

        Returns:
            ``{"run", "step", "set_aside_step"}``. The last is None if no run was set aside.

        Raises:
            EvershardError: there is no such discarded run, or a run of this name is live. Nothing has changed then.
        """
        if not isinstance(name, str):
            raise TypeError(f"bring_back() takes the name of a run, not a {type(name).__name__}")
        self._connection().check_seat()
        with restores.announced(changes_jobs=True):
            return dict(ctl.run(self, "run", "bring-back", "--yes", "--", name))

    def checkpoints(self, url: str) -> List[Dict[str, Any]]:
        """The namespace's checkpoints at a target, the newest last. It runs ``evershardctl``, which needs access to
        it.

        Returns:
            For each ``{"name", "created_ms", "bytes_total", "bytes_added", "tables", "rows", "steps", "hold_ms"}``,
            with ``"incomplete"`` if it has dead jobs, and ``"problem"`` if it cannot be read. ``"steps"`` has the jobs'
            clocks, and ``"runs"`` the ``{"step", "epoch", "batch"}`` of each ``Run``. ``"abandoned"`` lists the jobs
            that a restore has since taken back to before it.
        """
        return ctl.checkpoints(self, str(url))

    def delete_checkpoint(self, url: str, name: str) -> None:
        """Deletes a checkpoint, and the files that no other one needs, from a target that this process can write.

        Raises:
            InvalidArgument: there is none of that name.
        """
        ctl.delete_checkpoints(self, str(url), [name])

    def release(
        self, url: str, name: str, *, run: str, checkpoint: str, metrics: Optional[Mapping[str, SupportsFloat]] = None
    ) -> _releases.Release:
        """Gives a run's checkpoint a lasting name. It copies no row, and no retention rule deletes it.

        Every call takes that name for a checkpoint's, also `delete_checkpoint`. A restarted script can repeat this call.
        Like `checkpoints`, it needs access to the target.

        Args:
            name: as for `checkpoint`. No checkpoint may have it.
            metrics: finite numbers by name, such as ``{"auc": 0.81}``.

        Returns:
            ``{"name", "run", "step", "checkpoint", "released_ms", "metrics", "channels"}``.

        Raises:
            InvalidArgument: the name is taken, or the checkpoint lacks the run or its layers.
        """
        return _releases.create(self, str(url), name, run, checkpoint, metrics or {})

    def releases(self, url: str) -> List[_releases.Release]:
        """The namespace's releases at a target, as `release` returns them. The latest is last."""
        return _releases.releases(self, str(url))

    def set_channel(self, url: str, name: str, release: Optional[str], *, expect: Optional[str] = None) -> None:
        """Points a channel to a release of its run. To roll back, point it to an earlier one.

        Args:
            release: None removes the channel.
            expect: the release to which it points now; None for a new channel.

        Raises:
            Conflict: it points neither to `expect` nor to `release`.
        """
        _releases.set_channel(self, str(url), name, release, expect)

    def channels(self, url: str) -> Dict[str, str]:
        """The release of each of the namespace's channels at a target."""
        return _releases.channels(str(url), self.namespace)

    def forget(self, table: str, ids: Any, *, urls: Sequence[str] = ()) -> _releases.Forgotten:
        """Removes the rows of these ids for good. It needs an admin token.

        For a run's table, that includes its forks, its discarded run and its serving copies, also while they train. No
        restore, rewind, export, ``est.load`` or ``load_state_dict()`` brings an old row back. New training data may
        create it again. If the call fails, repeat it.

        Args:
            urls: checkpoint targets that this cluster has never used, such as a copy of one.

        Returns:
            ``{"ids", "tables", "targets"}``. Pass each target to `erase`.
        """
        if isinstance(urls, str):
            raise TypeError(f"urls must be a list, not {urls!r}")
        residents.release(self, None, "forget()")
        done = _releases.forget(self, table, as_ids(ids)[0], map(str, urls))
        self._catalog.changes.update(done["tables"])
        return done

    def erase(self, url: str) -> _releases.Erasure:
        """Rewrites a target's checkpoints without the rows that `forget` has hidden. All stay restorable.

        It reads the affected tables of all checkpoints, and can be killed and repeated.

        Returns:
            ``{"rewritten", "bytes_deleted", "complete", "remaining"}``. The last lists each ``"place"`` that may still
            have the rows, and ``"until"`` when. Unless it is ``"complete"``, some of them are at this target.
        """
        return _releases.erase(self, str(url))

    # --- looking ----------------------------------------------------------------------------------------------------

    def routing(self) -> Dict[str, Any]:
        """The cluster as a node describes it now.

        Returns:
            ``{"cluster_id", "cluster_version", "version", "software_version", "meta_leader",
            "nodes": [{"id", "address", "state"}],
            "shards": [{"id", "group", "range_start", "range_end", "leader", "replicas": [{"replica", "node"}]}],
            "tables": [{"number", "name", "kind", "dim"}]}``, a dense tensor with its ``"shape"`` and ``"dtype"``; a leader of 0
            is not known.
        """
        return self._connection(is_status=True).routing()

    def stats(self, *, reset_gap: bool = False) -> Dict[str, int]:
        """Counters of this client since it connected.

        Returns:
            ``{"messages_acked", "rows_pushed", "rows_pulled", "retries", "longest_gap_us"}``: push messages
            acknowledged, distinct rows in them, rows pulled, times something was sent again, and the longest time an
            operation took from its call to its answer (since the last call with ``reset_gap``).
        """
        return self._unsettled().stats(reset_gap)

    @property
    def endpoints(self) -> Tuple[str, ...]:
        """The addresses given to :func:`connect`."""
        return self._endpoints

    @property
    def namespace(self) -> str:
        """The namespace of this client's tables, jobs and checkpoints."""
        return str(self._options["namespace"])

    # --- life -------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Waits for all pushes, and ends the session and the connections.

        Raises:
            EvershardError: an asynchronous push has failed, and no ``wait()`` has raised that.
        """
        try:
            if self._pid == os.getpid():
                self._deferred.settle(is_status=True)
                # A failing cluster may be the cause of an exception.
                if isinstance(sys.exc_info()[1], (type(None), SystemExit)):
                    self._deferred.write_rates()
                if self._async_pushes is not None:
                    self._async_pushes.settle()
        finally:
            self._deferred.forget_rates()
            self._closed = True
            native, self._native = self._native, None
            if native is not None and self._pid == os.getpid():
                native.close()

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, *error: Any) -> None:
        self.close()

    def __repr__(self) -> str:
        namespace = "" if self.namespace == "default" else f", namespace={self.namespace!r}"
        return f"evershard.Cluster({','.join(self._endpoints)!r}{namespace}{', closed' if self._closed else ''})"

    def __reduce__(self) -> Any:
        options = dict(self._options)
        if multiprocessing.context.get_spawning_popen() is None:
            # A model saved with `torch.save` must not contain the token.
            options.pop("token", None)
        return _unpickle, (self._endpoints, options)

    def __copy__(self) -> "Cluster":
        return self

    def __deepcopy__(self, memo: Any) -> "Cluster":
        return self

    def _another(self) -> "Cluster":
        """A separate connection with the same settings, made on its first use."""
        return Cluster(self._endpoints, **self._options)

    def _connection(self, is_status: bool = False) -> _evershard.Connection:
        """The native connection, once the deferred pushes have ended and the definitions have the scheduled rates."""
        native = self._settled(is_status)
        self._deferred.write_rates()
        return native

    def _settled(self, is_status: bool = False) -> _evershard.Connection:
        """The same for a call that depends on no learning rate."""
        native = self._unsettled()
        self._deferred.settle(is_status=is_status)
        return native

    def _unsettled(self) -> _evershard.Connection:
        """The native connection of this process, made on first use."""
        if self._closed:
            raise AlreadyClosed("this connection to the cluster was closed: open another with evershard.connect()")
        pid = os.getpid()
        if self._pid != pid:
            # A forked child: the parent's threads are gone, and its lock may have been held.
            self._lock, self._native, self._pid = threading.RLock(), None, pid
            self._deferred = Backlog()
            self._async_pushes = None
        native = self._native
        if native is None:
            with self._lock:
                native = self._native
                if native is None:
                    native = _evershard.Connection(list(self._endpoints), **self._options)
                    _seat.fence(native, self.namespace)
                    self._native = native
        return native

    def _before_push(self, items: Sequence[tuple]) -> _evershard.Connection:
        for table, *_ in items if residents.are_open() else ():
            residents.release(self, table.name, "a write to a table")
        return self._connection()

    def _push_async(self, native: _evershard.Connection, groups: list) -> _evershard.PendingPush:
        with self._lock:
            if self._async_pushes is None:
                self._async_pushes = AsyncPushes(native)
        return self._async_pushes.begin(groups)

    def _groups(self, native: _evershard.Connection, items: Sequence[tuple], lr: Optional[float], in_job: bool = False) -> list:
        """Pushes as the native module takes them: one for each learning rate, each table once in it."""
        groups: Dict[Optional[float], Dict[int, list]] = {}
        for item in items:
            if len(item) == 2:
                item = (item[0], None, item[1])
            table, ids, grads = item[:3]
            rate = item[3] if len(item) > 3 and item[3] is not None else lr
            if not in_job:
                self._catalog.check_push_outside_job(table, rate)
            self._catalog.written.add(table.name)
            handle = table._in(self, native)
            group = groups.setdefault(rate, {})
            if isinstance(table, Tensor):
                if handle.number in group:
                    raise InvalidArgument(f"tensor {table.name!r} occurs twice in one push: combine its gradients")
                group[handle.number] = [handle, [(*table._item(native, grads, *(ids or (0, None)))[1:], None)]]
                continue
            parts = group.setdefault(handle.number, [handle, []])
            if parts[0].encoding != handle.encoding:
                encodings = f"{parts[0].encoding} and {handle.encoding}"
                raise InvalidArgument(
                    f"table {table.name!r} occurs twice in one push, as {encodings}: use one encoding"
                )
            parts[1].append((*table._checked(ids, grads), ids.times if isinstance(ids, CountedIds) else None))
        return [([_joined(handle, parts) for handle, parts in group.values()], rate) for rate, group in groups.items()]


def _joined(handle: _evershard.TableHandle, parts: list) -> tuple:
    if any(own is not None for _, _, own in parts):
        times = [np.ones(len(ids), np.uint32) if own is None else own for ids, _, own in parts]
        handle = handle.with_counts(np.concatenate(times))
    if len(parts) == 1:
        return (handle, *parts[0][:2])
    ids, rows, _ = zip(*parts)
    return handle, np.concatenate(ids), np.concatenate(rows)


def native_definition(name: str, definition: Definition, id_type: int) -> tuple:
    """The arguments with which the native module creates a sparse table."""
    dim, non_finite, admission, eviction, dtype = definition.layout
    kinds = (_definition(definition.optimizer), _definition(definition.initializer))
    return name, dim, kinds, (_definition(admission), _definition(eviction)), non_finite, dtype, id_type


def _definition(value: Any) -> Optional[Tuple[str, Dict[str, float]]]:
    """An optimizer, an initialiser or a rule as its kind and its numbers, those of its schedule among them."""
    if value is None:
        return None
    if isinstance(value, type) or not hasattr(value, "__dataclass_fields__"):
        raise TypeError(f"expected a value such as es.Adagrad(lr=0.05) or es.Normal(std=0.01), not {value!r}")
    numbers = {name: getattr(value, name) for name in value.__dataclass_fields__}
    schedule = numbers.pop("schedule", None)
    if schedule is not None:
        if not isinstance(schedule, (WarmUp, StepDecay, Cosine)):
            raise TypeError(f"expected a schedule such as es.WarmUp(steps=1000), not {schedule!r}")
        numbers.update(schedule.numbers())
    return type(value).__name__, numbers


def _unpickle(endpoints: Tuple[str, ...], options: Dict[str, Any]) -> Cluster:
    return Cluster(endpoints, **{"namespace": "default", **options})
