"""Decides what a commit stores for each changed slot. The lines of `serialize`, and the flags, are a stored format."""

from __future__ import annotations

import contextlib
import enum
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from evershard._run.loaders.checksums import checksum
from evershard._run.values import aliases, stamps
from evershard._run.values.decoding import ABSENT
from evershard._run.values.encoding import SECRET, WEIGHT_MAX, Blocks, Context, Encoder, Record, TooLarge, dumps
from evershard._run.values.kinds import Kind
from evershard._run.values.rules import Judge, began_empty
from evershard._run.values.search import ids_of, tensors_in
from evershard._run.values.slots import Look, Phase, Slot
from evershard._torch.compat import variables

#: The weight above which a mark leaves a value out, and above which one becomes a blob once it stays the same.
MARKED_MAX = 12 << 10
_INLINE_MAX = 64 << 10
#: A heavier dict that a dataset fills while it is read is a cache.
_CACHE_MAX = 1 << 20
#: A restart must load a heavier value again by itself, if the code before a loop has made it.
_REBUILT_MAX = 16 << 20
_TOO_LARGE = "it takes over 1 GiB"
UNSEEN = "the loop changes it, and the last commit has fallen inside a batch"
#: Stands for the record that the commit has.
LATER = Record('["later"]')
DATA = (Kind.SCALAR, Kind.TEXT, Kind.TENSOR, Kind.ARRAY, Kind.CONTAINER, Kind.REDUCED)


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
    #: The script may have changed it since the tick.
    DOUBTFUL = 1024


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


def with_later(entries: Sequence[Entry], committed: Sequence[Entry]) -> list[Entry]:
    """Replaces each `LATER`."""
    later = {entry.place: entry.record for entry in committed}
    found = [entry for entry in entries if entry.record.tree != LATER.tree or entry.place in later]
    return [entry._replace(record=later[entry.place]) if entry.record.tree == LATER.tree else entry for entry in found]


class Records:
    """`refuse` gets the slot of each value that a restart would lose, and the reason."""

    def __init__(self, context: Context, judge: Judge, refuse: Callable[[Slot, str], None]):
        self._context = context
        self._judge = judge
        self._refuse = refuse
        #: Whether a deferred value's blocks become blobs at once, because light ticks would have to carry them.
        self.defers = False
        self._is_boundary = self._is_loop_start = False
        self._data: object = None

    def entries(
        self, look: Look, data: object, is_loop_start: bool = False, others: Mapping[Slot, Entry] | None = None
    ) -> dict[Slot, Entry]:
        """`data` is that of the open loop, or None. The result also has the `others`, with new links."""
        self._is_boundary = data is None and look.phase is Phase.OTHER
        self._is_loop_start = is_loop_start
        self._data = data
        found = dict(others or {})
        divided = set()
        for slot, value in look.changed:
            if value is ABSENT:
                if slot.first_traits is not None and slot.first_traits.kind in DATA:
                    found[slot] = Entry(slot.place, Flag.INITIAL.value, Record('["absent"]'))
            elif self._judge.starts_again(slot):
                if slot.traits.kind is Kind.RESOURCE:
                    divided.add(slot.owner)
            elif (record := self._record(slot, value, look)) is None:
                divided.add(slot.owner)
            else:
                found[slot] = Entry(slot.place, self._flags(slot, record), record)
        self._data = None
        for slot in [slot for slot in found if slot.owner in divided and slot.owner.holder.is_indivisible]:
            del found[slot]
        shared = aliases.shared_in([entry.record.objects for entry in found.values()])
        tokens: dict[int, int] = {}
        for slot, entry in found.items():
            if not (others and slot in others) and self._is_lasting(slot, entry.record, look):
                entry = found[slot] = entry._replace(record=self._move_to_blob(slot, entry.record, shared))
            if shared or entry.links:
                found[slot] = entry._replace(links=aliases.links_of(entry.record.objects, shared, tokens))
        return found

    def last_entries(self, slots: Iterable[Slot | None]) -> list[Entry]:
        """Those of the last commit, for the variables of a function that has returned since."""
        found = [(slot, slot.record) for slot in slots if slot is not None and slot.record is not None]
        live = self._context.blobs.live
        found = [(slot, record) for slot, record in found if record.tree != LATER.tree and record.blobs <= live]
        return [Entry(slot.place, self._flags(slot, record), record) for slot, record in found]

    def _flags(self, slot: Slot, record: Record) -> int:
        """The sum is written out, because operations on `Flag` are slow."""
        flags = (slot.first_traits is not None) + 2 * (not slot.is_rebound)
        is_made_again = slot.is_rebuilt and slot.rebuilt_in is None
        flags += 4 * (is_made_again if self._is_boundary else not slot.is_new_in_loop)
        flags += 8 * slot.is_setting + 16 * slot.is_rebuilt + 32 * slot.is_read + 64 * slot.is_changed_in_loop
        if slot.first_traits is None and slot.traits.kind is Kind.TENSOR:
            flags += 256 * slot.owner.holder.is_buffer(slot.name)
        is_optional = not slot.rules.is_scripts and (record.gaps or record.needs) and _TOO_LARGE not in record.gaps
        return int(flags + 512 * bool(is_optional))

    def _record(self, slot: Slot, value: Any, look: Look) -> Record | None:
        """None if a restart needs none."""
        record = slot.record
        slot.is_record_valid &= slot.blob is None or record is None or slot.blob in self._context.blobs.live
        is_skipped = slot.is_watched and slot.is_deferred and not slot.is_record_valid
        if is_skipped and not look.is_commit and not (self._is_loop_start and slot.is_read):
            return LATER
        if is_skipped and look.is_light and look.is_commit and not slot.is_assumed and record is not None:
            return Record(dumps(["lost", UNSEEN]), blobs=record.blobs)
        if not slot.is_record_valid:
            slot.blob = None
            record = self._encode(slot, value, look)
            if record is not None and (record.gaps or record.needs):
                record = self._judge_gaps(slot, record, value, look)
            slot.awaits_blob = record is not None and record.weight > 0
            # Its parts are views of the script's memory.
            later = record and LATER._replace(blobs=record.blobs, has_tensors=record.has_tensors)
            slot.record = later if record and record.parts and not slot.is_record_valid else record
        elif record is not None and slot.is_watched and type(value) is list and len(value) > slot.length:
            record = self._appended(slot, record, value, look)
        if look.is_commit and record is not None and record.gaps and record.tree.startswith(('["lost"', '["iterator"')):
            self._report(slot, record)
        return record

    def _appended(self, slot: Slot, head: Record, items: list[object], look: Look) -> Record | None:
        """For a light tick. If a new item cannot simply be stored, the list gets a comparison after all."""
        if not look.is_commit:
            return LATER
        encoder = Encoder(self._context, slot.path, WEIGHT_MAX, slot.must_create)
        encoder.include(head)
        with contextlib.suppress(TooLarge, *stamps.OF_READING):
            tree = ["appended", json.loads(head.tree), slot.length, encoder.items(items[slot.length :])]
            record = encoder.record(tree)._replace(weight=0, blobs=head.blobs)
            if not record.gaps and record.needs == list(head.needs):
                return record
        slot.is_assumed = slot.is_deferred = False
        slot.compare(items, look)
        slot.is_record_valid = False
        return self._record(slot, items, look)

    def _encode(self, slot: Slot, value: Any, look: Look) -> Record | None:
        kind = slot.traits.kind
        holder = slot.owner.holder
        is_computed = (slot.is_read and holder.is_in_data) or (kind is Kind.TENSOR and _is_result(value))
        is_count = slot.traits.of is int and slot.is_count
        if is_computed and not slot.rules.is_scripts and kind is not Kind.GENERATOR and not is_count:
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
        is_cache = holder.is_in_data and slot.traits.container is dict and (slot.is_read or slot.rules.is_filled)
        limit = _CACHE_MAX if is_cache else _REBUILT_MAX if is_fresh else WEIGHT_MAX
        slot.is_record_valid = not slot.is_watched
        has_pieces = slot.has_grown or slot.stamp.item_cost > slot.stamp.byte_cost
        at_once = self.defers and slot.is_watched and slot.is_deferred and look.is_commit
        blocks = Blocks(look.stamper, slot.blocks or {}, has_pieces, look.is_chance, at_once)
        slot.blocks = blocks.found
        try:
            encoder = Encoder(self._context, slot.path, limit, slot.must_create, blocks)
            # A parameter group belongs to its optimizer, also after the script has given it a name.
            may_be_group = slot.is_rebound and slot.traits.container is dict and dict.__contains__(value, "params")
            tree = encoder.encode(value, is_owner=slot.is_watched and not may_be_group)
            has_order = slot.first_order is not None and tree[0] == "list"
            if has_order and not np.array_equal(ids_of(value), slot.first_order[0]):
                tree = ["replaced", tree]
            elif slot.first_tensors is not None:
                # A tensor may be a view of other data, so a restart fills only those that have kept their places.
                first = [id(reference()) for reference in slot.first_tensors]
                tree = ["filled", tree] if list(map(id, tensors_in(value) or ())) == first else tree
            return encoder.record(tree)
        except TooLarge:
            if not (is_cache or is_fresh):
                return Record("", gaps=[_TOO_LARGE])
            slot.is_record_valid = True
            return None if is_cache else Record(dumps(["checked", checksum(value, reads_device=True)]))
        except stamps.OF_READING as error:
            return Record("", gaps=[f"reading it raises {type(error).__name__}"])

    def _order(self, slot: Slot, items: list[object], look: Look) -> Record | None:
        """For a list that has its first items in another order."""
        if (order := order_of(slot, items)) is None:
            return None
        if look.stamper.stamp([items[at] for at in np.argsort(order).tolist()]) != slot.first_order[1]:
            return None
        slot.is_record_valid = True
        return Record('["order"]', order.astype("<i4").tobytes(), weight=4 * len(order))

    def _judge_gaps(self, slot: Slot, record: Record, value: object, look: Look) -> Record | None:
        if slot.is_rebuilt and slot.rebuilt_gaps is None:
            slot.rebuilt_gaps = len(record.gaps)
        is_state = record.tree.startswith('["state"')
        can_fill = slot.is_rebuilt or not slot.is_rebound or (is_state and slot.first_traits is slot.traits)
        allowed = (slot.rebuilt_gaps or 0) if slot.is_rebuilt else 0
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
        is_foreign = not (slot.rules.is_scripts or _TOO_LARGE in record.gaps)
        is_foreign |= holder.saves_itself or slot.name in slot.owner.temporaries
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

    def _is_lasting(self, slot: Slot, record: Record, look: Look) -> bool:
        """Whether its new record becomes a blob."""
        if not record.weight:
            return False
        if self._is_loop_start or not look.is_commit:
            return self._is_loop_start and slot.is_read and record.weight > MARKED_MAX
        if slot.is_watched and slot.is_assumed and self.defers:
            return True
        is_quiet = not (slot.is_watched and slot.is_hot) and slot not in look.touched
        return is_quiet and look.is_chance and record.weight > _INLINE_MAX

    def _move_to_blob(self, slot: Slot, record: Record, shared: set[int]) -> Record:
        """Later commits reuse the result until a stamp differs."""
        slot.blob = self._context.blobs.put(record.packed())
        # An id that no commit confirms could pass to another object.
        objects = {number: one for number, one in record.objects.items() if one in shared or one == slot.identity}
        reference = Record(dumps(["blob", slot.blob]), needs=record.needs, has_tensors=record.has_tensors)
        slot.record = reference._replace(objects=objects, numbered=record.numbered, blobs=record.blobs | {slot.blob})
        slot.is_record_valid = True
        slot.awaits_blob = False
        return slot.record


def note_written(slot: Slot, flags: int) -> None:
    """A restart has given the slot a stored value. The next commit must store it as the last one has."""
    slot.is_changed = slot.owner.is_stale = True
    slot.is_setting = bool(flags & Flag.SETTING)
    slot.is_new_in_loop = not flags & Flag.SAME_IN_LOOP
    slot.is_changed_in_loop = bool(flags & Flag.CHANGED_IN_LOOP)
    slot.is_read |= bool(flags & Flag.READ)
    slot.is_of_process = slot.is_clock_reading = False


def order_of(slot: Slot | None, items: object) -> np.ndarray | None:
    """For each item of a list, its position at the first loop. None if the slot has other items now."""
    if slot is None or slot.first_order is None or type(items) is not list or len(items) != len(slot.first_order[0]):
        return None
    first = slot.first_order[0]
    now = ids_of(items)
    by_first = np.argsort(first, kind="stable")
    by_now = np.argsort(now, kind="stable")
    order = np.empty(len(now), np.int64)
    order[by_now] = by_first
    return order if np.array_equal(first[by_first], now[by_now]) else None


def _is_result(tensor: Any) -> bool:
    with variables.without_overrides():
        return tensor.grad_fn is not None
