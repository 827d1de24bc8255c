"""Records on the cluster what ``load_state_dict()`` and writes to a weight have changed since a run's last commit.

A load overwrites rows at once, while layers are kept only at commits. So the journal first saves the rows, and a
restart puts them back. The next commit makes the journal obsolete. If the script ends instead, the journal keeps the
loaded layers, which then replace those of the last commit. Only the first rank writes.

Pending layers without saved rows are a run's *ending*. See weights/ending.py.

A write to a weight saves its rows in the same way, but needs no other layers. It may depend on the rows that it
overwrites, so a restart must undo it even after the script has ended. Only a new stage makes it permanent then.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Any

import numpy as np

from evershard import _forgotten
from evershard._local_state.snapshot import pack, unpack
from evershard._local_state.table import ATTACHED, Note, StateTable, Stored
from evershard._run.stored.lineage import Lineage
from evershard._torch.tables import upload
from evershard.cluster import Cluster
from evershard.errors import LocalStateLost


class Journal:
    """That of one clock. Each of its three entries lists attachments:

    * ``undo``: the list of the saved rows;
    * ``pending``: the layers that belong to the rows as they are, unless a load is in progress;
    * ``final``: the layers with which a script has ended.
    """

    def __init__(self, cluster: Cluster, name: str, clock: int):
        self._cluster, self._name, self.clock, self._table = cluster, name, clock, StateTable(cluster, name)
        note = self._table.read(Note.LOADS)
        note = note if note.get("clock") == clock else {}
        self._entries = {key: [Stored(*one) for one in note.get(key, ())] for key in ("undo", "pending", "final")}
        #: That of the ending.
        self.stage: str | None = note.get("stage")
        #: Whether the pending load has followed a trainer's pause, or the script has ended after its writes. Only a
        #: new stage makes them permanent.
        self.is_paused = bool(note.get("is_paused"))
        #: Whether rows were saved, and none of them for a load.
        self.has_only_writes = bool(note.get("has_only_writes"))
        #: By table: how many of its first rows a script has loaded before it has ended.
        self._loaded: dict[str, int] = note.get("loaded", {})
        #: By table: the ids of the saved rows, once they were needed.
        self._saved_ids: dict[str, np.ndarray] = {}

    @property
    def attached(self) -> list[Stored]:
        """What remains after `undo`."""
        return self._entries["final"] + (self._entries["pending"] if self.has_ending else [])

    def attached_until_adoption(self) -> list[Stored]:
        """All attachments, which a start of the previous stage would still need."""
        chunks = [Stored(*one) for chunks in self._saved_rows().values() for one in chunks]
        return [*chunks, *(one for entry in self._entries.values() for one in entry)]

    def lasts_into(self, stage: str | None) -> bool:
        """Whether a start keeps the pending layers. A new stage does not repeat the code that has led to them."""
        return (self.has_ending or self.is_paused) and self.stage != stage

    @property
    def has_ending(self) -> bool:
        return bool(self._entries["pending"] and not self._entries["undo"])

    @property
    def has_kept_writes(self) -> bool:
        return self.is_paused and self.has_only_writes

    @property
    def is_loading(self) -> bool:
        return bool(self._entries["undo"] and not self._entries["pending"] and not self.has_only_writes)

    def layers(self, with_pending: bool = False) -> dict[str, Any] | None:
        found = (with_pending and self._entries["pending"]) or self._entries["final"]
        return dict(self._read(found[0])) if found else None

    def loaded_rows(self, table: str) -> int:
        """How many of the table's first rows an earlier start has loaded at this clock, for good."""
        if not self._loaded:
            return 0
        lineage = Lineage(self._cluster, self._name)
        return max((count for name, count in self._loaded.items() if lineage.present_name(name) == table), default=0)

    def save_rows(self, table: Any, ids: np.ndarray, is_load: bool = True) -> None:
        """Precedes a write to these distinct ``uint64`` ids. It skips those that it has saved before."""
        saved = self._saved_rows()
        chunks = saved[table.name] = list(saved.get(table.name, ()))
        if (known := self._saved_ids.get(table.name)) is None:
            known = np.concatenate([ids[:0], *(self._read(one)[0].astype(np.uint64) for one in chunks)])
        ids = np.setdiff1d(ids, known, assume_unique=True)
        mark = _forgotten.mark(self._cluster, table.name)
        for some in (ids[chunk].view(np.int64) for chunk in upload.chunks(len(ids), table.dim)):
            chunks.append(tuple(self._attach((some, *table.pull(some.view(np.uint64), return_exists=True), mark))))
        follows_load = bool(self._entries["undo"]) and not self.has_only_writes
        keeps_layers = follows_load and not is_load
        self.has_only_writes = not (is_load or follows_load)
        self._replace(undo=[self._attach(saved)], pending=self._entries["pending"] if keeps_layers else [])
        self._saved_ids[table.name] = np.concatenate([known, ids])

    def keep_writes(self, stage: str | None) -> None:
        """The script of this stage has ended."""
        if self.has_only_writes:
            self.stage, self.is_paused = stage, True
            self._write(self._entries)

    def save_layers(self, layers: dict[str, Any]) -> None:
        """Follows a load."""
        self._replace(pending=[self._attach(layers)])

    def save_ending(self, layers: dict[str, Any], stage: str | None) -> None:
        self.stage = stage
        self.save_layers(layers)

    def confirm(self, loaded: Mapping[str, int] | None = None) -> None:
        """Makes the loads permanent, unless the last one has failed. See `loaded_rows`."""
        if self._entries["pending"] or self.has_only_writes:
            self._loaded = {**self._loaded, **(loaded or {})}
            self._close(self._entries["pending"] or self._entries["final"])

    def adopt_ending(self, writes: bool) -> None:
        """Makes it permanent. The other ranks may have read the journal before the first one `writes` that."""
        if writes:
            self.confirm()
        else:
            self._entries = {"undo": [], "pending": [], "final": self._entries["pending"] or self._entries["final"]}

    def undo(self) -> None:
        if self.has_ending:
            return
        for name, chunks in self._saved_rows().items():
            table = self._cluster.table(name)
            for ids, rows, existed, *mark in map(self._read, chunks):
                exists = existed & ~np.isin(ids.view(np.uint64), _forgotten.since(self._cluster, name, *mark))
                table.assign(ids.view(np.uint64)[exists], rows[exists])
                table.remove(ids.view(np.uint64)[~exists])
        self._close(self._entries["final"])

    def clear(self) -> None:
        self._close([])

    def _close(self, final: list[Stored]) -> None:
        chunks = [Stored(*one) for chunks in self._saved_rows().values() for one in chunks]
        self.has_only_writes, self._saved_ids = False, {}
        self._replace(undo=[], pending=[], final=final)
        if chunks:
            self._table.remove(ATTACHED, *chunks)

    def _replace(self, **changes: list[Stored]) -> None:
        old, new = self._entries, {**self._entries, **changes}
        if new != old:
            self.is_paused &= bool(new["pending"])
            self._write(new)
            self._entries = new
            for unused in set().union(*old.values()).difference(*new.values()):
                self._table.remove(ATTACHED, unused)

    def _write(self, entries: dict[str, list[Stored]]) -> None:
        flags = {"is_paused": self.is_paused, "has_only_writes": self.has_only_writes, "loaded": self._loaded}
        # A checkpoint must have the note with all writes before it, and with none that it does not cover yet.
        self._cluster._unsettled().mark_writes(self._name, 0, 0)
        self._table.write(Note.LOADS, {"clock": self.clock, "stage": self.stage, **flags, **entries})
        self._cluster._unsettled().mark_writes(self._name, 0, 0)

    def _saved_rows(self) -> dict[str, list[Any]]:
        if not self._entries["undo"]:
            return {}
        # A fork has the journal of its source, and must not write to that run's tables.
        lineage = Lineage(self._cluster, self._name)
        return {lineage.present_name(name): chunks for name, chunks in self._read(self._entries["undo"][0]).items()}

    def _attach(self, value: Any) -> Stored:
        return self._table.put(ATTACHED, secrets.token_hex(4), self.clock, pack(value))

    def _read(self, stored: Any) -> Any:
        data = self._table.get(ATTACHED, Stored(*stored))
        if data is None:
            raise LocalStateLost(f"the weights that run {self._name!r} has loaded are missing: restore a checkpoint")
        return unpack(data)
