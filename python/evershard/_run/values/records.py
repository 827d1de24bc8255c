"""Decides what a commit stores for each changed slot. The lines of `serialize`, and the flags, are a stored format."""

from __future__ import annotations

import enum
import json
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from evershard._local_state.table import Stored
from evershard._run.loaders.checksums import checksum
from evershard._run.values import aliases, stamps, variables
from evershard._run.values.blobs import Blobs, Log
from evershard._run.values.decoding import ABSENT
from evershard._run.values.encoding import SECRET, Context, Encoder, Record, TooLarge, dumps
from evershard._run.values.kinds import Kind
from evershard._run.values.rules import Judge, began_empty
from evershard._run.values.search import ids_of, tensors_in
from evershard._run.values.slots import Look, Phase, Slot

#: The weight above which a mark leaves a value out, and above which one moves to a blob once it stays the same.
MARKED_MAX = 12 << 10
_INLINE_MAX = 64 << 10
#: A heavier dict in a dataset is a cache.
_CACHE_MAX = 1 << 20
#: A restart must load a heavier value again by itself, if the code before a loop has made it.
_REBUILT_MAX = 16 << 20
WEIGHT_MAX = 1 << 30
_PATIENCE_MIN = 8
_PATIENCE_MAX = 1024
_DATA = (Kind.SCALAR, Kind.TEXT, Kind.TENSOR, Kind.ARRAY, Kind.CONTAINER, Kind.REDUCED)


class Flag(enum.IntFlag):
    #: The name existed at the first loop, and it still has the object that it had then.
    INITIAL = 1
    FIRST_OBJECT = 2
    #: It has the object that it had when the loop began, or between epochs one from before the epochs.
    SAME_IN_LOOP = 4
    #: See `Slot` for these.
    SETTING = 8
    REBUILT = 16
    READ = 32
    CHANGED_IN_LOOP = 64
    #: Release 0.10.0 also sets 128.
    BUFFER = 256
    #: A restart continues if it cannot write it.
    OPTIONAL = 512


class Entry(NamedTuple):
    """One stored value."""

    #: JSON of its holder's label, its name, and what a message calls it.
    place: str
    flags: int
    record: Record
    #: See aliases.py.
    links: str = ""

    @property
    def names(self) -> list[str]:
        names: list[str] = json.loads(self.place)
        return names


def serialize(entries: Sequence[Entry]) -> tuple[str, bytes, list[Any]]:
    lines = [
        f"{place}\t{flags}\t{len(one.data)}\t{len(one.parts)}\t{one.tree}" + (links and f"\t{links}")
        for place, flags, one, links in entries
    ]
    records = [entry.record for entry in entries]
    return "\n".join(lines), b"".join([one.data for one in records]), [part for one in records for part in one.parts]


def parse(text: str, data: bytes, parts: list[Any]) -> list[Entry]:
    entries = []
    offset = 0
    for line in text.split("\n") if text else ():
        place, flags, size, count, tree, *links = line.split("\t")
        record = Record(tree, data[offset : offset + int(size)], parts[: int(count)])
        entries.append(Entry(place, int(flags), record, *links))
        offset += int(size)
        parts = parts[int(count) :]
    return entries


class Records:
    """`refuse` gets the slot of each value that a restart would lose, and the reason. `say` prints."""

    def __init__(
        self,
        context: Context,
        judge: Judge,
        blobs: Blobs,
        refuse: Callable[[Slot, str], None],
        say: Callable[[str], None],
    ):
        self._context = context
        self._judge = judge
        self._blobs = blobs
        self._refuse = refuse
        self._say = say
        #: The attributes that the script has deleted.
        self._deleted: dict[Slot, None] = {}
        #: What the latest entries refer to.
        self.blob_users: list[Stored | Log] = []
        #: The ids of the objects that several of those entries share.
        self._shared: set[int] = set()
        self._is_commit = False
        self._is_boundary = False
        self._data: object = None

    def after_look(self, look: Look) -> None:
        for slot in look.touched:
            if slot.blob is not None:
                has_paid = slot.quiet_commits > 16 * slot.patience
                slot.patience = _PATIENCE_MIN if has_paid else min(2 * slot.patience, _PATIENCE_MAX)
                slot.blob = None
            slot.quiet_commits = 0
            if slot.identity == id(ABSENT) and slot.first_traits is not None and slot.first_traits.kind in _DATA:
                self._deleted[slot] = None

    def entries(self, look: Look, data: object, is_commit: bool, is_loop_start: bool = False) -> list[Entry]:
        """`data` is that of the open loop, or None."""
        self._is_commit = is_commit
        self._is_boundary = data is None and look.phase is Phase.OTHER
        self._data = data
        self.blob_users = []
        found: list[tuple[Slot, Entry]] = []
        divided = set()
        for slot, value in look.changed:
            if value is ABSENT or self._judge.starts_again(slot):
                if slot.traits.kind is Kind.RESOURCE:
                    divided.add(slot.owner)
            elif (record := self._record(slot, value, look)) is None:
                divided.add(slot.owner)
            else:
                if is_loop_start and slot.is_read and record.weight > MARKED_MAX and slot.log is None:
                    record = self._move_to_blob(slot, record, value, look)
                found.append((slot, Entry(slot.prefix or _place_of(slot), self._flags(slot, record), record)))
                if slot.blob is not None or slot.log is not None:
                    self.blob_users.append(slot.blob or slot.log)  # type: ignore[arg-type]
        self._data = None
        entries = [entry for slot, entry in found if not (slot.owner in divided and slot.owner.holder.is_indivisible)]
        for slot in self._deleted:
            if slot.identity == id(ABSENT):
                entries.append(Entry(_place_of(slot), Flag.INITIAL.value, Record('["absent"]')))
        objects = [entry.record.objects for entry in entries if entry.record.objects]
        self._shared = aliases.shared_in(objects) if objects else set()
        if not self._shared:
            return entries
        tokens: dict[int, int] = {}
        return [one._replace(links=aliases.links_of(one.record.objects, self._shared, tokens)) for one in entries]

    def last_entries(self, slots: Iterable[Slot | None]) -> list[Entry]:
        """Those of the last commit, for the variables of a function that has returned since."""
        found = [(slot, slot.record) for slot in slots if slot is not None and slot.record is not None]
        self.blob_users += [user for slot, _ in found if (user := slot.blob or slot.log) is not None]
        return [Entry(_place_of(slot), self._flags(slot, record), record) for slot, record in found]

    def _flags(self, slot: Slot, record: Record) -> int:
        """The sum is written out, because operations on `Flag` are slow."""
        flags = (slot.first_traits is not None) + 2 * (not slot.is_rebound)
        is_made_again = slot.is_rebuilt and slot.rebuilt_in is None
        flags += 4 * (is_made_again if self._is_boundary else not slot.is_new_in_loop)
        flags += 8 * slot.is_setting + 16 * slot.is_rebuilt + 32 * slot.is_read + 64 * slot.is_changed_in_loop
        if slot.first_traits is None and slot.traits.kind is Kind.TENSOR:
            flags += 256 * slot.owner.holder.is_buffer(slot.name)
        return int(flags + 512 * (not slot.rules.is_scripts and bool(record.gaps or record.needs)))

    def _record(self, slot: Slot, value: Any, look: Look) -> Record | None:
        """None if a restart needs none."""
        if self._is_commit:
            slot.quiet_commits += 1
        if slot.is_record_valid:
            record = slot.record
        else:
            record = self._encode(slot, value, look)
            if record is not None and (record.gaps or record.needs):
                record = self._judge_gaps(slot, record, value, look)
            if record is not None and record.weight > _INLINE_MAX and slot.log is None and self._is_commit:
                record = self._settle(slot, record, value, look)
            slot.record = None if record is None or (record.parts and not slot.is_record_valid) else record
        if (
            self._is_commit
            and record is not None
            and record.gaps
            and record.tree.startswith(('["lost"', '["iterator"'))
        ):
            self._report(slot, record)
        return record

    def _encode(self, slot: Slot, value: Any, look: Look) -> Record | None:
        kind = slot.traits.kind
        holder = slot.owner.holder
        is_computed = (slot.is_read and holder.is_in_data) or (kind is Kind.TENSOR and _is_result(value))
        if is_computed and not slot.rules.is_scripts and kind is not Kind.GENERATOR:
            # A library computes it again.
            return None
        if slot.first_traits is not None and slot.first_traits.name == "builtins:lazy_import" and kind is Kind.CODE:
            # Python has resolved it.
            return None
        if slot.traits.of is int or slot.traits.of is float:
            slot.is_record_valid = True
            return Record(repr(value) if value - value == 0 else dumps(value))
        is_fresh = slot.is_rebuilt and not slot.is_modified
        is_unread = (slot.is_rebuilt and value is self._data) or (kind is Kind.ITERATOR and is_fresh)
        if is_unread and self._context.known.label_of(value) is None:
            return Record(dumps(["other", slot.traits.name]))
        if kind is Kind.ITERATOR and (slot.is_watched or not slot.is_rebound):
            is_of_data = holder.is_in_data or (slot.is_read and slot.is_rebound and not slot.is_rebuilt)
            if is_of_data or stamps.position_of(value, self._context.known) is None:
                return None
        if (order := self._order(slot, value, look)) is not None:
            return order
        is_cache = holder.is_in_data and slot.traits.container is dict
        limit = _CACHE_MAX if is_cache else _REBUILT_MAX if is_fresh else WEIGHT_MAX
        slot.is_record_valid = not slot.is_watched
        try:
            if slot.log is not None:
                return slot.log.record(value, lambda: Encoder(self._context, slot.path, limit), look.quick, self._blobs)
            encoder = Encoder(self._context, slot.path, limit, slot.must_create)
            # A parameter group belongs to its optimizer, also after the script has given it a name.
            may_be_group = slot.is_rebound and slot.traits.container is dict and dict.__contains__(value, "params")
            tree = encoder.encode(value, is_owner=slot.is_watched and not may_be_group)
            if (
                slot.first_order is not None
                and tree[0] == "list"
                and not np.array_equal(ids_of(value), slot.first_order[0])
            ):
                tree = ["replaced", tree]
            elif slot.first_tensors is not None:
                # A tensor may be a view of other data, so a restart fills only those that have kept their places.
                found = tensors_in(value) or ()
                is_same = len(found) == len(slot.first_tensors) and all(
                    a() is b for a, b in zip(slot.first_tensors, found)
                )
                tree = ["filled", tree] if is_same else tree
            return encoder.record(tree)
        except TooLarge:
            if is_cache:
                slot.is_record_valid = True
                return None
            if is_fresh:
                return self._freeze(slot, Record(dumps(["checked", checksum(value, reads_device=True)])), value, look)
            return Record("", gaps=["it takes over 1 GiB"])
        except stamps.OF_READING as error:
            return Record("", gaps=[f"reading it raises {type(error).__name__}"])

    def _order(self, slot: Slot, items: list[object], look: Look) -> Record | None:
        """For a list that has its first items in another order."""
        if slot.first_order is None or len(items) != len(slot.first_order[0]):
            return None
        if (order := order_of(slot, items)) is None:
            return None
        samples = slot.first_order[1]
        places = np.argsort(order)
        with variables.without_overrides():
            if any(look.quick.stamp(items[places[at]]) != stamp for at, stamp in samples.items()):
                return None
        if len(samples) < len(items) and (np.diff(order) == 1).all():
            return None
        record = Record('["order"]', order.astype("<i4").tobytes(), weight=4 * len(order))
        is_large = record.weight > MARKED_MAX
        return (self._move_to_blob if is_large else self._freeze)(slot, record, items, look)

    def _judge_gaps(self, slot: Slot, record: Record, value: object, look: Look) -> Record | None:
        if slot.is_rebuilt and slot.rebuilt_gaps is None:
            slot.rebuilt_gaps = len(record.gaps)
        is_state = record.tree.startswith('["state"')
        can_fill = slot.is_rebuilt or not slot.is_rebound or (is_state and slot.first_traits is slot.traits)
        allowed = (slot.rebuilt_gaps or 0) if slot.is_rebuilt and slot.log is None else 0
        if slot.traits.kind is Kind.REDUCED:
            # It is stored whole or not at all, and trying takes long.
            allowed *= not slot.is_modified
            slot.is_record_valid = True
        if record.tree and len(record.gaps) <= allowed and (can_fill or not record.needs):
            return record
        if record.needs and not (record.gaps or slot.must_create):
            slot.must_create = True
            whole = self._encode(slot, value, look)
            return whole and (self._judge_gaps(slot, whole, value, look) if whole.gaps or whole.needs else whole)
        holder = slot.owner.holder
        is_foreign = not slot.rules.is_scripts or holder.saves_itself or slot.name in slot.owner.temporaries
        # The script cannot read a variable that it lacks, and it creates a cache again.
        is_new = holder.has_variables and slot.first_traits is None and not slot.was_rebuilt
        is_made_again = is_new or slot.traits.is_closable or (slot.rules.is_cache and began_empty(slot))
        if slot.traits.kind is Kind.ITERATOR and record.tree.startswith('["iterator"'):
            return None if is_foreign or is_new else record
        is_of_data = slot.is_read or (holder.is_in_data and slot.is_changed_in_loop)
        slot.is_record_valid = True
        if is_foreign or is_of_data or (is_made_again and not is_state):
            return None
        name = record.needs[0].rpartition(":")[2] if record.needs else ""
        reasons = [gap for gap in record.gaps if gap != SECRET] or record.gaps
        reason = reasons[-1] if reasons else f"a restart cannot create its {name}"
        return Record(dumps(["lost", reason]), gaps=[reason])

    def _report(self, slot: Slot, record: Record) -> None:
        """An iterator returns to its place if it is the loop's data, or is made again before the next loop."""
        is_in_loop = self._data is not None
        is_returning = slot.is_read if is_in_loop else slot.is_rebuilt
        if record.tree.startswith('["lost"') or not is_returning:
            self._refuse(slot, record.gaps[-1])

    def _settle(self, slot: Slot, record: Record, value: object, look: Look) -> Record:
        """Moves a large value to a blob once two thorough stamps agree. Later ranks find the first one's blob."""
        patience = slot.patience + 2 * (not self._blobs.is_first_rank)
        slot.inline_commits += 1
        if slot.quiet_commits == slot.patience // 2 and not slot.is_elusive:
            with variables.without_overrides():
                slot.deep_stamp = look.thorough.stamp(value)
        elif slot.quiet_commits >= patience and slot.deep_stamp is not None:
            with variables.without_overrides():
                slot.is_elusive = look.thorough.stamp(value) != slot.deep_stamp
            if not slot.is_elusive:
                slot.inline_commits = 0
                return self._move_to_blob(slot, record, value, look)
            slot.deep_stamp = None
        if record.weight > _REBUILT_MAX and slot.inline_commits == 2 * _PATIENCE_MAX // 100:
            self._say(
                f"stores {slot.title} with each step, which takes {record.weight >> 20} MiB: if no result depends on "
                f"it, pass harmless={json.dumps([slot.title])}"
            )
        return record

    def _move_to_blob(self, slot: Slot, record: Record, value: object, look: Look) -> Record:
        slot.blob = self._blobs.put(record.packed())
        reference = Record(dumps(["blob", list(slot.blob)]), needs=record.needs, has_tensors=record.has_tensors)
        # An id that no commit confirms could pass to another object.
        objects = {key: found for key, found in record.objects.items() if key in self._shared or key == id(value)}
        return self._freeze(slot, reference._replace(objects=objects), value, look)

    @staticmethod
    def _freeze(slot: Slot, record: Record, value: object, look: Look) -> Record:
        """Makes later commits reuse the record until a stamp differs."""
        with variables.without_overrides():
            slot.deep_stamp = look.thorough.stamp(value)
        slot.record = record
        slot.is_record_valid = True
        return record


def note_written(slot: Slot, flags: int) -> None:
    """A restart has given the slot a stored value. The next commit must store it as the last one has."""
    slot.is_changed = slot.owner.is_stale = True
    slot.is_setting = bool(flags & Flag.SETTING)
    slot.is_new_in_loop = not flags & Flag.SAME_IN_LOOP
    slot.is_changed_in_loop = bool(flags & Flag.CHANGED_IN_LOOP)
    slot.is_read |= bool(flags & Flag.READ)
    slot.is_of_process = slot.is_clock_reading = False


def order_of(slot: Slot, items: list[object]) -> np.ndarray | None:
    """For each item, its position at the first loop. None if the list has other items now."""
    first = slot.first_order[0]
    now = ids_of(items)
    if len(first) != len(now):
        return None
    by_first = np.argsort(first, kind="stable")
    by_now = np.argsort(now, kind="stable")
    order = np.empty(len(now), np.int64)
    order[by_now] = by_first
    return order if np.array_equal(first[by_first], now[by_now]) else None


def _place_of(slot: Slot) -> str:
    slot.prefix = dumps([slot.owner.holder.label, slot.alias or slot.name, slot.title])
    return slot.prefix


def _is_result(tensor: Any) -> bool:
    with variables.without_overrides():
        return tensor.grad_fn is not None
