"""The tables that a new stage adds, rewrites or drops.

The run's tables stay as they are while the stage starts. The model gets *drafts* in their place, which take over their
names with the stage's first commit (model_change.py). So a start that is refused or killed before it changes nothing.
"""

from __future__ import annotations

import contextlib
import re
import zlib
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from evershard import rewriting
from evershard._id_types import IdType
from evershard._local_state.table import Note
from evershard._run.start import row_counts
from evershard._run.start.migration import Migration, Misfit, misfits_of
from evershard._run.start.row_counts import RowCounts
from evershard._run.stored import description, layers, saved, trailing_writes
from evershard._run.stored.cursor import decode, label_of
from evershard._run.stored.journal import Journal
from evershard._run.stored.lineage import Lineage, suffix_of
from evershard._run.stored.membership import Membership
from evershard._torch.layers import Rows, restarts
from evershard._torch.model import Settings, Wanted, create_as, initial_weight, initializers
from evershard._torch.ranks import on_first_rank
from evershard._torch.tables import plain_integer, upload
from evershard.definitions import Initializer
from evershard.errors import Conflict, EvershardError
from evershard.table import Table

_FETCH_SECONDS = 120.0
_EMBEDDINGS = (Rows, nn.Embedding, nn.EmbeddingBag)
#: A field of the description. Without it, the run may have drafts of release 0.10.0, which declared them all unsigned.
HAS_ID_TYPES = "has_id_types"


class _Plan(NamedTuple):
    """How one draft is made."""

    wanted: Wanted
    path: str
    initializer: Initializer | None
    #: The table that it replaces, and the fields of that definition which change.
    source: Table | None = None
    fields: Sequence[str] = ()
    #: Whether the source's ids are unsigned by mistake.
    is_mistyped: bool = False
    #: Unless it keeps the source's rows at their ids.
    counts: RowCounts | None = None

    @property
    def changes_width(self) -> bool:
        return self.source is not None and self.source.dim != self.wanted.module.weight.shape[1]

    @property
    def misfit(self) -> Misfit | None:
        if self.source is None:
            return None
        changes = [str(self.counts)] if self.counts else []
        if self.changes_width:
            changes.append(f"width {self.source.dim} to {self.wanted.module.weight.shape[1]}")
        return Misfit(layers.key_of(self.path, "weight"), " and ".join(changes)) if changes else None


class Drafts:
    """Those of one start of a run that has trained. All ranks make the same calls."""

    def __init__(
        self, member: Membership, model: nn.Module, migration: Migration, is_distributed: bool, device: torch.device
    ):
        self._member = member
        self._model = model
        self._migration = migration
        self._is_distributed = is_distributed
        self._device = device
        #: The run as this start has found it.
        self.described = description.stored(member.cluster, member.name) if member.found else {}
        #: The number of each draft, by the name that it will have.
        self.numbers: dict[str, int] = {}
        self.dropped: list[str] = []
        #: The drafts that begin without the state and the count of steps of a SparseAdam.
        self.uncounted: set[str] = set()
        #: The drafts for tables that the run has trained, and that no longer exist.
        self._lost: set[str] = set()
        #: The drafts whose rows do not have the stored shape.
        self._reshaped: set[str] = set()
        #: Whether the servers were asked to replace the tables.
        self.is_submitted = False

    @property
    def begins_stage(self) -> bool:
        member = self._member
        own = [] if self._is_distributed else member.found[member.rank :][:1]
        return member.has_trained and self._is_other_stage((own or member.found)[0]["cursor"])

    def prepare(self, wanted: list[Wanted], settings: Settings) -> list[Wanted]:
        """Precedes the opening of these tables. Returns them with the drafts that take their places."""
        member = self._member
        if not self.described.get("tables") or not (self._is_distributed and member.has_trained):
            return wanted
        existing = set(member.cluster.tables())
        if not self.begins_stage:
            self._require_known({one.name for one in wanted} - existing)
            return wanted
        lineage = Lineage(member.cluster, member.name)
        paths = {module: layers.plain_key(path) for path, module in self._model.named_modules()}
        seeded = [one._replace(seeded_as=lineage.seed_name(one.name)) for one in wanted]
        mistyped = self._mistyped({one.name for one in wanted} & existing)
        found = []
        for one in seeded:
            path = paths[one.module]
            is_bounded = settings.dynamic is None or not settings.dynamic.unbounded
            counts = self._row_counts(path, one.name, len(one.module.weight) if is_bounded else None)
            counts = counts if counts and counts.need_draft(self._migration, layers.key_of(path, "weight")) else None
            found.append(_plan(one, path, settings, one.name in existing, one.name in mistyped, counts))
        if plans := [plan for plan in found if plan is not None]:
            self._check(plans)
            # That ends the steps of the previous stage, which a copy would miss.
            member.join()
            on_first_rank(lambda: self._create(plans, settings), self._device)
        for plan in plans:
            self._record(plan)
        drafts = {name: rewriting.draft_name(name) for name in self.numbers}
        return [one._replace(stored_as=drafts.get(one.name, "")) for one in seeded]

    def adopt(self) -> None:
        """Follows the conversion. From now on the model's drafts go by the names that they will have."""
        member = self._member
        catalog = member.cluster._catalog
        final = {rewriting.draft_name(name): name for name in self.numbers}
        for module in self._model.modules():
            if isinstance(module, Rows) and (name := final.get(module.table.name)) is not None:
                catalog.rename(module.table.name, name)
                module.table.name = name
                if name not in self._lost:
                    # The stage has asked for these rows, so they are no sign of a lost table.
                    module.rows_begin_with = restarts.LOADED_ROWS
        self._check_other_row_counts()
        if not self.begins_stage:
            return
        now = description.describe(member.name, self._model)
        paths = {path for path, one in now["embeddings"].items() if one["table"] not in self.numbers}
        gone = {path: table for path, table in self._tables_outside(paths).items() if table not in now["tables"]}
        tensors = [key for key, tensor in self.described.get("tensors", {}).items() if tensor not in now["tables"]]
        self._migration.require(map(Misfit, [*(layers.key_of(path, "weight") for path in gone), *tensors]))
        if self._is_distributed:
            own = {table for table in gone.values() if suffix_of(table, member.name) is not None}
            self.dropped = sorted(own & {*member.cluster.tables()}) if own else []
            self._require_unshared(self.dropped, self.dropped)
        self._migration.changes_model |= bool(self.numbers or self.dropped)

    def require_same_dense_layers(self) -> None:
        """Precedes the creation of their tensors, of which a new one would begin as zeros."""
        trained = (layers.plain_key(key) for key, one in self._model.named_parameters() if one.requires_grad)
        known = {*self.described.get("tensors", ())}
        known |= {layers.key_of(path, "weight") for path, one in self._model.named_modules() if isinstance(one, Rows)}
        if self._member.has_trained and self.described.get("tensors") and (new := sorted({*trained} - known)):
            raise Conflict(
                f"run {self._member.name!r} cannot add {new[0]!r} to the layers of dense=: give the model another "
                "name, and its weights as a state dict in start_from="
            )

    def discard(self) -> None:
        """Follows the end of the start. A successor may have drafts of the same names."""
        cluster = self._member.cluster
        for name, number in () if self._member.rank or self.is_submitted else self.numbers.items():
            with contextlib.suppress(EvershardError):
                if cluster.table(rewriting.draft_name(name)).number == number:
                    cluster.drop_table(rewriting.draft_name(name))

    def _is_other_stage(self, cursor: bytes) -> bool:
        """Releases up to 0.6.0 stored no cursor."""
        if (decoded := decode(cursor)) is None:
            return self.described.get("stage") != self._member.stage
        return decoded.label != label_of(self._member.stage)

    def _row_counts(self, path: str, table: str, wanted: int | None) -> RowCounts | None:
        """None unless the run has trained this table at this path, with another number of rows."""
        stored = self.described.get("embeddings", {}).get(path)
        if stored is None or stored["table"] != table or table in self.described.get("read_only", ()):
            return None
        return RowCounts.of(stored["rows"], wanted) if self._member.has_trained else None

    def _check_other_row_counts(self) -> None:
        """Those of the tables that have no draft for them."""
        for path, module in self._model.named_modules():
            if not isinstance(module, Rows) or module.table.name in self._reshaped:
                continue
            path = layers.plain_key(path)
            key = layers.key_of(path, "weight")
            counts = self._row_counts(path, module.table.name, module.num_embeddings)
            if counts is None or module.table.name in self._lost:
                continue
            if counts.need_draft(self._migration, key):
                remedy = "pass a new stage=, and an entry in migrate="
                if self.begins_stage or not self._is_distributed:
                    remedy = "migrate= applies only to the tables that Run converts, and not to independent workers"
                raise Conflict(
                    f"run {self._member.name!r} is unchanged, because {key!r} changes from {counts}. Keep that number, "
                    f"or add rows without an entry in migrate=. For any other change, {remedy}"
                )
            if self.begins_stage:
                self._migration.note("Extended", f"{key} from {counts}")
                # Until its first commit, the stage then leaves the description, which the earlier script must fit.
                self._migration.changes_model |= self._is_distributed

    def _require_known(self, missing: Collection[str]) -> None:
        if unknown := sorted({*missing} - {*self.described["tables"]}):
            raise Conflict(
                f"run {self._member.name!r} is unchanged, because it has trained without the tables {unknown}: pass a "
                "new stage= to change its model"
            )

    def _mistyped(self, names: Collection[str]) -> set[str]:
        """The unsigned tables that a stage of release 0.10.0 has made. A first start creates the state table last."""
        member = self._member
        if self.described.get(HAS_ID_TYPES) or len(self.described.get("stages", ())) < 2:
            return set()
        numbers = {table["name"]: table["number"] for table in member.cluster.routing()["tables"]}
        later = [name for name in names if numbers[name] > numbers[member.table.name]]
        unsigned = {name for name in later if _is_unsigned(member.cluster.table(name))}
        # A table that another run trains cannot be replaced.
        return unsigned.difference(*(trained for _, _, trained in self._other_runs())) if unsigned else set()

    def _other_runs(self) -> Iterator[tuple[str, set[str], set[str]]]:
        """Their names, the tables that they use, and those of them that they train."""
        member = self._member
        for job in member.cluster.jobs():
            if job["name"] != member.name:
                other = description.stored(member.cluster, job["name"])
                used = {*other.get("tables", ())}
                yield job["name"], used, used - {*other.get("read_only", ())}

    def _tables_outside(self, paths: Collection[str]) -> dict[str, str]:
        """By path: the tables that the run has trained, except at these paths."""
        read_only = self.described.get("read_only", ())
        stored = self.described.get("embeddings", {}).items()
        return {path: one["table"] for path, one in stored if path not in paths and one["table"] not in read_only}

    def _check(self, plans: Sequence[_Plan]) -> None:
        """Finds most refusals before any row is copied. `adopt` and the load of the layers find the others."""
        modules = self._model.named_modules(remove_duplicate=False)
        paths = {layers.plain_key(path) for path, one in modules if isinstance(one, _EMBEDDINGS)}
        kept = {one["table"] for path, one in self.described["embeddings"].items() if path in paths}
        outside = self._tables_outside(paths)
        gone = [layers.key_of(path, "weight") for path, table in outside.items() if table not in kept]
        shapes = [misfit for plan in plans if (misfit := plan.misfit)]
        self._migration.require([*shapes, *map(Misfit, gone), *self._misfits_of_layers()])
        for plan in plans:
            if plan.counts is not None and not plan.changes_width:
                key = layers.key_of(plan.path, "weight")
                row_counts.require_clear_entry(self._member.name, self._migration, key, plan.counts)
        rewritten = [plan.wanted.name for plan in plans if plan.source is not None]
        self._require_unshared(rewritten, [plan.wanted.name for plan in plans if plan.misfit])

    def _misfits_of_layers(self) -> list[Misfit]:
        """Only a finished run is sure to have them on the cluster. A module may resize its own buffers in a load."""
        member = self._member
        if not all(worker["state"] == "done" for worker in member.found) or layers.is_sharded(self._model):
            return []
        try:
            stored = saved.fetch_layers(member.cluster, member.name, _FETCH_SECONDS, 0, [*self._model.parameters()])
        except EvershardError:
            return []
        buffers = {layers.plain_key(key) for key, _ in self._model.named_buffers(remove_duplicate=False)}
        return [misfit for misfit in misfits_of(layers.state_of(self._model), stored) if misfit.key not in buffers]

    def _require_unshared(self, replaced: Collection[str], unreadable: Collection[str]) -> None:
        """Another run cannot train a table that is `replaced`, and cannot even read one that becomes `unreadable`."""
        for other, used, trained in self._other_runs() if replaced else ():
            if shared := trained & {*replaced} | used & {*unreadable}:
                raise Conflict(
                    f"run {self._member.name!r} is unchanged, because run {other!r} also uses its table "
                    f"{min(shared)!r}: leave that table as it is, or remove the other run"
                )

    def _create(self, plans: Sequence[_Plan], settings: Settings) -> None:
        member = self._member
        worker = member.join()
        if not self._is_other_stage(worker.cursor):
            raise Conflict(f"another process has begun stage {member.stage!r} of run {member.name!r}: start again")
        if not self.numbers:
            member.settle()
        journal = Journal(member.cluster, member.name, worker.clock)
        names = [*self.numbers, *(plan.wanted.name for plan in plans)]
        with member.writing():
            trailing_writes.recover(member.cluster, member.name, worker.epoch, worker.clock)
            if not journal.lasts_into(member.stage):
                journal.undo()
            member.table.write(Note.NEXT, {"drafts": list(map(rewriting.draft_name, names))})
        existing = set(member.cluster.tables())
        for plan in plans:
            name = rewriting.draft_name(plan.wanted.name)
            # A restore may have brought back a note that does not list it.
            if name in existing:
                member.cluster.drop_table(name)
            draft = create_as(name, plan.wanted, settings, plan.initializer)
            self.numbers[plan.wanted.name] = draft.number
            if plan.source is not None and not plan.is_mistyped and _is_unsigned(plan.source):
                native = member.cluster._unsettled()
                native.raise_id_type(draft._in(member.cluster, native), IdType.UNSIGNED)
            self._fill(plan, settings, draft, worker.clock)

    def _fill(self, plan: _Plan, settings: Settings, draft: Table, clock: int) -> None:
        """The conversion then uploads the rows that are still missing."""
        if plan.source is None:
            return
        if (misfit := plan.misfit) is None:
            return rewriting.copy_rows(plan.source, draft, step=clock)
        if self._migration.function_for(misfit.key) is None:
            return
        with torch.random.fork_rng(devices=[]):
            weight = None if plan.initializer is not None else initial_weight(plan.wanted, settings).detach()
        padding = plain_integer(plan.wanted.module.padding_idx)
        if plan.counts is not None:
            values = self._whole_values(misfit.key, plan.counts, plan, draft, weight)
            if settings.dynamic is not None:
                return row_counts.fill_dynamic(plan.source, draft, values, padding, clock)
            return row_counts.fill(draft, values, is_generated=weight is None)

        def reshape(ids: np.ndarray, rows: np.ndarray) -> np.ndarray:
            if weight is None:
                initial = torch.from_numpy(np.asarray(draft.pull(ids)))
                if padding is not None:
                    initial[torch.from_numpy(ids.view(np.int64) == padding)] = 0
            else:
                # An earlier model may have had more rows.
                is_known = ids.view(np.uint64) < len(weight)
                initial = weight[torch.from_numpy(np.where(is_known, ids.view(np.int64), 0))].cpu().float()
            stored = torch.from_numpy(rows if rows.flags.writeable else rows.copy())
            values = self._migration.apply(misfit.key, stored, initial, zlib.crc32(ids[:1].tobytes()))
            return values.cpu().float().numpy()

        rewriting.copy_rows(plan.source, draft, reshape, step=clock)

    def _whole_values(
        self, key: str, counts: RowCounts, plan: _Plan, draft: Table, weight: torch.Tensor | None
    ) -> np.ndarray:
        """The function's result. Without the script's `weight`, the servers generate the initial rows."""
        assert plan.source is not None
        row_counts.require_memory(self._member.name, key, counts, plan.source, draft)
        stored, described = upload.read_rows(plan.source, counts.stored), self.described["embeddings"][plan.path]
        padding = plain_integer(plan.wanted.module.padding_idx)
        if described["is_dynamic"] and (earlier := described.get("padding", padding)) is not None:
            stored[earlier : earlier + 1] = 0
        if weight is not None:
            initial = weight.to("cpu", torch.float32, copy=True)
        else:
            initial = upload.read_rows(draft, counts.wanted)
            if padding is not None:
                initial[padding] = 0
        try:
            return np.asarray(self._migration.apply(key, stored, initial).cpu().float().numpy())
        except (IndexError, RuntimeError) as error:
            raise Conflict(
                f"run {self._member.name!r} is unchanged, because the function of migrate= has failed for {key!r}, "
                f"which changes from {list(stored.shape)} to {list(initial.shape)}: make it fit both shapes, or remove "
                f"its entry if the table only gets more rows. {error}"
            ) from error

    def _record(self, plan: _Plan) -> None:
        name = plan.wanted.name
        self.numbers[name] = self._member.cluster.table(rewriting.draft_name(name)).number
        cluster = self._member.cluster
        if plan.source is None and name in self.described["tables"]:
            self._lost.add(name)
        if plan.source is None or plan.misfit or not plan.source._in(cluster, cluster._unsettled()).needs_steps:
            self.uncounted.add(name)
        if (misfit := plan.misfit) is not None:
            self._reshaped.add(name)
            is_kept = self._migration.function_for(misfit.key) is not None
            self._migration.note("Reshaped" if is_kept else "Reset", f"{misfit.key} from {misfit.shapes}")
        if others := [field for field in plan.fields if field != "dim"] + ["id type"] * plan.is_mistyped:
            self._migration.note("Rewritten", f"{plan.path} for its {' and '.join(others)}")


def _is_unsigned(table: Table) -> bool:
    native = table.cluster._unsettled()
    return native.id_type(table._in(table.cluster, native)) == IdType.UNSIGNED


def _plan(
    one: Wanted, path: str, settings: Settings, exists: bool, is_mistyped: bool, counts: RowCounts | None
) -> _Plan | None:
    """None if the table can stay as it is. A draft keeps the initializer if the script allows that."""
    tried: list[tuple[Initializer | None, list[str]]] = []
    for initializer in initializers(one, settings):
        if not exists:
            return _Plan(one, path, initializer)
        try:
            table = create_as(one.name, one, settings, initializer)
            if counts is not None:
                # Its rows come from the script, as those of a new table do.
                return _Plan(one, path, next(initializers(one, settings)), table, (), is_mistyped, counts)
            return _Plan(one, path, initializer, table, (), True) if is_mistyped else None
        except Conflict as conflict:
            fields = re.findall(r"[:;] (\w+) is ", str(conflict))
            if not fields or "kind" in fields:
                raise
            # A weight on the meta device has no rows to upload.
            if not tried or initializer is not None or not one.module.weight.is_meta:
                tried.append((initializer, fields))
    initializer, fields = min(tried, key=lambda attempt: "initializer" in attempt[1])
    return _Plan(one, path, initializer, settings.cluster.table(one.name), fields, is_mistyped, counts)
