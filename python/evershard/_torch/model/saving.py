"""Makes the tables follow a framework's checkpoints, through server-side checkpoints that its files name."""

from __future__ import annotations

import math
import os
import secrets
import warnings
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import torch
import torch.distributed as dist
from torch import nn

from evershard import ctl
from evershard._torch.grad import ShardedRanks, TableOptimizer, is_spawning
from evershard._torch.layers import assign, members_of, restarts
from evershard._torch.model.pruning import Pruner
from evershard._torch.ranks import load_once, world_size
from evershard._torch.tables import copy_table, former_name, rules, upload
from evershard.errors import Conflict, EvershardError, InvalidArgument, StateWarning
from evershard.tensor import Tensor


def include_tables(
    model: nn.Module, url: str | os.PathLike, *, prune_with: str | os.PathLike | None = None
) -> TableCheckpoints:
    """Makes ``state_dict()`` and ``load_state_dict()`` of the model and its `Optimizer` cover the tables.

    Loading then rolls the tables back for all their users. Call this in every run, before saving or loading.

    A large table's rows and optimizer state return together, so the next step raises if only the optimizer was loaded.
    If only rank 0 loads, it waits 5 s for the others; after a sharded optimizer has stepped, the rows then pass through
    ``TMPDIR``.

    A model can load another model's state, as in population-based training, and the two `url`s may differ in their
    path. For the same name in another namespace, the servers restore the tables, which needs the ``read`` role there.
    For another name, this process exports them to ``TMPDIR`` and imports them, which is not atomic. That raises if the
    tables differ in their kind of optimizer, or have untrained rows from the meta device with other initial values.

    Pruning reads each new file of `prune_with` once, in full, and needs write access to the target. Moving a file out
    or compressing it counts as deleting it. Checkpoints that no file ever named are kept; accelerate, the transformers
    ``Trainer`` and ``torch.distributed.checkpoint`` make one or two of those at each start.

    Take care in these cases:

    - If rank 0 loads alone, call ``torch.distributed.barrier()`` afterwards, or the other ranks read the old rows.
    - After ``torch.distributed.checkpoint.load()``, pass the state to ``load_state_dict()``, because its rows are a
      copy.
    - The tables outlive a run that dies before its first checkpoint. To start afresh, convert with
      ``if_exists="resume" if checkpoint else "replace"``.
    - A job's worker cannot save or load this way, because the job's clock would not roll back with the rows.

    Without this call, a state has the rows but not their optimizer state. Only the model that saved it rolls them back,
    so that another one cannot undo training. There the load raises if the rows differ. With ``strict=False`` it loads
    only the layers and lists the tables in ``missing_keys``, and a step raises.

    A plain model loads a state that has the rows. Without ``evershard.torch``, it needs ``strict=False``, unless a
    run has exported the file. ``save_pretrained()`` also writes the rows of most large tables; see `convert`. If a file
    lacks rows, those that ``from_pretrained()`` draws in their place never replace a table.

    Args:
        model: has weights on one cluster.
        url: a directory or bucket for server-side checkpoints, as every server sees it.
        prune_with: the directory of the framework's checkpoints. When the last file in it that refers to a
            server-side checkpoint is gone, a later save deletes that checkpoint.

    Raises:
        ValueError: the tables are on several clusters, or `prune_with` is given without a dedicated `url`.
    """
    members = members_of(model)
    clusters = {table.cluster for member in members for table, _ in member.cluster_weights()}
    if len(clusters) > 1:
        raise ValueError("the model's tables belong to several clusters: call include_tables() for each part")
    url = str(url) if "://" in str(url) else Path(url).absolute().as_uri()
    directory, target = None if prune_with is None else Path(prune_with).resolve(), ctl.directory_of(url)
    if directory is not None and target is not None and directory.is_relative_to(target.resolve()):
        raise ValueError("prune_with= needs url to be a directory of its own, which may be inside prune_with")
    checkpoints = TableCheckpoints(clusters.pop(), members, url, directory)
    for member in members:
        member.table_checkpoints = checkpoints
    return checkpoints


class TableCheckpoints:
    """The server-side checkpoints of one model. Made by `include_tables`."""

    def __init__(self, cluster: Any, members: list[Any], url: str, directory: Path | None):
        self.url = url
        self._cluster, self._members, self._directory = cluster, members, directory
        self._pruner = None if directory is None else Pruner(cluster, url, directory)
        #: The last checkpoint made, who has been given its name, and the `_progress` at that time.
        self._name, self._made_at = "", (0, 0)
        self._users: set[int] = set()
        #: For each table: the checkpoints that it equals while the client's write count is `_writes`, each
        #: with the users that cannot rely on this. Other clients may write, so an entry serves a user only once.
        self._equals: dict[str, dict[str, set[int]]] = {}
        self._writes = 0
        #: Tables whose rows an optimizer state has brought back, although no model state asked for them.
        self._unasked: set[str] = set()
        #: The count and checksum of the rows that a model state has written to a large table since the last step.
        self._loaded: dict[str, tuple[int, int]] = {}

    def prune(self, unsaved: bool = False) -> list[str]:
        """Deletes the checkpoints whose files have left ``prune_with``, and returns their names.

        Args:
            unsaved: also delete those that no file there has ever referred to. States in memory or in other
                directories, and other runs that use the same target, then lose their tables.
        """
        if self._pruner is None or (world_size() and dist.get_rank()):
            return []
        deleted = self._pruner.prune(unsaved)
        self._name = "" if self._name in deleted else self._name
        return deleted

    def save(self, user: Any, optimizer: TableOptimizer | None) -> str:
        """The name of a checkpoint of the current tables. The parts of one framework checkpoint share it."""
        self.refuse_jobs()
        ranks = None if optimizer is None else optimizer.table_ranks()
        progress = (self._count(), 0 if ranks is None else ranks.stamp)
        if not self._name or id(user) in self._users or progress != self._made_at:
            # Ranks save without a collective, since some frameworks save on one rank and others on all.
            is_shared = ranks is not None and ranks.stamp != 0
            name = f"torch-{progress[1]:024x}"
            if ranks is None or not is_shared or ranks.is_first:
                if not is_shared or progress[1] == self._made_at[1]:
                    name = f"torch-{secrets.token_hex(12)}"
                self._prune_or_warn()
                # Another `include_tables` of these ranks may have made it.
                with suppress(Conflict) if is_shared else nullcontext():
                    self._cluster.checkpoint(self.url, name)
            self._name, self._made_at, self._users = name, progress, set()
        self._users.add(id(user))
        if user is optimizer:
            # accelerate loads an optimizer's state straight back.
            if progress[0] != self._writes:
                self._equals, self._writes = {}, progress[0]
            for table in self._tables():
                self._equals.setdefault(table.name, {})[self._name] = set(map(id, self._members))
        return self._name

    def reference(self, name: str, table: Any) -> dict[str, Any]:
        """What a state records of a table in the checkpoint `name`, so that another model can load it too."""
        place = {"checkpoint": name, "namespace": self._cluster.namespace, "path": urlsplit(self.url).path}
        return {**place, "table": table.name, "initializer": _initializer_of(table)}

    def restore(self, references: dict[str, dict[str, Any]], user: Any, optimizer: TableOptimizer | None) -> None:
        """Restores tables with their optimizer state. If the optimizer asks, small ones keep their weights.

        Args:
            references: by table name, all to one checkpoint. Those of version 0.2.0 have only its name.
        """
        self.refuse_jobs()
        names, place = set(references), next(iter(references.values()))
        name = place["checkpoint"]

        def is_stale(table: str) -> bool:
            served = self._equals.get(table, {}).get(name)
            return served is None or id(user) in served

        def run(is_alone: bool) -> None:
            # A restore replaces the tables, and only ranks that have not pushed follow it.
            ranks = optimizer.table_ranks() if is_alone and optimizer is not None else None
            in_place = isinstance(ranks, ShardedRanks) and bool(ranks.stamp)
            with self.writing(()):
                stale = set(filter(is_stale, names))
                kept = self._small_weights(stale) if user is optimizer else {}
                if stale:
                    self._replace(place, {table: references[table] for table in stale}, kept, in_place)
                self._equals.update({table: {name: set()} for table in stale})
                for table in names:
                    self._equals[table][name].add(id(user))
                self._equals = {table: entry for table, entry in self._equals.items() if table not in kept}
                if user is optimizer:
                    self._unasked |= stale - kept.keys() - self._with_loaded_rows(stale)
                else:
                    self._unasked -= names

        device = self._members[0].cluster_weights()[0][1].like.device
        # Before the first step, each rank that saves makes a checkpoint of its own.
        is_own = name == self._name and not self._made_at[1]
        load_once(run, optimizer, device, f"{user is optimizer} {min(names)}", name, is_own)
        self._reopen()

    @contextmanager
    def writing(self, tables: Sequence[Any]) -> Iterator[None]:
        """Surrounds a write that changes only these tables, so that the others need no second restore."""
        if self._count() != self._writes:
            self._equals = {}
        for table in tables:
            self._equals.pop(table.name, None)
        self._name = ""
        yield
        self._writes = self._count()

    def note_rows(self, table: Any, weight: torch.Tensor) -> None:
        """Follows the load of a large table's rows from a model state, such as that of an exported model."""
        self._loaded[table.name] = (len(weight), upload.checksum(table, len(weight), weight))
        self._unasked.discard(table.name)

    def check_step(self) -> None:
        """Called before a step."""
        self._loaded.clear()
        if self._unasked:
            raise RuntimeError(
                f"loading the optimizer state also restored the rows of {sorted(self._unasked)}, which are too large "
                "to keep apart from it: load the model state of the same checkpoint"
            )

    def refuse_jobs(self) -> None:
        """Raises if the model trains in a job."""
        if any(member.is_in_job() for member in self._members):
            raise ValueError(
                "include_tables() is not for the workers of a job, whose clocks must be saved with the rows: "
                "use cluster.checkpoint() or cluster.job(checkpoints=...), and cluster.restore()"
            )

    def _replace(self, place: dict, tables: dict[str, dict], kept: dict[str, Any], in_place: bool) -> None:
        # A state may choose another directory of the target, but never another server.
        parts = urlsplit(self.url)
        path = place.get("path", parts.path)
        try:
            self._read(self.url, place, tables, in_place)
        except InvalidArgument:
            if "path" not in place:
                self._read(self.url, place, self._wrapped_names(place["checkpoint"], tables), in_place)
            elif path != parts.path and path.startswith("/"):
                self._read(parts._replace(path=path).geturl(), place, tables, in_place)
            else:
                raise
        self._reopen()
        for member in self._members:
            is_loaded = member.start_check is not None and member.rows_begin_with == restarts.LOADED_ROWS
            if is_loaded and any(table.name in tables for table, _ in member.cluster_weights()):
                member.start_check.record([member])
        for table in (table for table in self._tables() if table.name in tables):
            # The checkpoint has the definition of its time, which a scheduler may have changed.
            if rules.rule_of(table) is not None:
                self._cluster._set_optimizer(table, rules.rule_of(table))
            if table.name in kept:
                assign(table, kept[table.name])

    def _read(self, url: str, place: dict, tables: dict[str, dict], in_place: bool) -> None:
        name, namespace = place["checkpoint"], place.get("namespace", self._cluster.namespace)
        sources = {table: reference.get("table", table) for table, reference in tables.items()}
        same = sorted(table for table, source in sources.items() if source == table and not in_place)
        if same:
            other = None if namespace == self._cluster.namespace else namespace
            self._cluster.restore(url, name, tables=same, from_namespace=other)
        weights = {table.name: (table, member) for member in self._members for table, _ in member.cluster_weights()}
        for key in sorted(tables.keys() - set(same)):
            (table, member), source = weights[key], sources[key]
            is_alike = source == key or tables[key].get("initializer") == _initializer_of(table)
            needed = 0 if is_alike or isinstance(table, Tensor) else member.num_embeddings or math.inf
            copy_table(url, name, namespace, source, table, needed)

    def _wrapped_names(self, name: str, tables: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        """Completes the references of version 0.2.0, in whose checkpoints the names include wrappers."""
        shown = ctl.run(self._cluster, "checkpoint", "show", f"--from={self.url}", "--", name)
        saved = [table["name"] for table in shown["tables"]]
        return {table: {"table": former_name(table, saved), **reference} for table, reference in tables.items()}

    def _with_loaded_rows(self, names: set[str]) -> set[str]:
        """The tables that have exactly the rows of `note_rows`."""
        noted = [(one, *self._loaded[one.name]) for one in self._tables() if one.name in names & self._loaded.keys()]
        return {table.name for table, rows, checksum in noted if upload.checksum(table, rows) == checksum}

    def _small_weights(self, names: set[str]) -> dict[str, Any]:
        weights = {}
        for member in self._members:
            for table in (table for table, _ in member.cluster_weights() if table.name in names):
                if isinstance(table, Tensor):
                    weights[table.name] = upload.read_tensor(table)
                elif member.saves_rows:
                    weights[table.name] = upload.read_rows(table, member.num_embeddings)
        return weights

    def _reopen(self) -> None:
        for member in self._members:
            member.reopen_tables()

    def _tables(self) -> list[Any]:
        return list({table.name: table for member in self._members for table, _ in member.cluster_weights()}.values())

    def _count(self) -> int:
        return int(self._cluster.stats()["messages_acked"])

    def _prune_or_warn(self) -> None:
        try:
            self.prune()
        except (EvershardError, OSError, ValueError) as error:
            warnings.warn(f"old checkpoints in {self.url} were not pruned: {error}", StateWarning, stacklevel=2)

    def __reduce__(self) -> Any:
        # A trainer may send the model to the processes that it spawns. Other copies must not roll tables back.
        if not is_spawning():
            return type(None), ()
        return TableCheckpoints, (self._cluster, [], self.url, self._directory), {"_members": self._members}


def _initializer_of(table: Any) -> int:
    return zlib.crc32(repr(table.cluster._catalog.get(table.name).initializer).encode())
