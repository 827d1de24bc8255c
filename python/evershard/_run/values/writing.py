"""Writes stored values back into a restarted script."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from evershard._local_state.table import Stored
from evershard._run.loaders.checksums import checksum
from evershard._run.values import records, stamps
from evershard._run.values.aliases import Linker
from evershard._run.values.decoding import ABSENT, Decoder
from evershard._run.values.encoding import Context, Record
from evershard._run.values.holders import FrameHolder
from evershard._run.values.kinds import SCALARS, Kind
from evershard._run.values.records import Entry, Flag
from evershard._run.values.rules import Judge
from evershard._run.values.sealing import Lost
from evershard._run.values.slots import Entries, Slot, are_equal
from evershard._torch.compat.reductions import Unsupported

#: What a restart only verifies.
_VERIFIED = ('["other"', '["checked"', '["iterator"')
_KEEPS_OBJECT = Flag.FIRST_OBJECT | Flag.SAME_IN_LOOP


class Written(NamedTuple):
    entries: Entries
    name: str
    entry: Entry
    #: False if the script had the value already.
    is_new: bool


class Failure(NamedTuple):
    entry: Entry
    reason: str


class Outcome(NamedTuple):
    written: list[Written]
    lost: list[Failure]
    #: The titles of those for which the script has no place.
    placeless: list[str]


class Writer:
    """`by_label` has the holders of this start."""

    def __init__(self, context: Context, judge: Judge, by_label: Mapping[str, Entries]):
        self._context = context
        self._judge = judge
        self._by_label = by_label
        #: The slots that the code before a loop has changed in this start.
        self.set_again: set[Slot] = set()
        self.linker = Linker()
        #: The labels of the holders that get nothing.
        self.excluded: set[str | None] = set()
        #: Whether the script's source, and the type of its model's device, differ from those of the stored state.
        self.is_edited = self.has_moved = False

    def wants(self, entry: Entry) -> bool:
        label, _, title = entry.names
        return not self._context.is_harmless(title) and label not in self.excluded

    def slot_of(self, entry: Entry) -> Slot | None:
        place = self.place_of(entry)
        return place and place[0].slots.get(place[1])

    def write(self, stored: Sequence[Entry], spared: Collection[Slot] = ()) -> Outcome:
        """It binds no name before it has made all values, because one may refer to another's first object."""
        outcome = Outcome([], [], [])
        bindings: list[tuple[Written, object]] = []
        self.linker.shared.clear()
        # The places that keep their objects come first, so that other names of those get them.
        for entry in sorted(stored, key=lambda one: bool(one.links) and not one.flags & _KEEPS_OBJECT):
            if not self.wants(entry) or self._has_own_path(entry):
                continue
            if (place := self.place_of(entry)) is None or self._is_constant(entry):
                outcome.placeless.append(entry.names[2])
                continue
            entries, name, current = place
            slot = entries.slots.get(name)
            if not entries.follows(name, self._context) or (slot is not None and (slot.is_survivor or slot in spared)):
                continue
            if entry.flags & Flag.SETTING and slot in self.set_again:
                outcome.written.append(Written(entries, name, entry, is_new=False))
                continue
            self.linker.begin(entry.links)
            device = current.device if self.has_moved and type(current) is torch.Tensor else None
            try:
                value = self._value_of(entry.record, slot, self._fillable(entry, slot, current), device)
            except (Lost, Unsupported, *stamps.OF_READING) as error:
                reason = str(error) if isinstance(error, (Lost, Unsupported)) else f"writing it raises {error!r}"
                outcome.lost.extend([] if entry.flags & Flag.OPTIONAL else [Failure(entry, reason)])
                continue
            is_equal = are_equal(value, current)
            is_filled = type(value) not in SCALARS and type(value) is not str
            is_new = (is_filled or not is_equal) and not entry.record.tree.startswith(_VERIFIED)
            written = Written(entries, name, entry, is_new)
            if is_equal:
                outcome.written.append(written)
            else:
                bindings.append((written, value))
        for written, value in bindings:
            holder = written.entries.holder
            if value is ABSENT:
                holder.delete(written.name)
            elif not holder.write(written.name, value, bool(written.entry.flags & Flag.BUFFER)):
                outcome.placeless.append(written.entry.names[2])
                continue
            outcome.written.append(written)
        return outcome

    def place_of(self, entry: Entry) -> tuple[Entries, str, Any] | None:
        """Its holder, its name, and the present value or `ABSENT`."""
        label, name, _ = entry.names
        known = self._context.known
        entries = self._by_label.get(label) or self._by_label.get(known.present(label))
        if entries is None or (values := entries.holder.read()) is None:
            return None
        if name.startswith("#"):
            label = entries.holder.label
            name = known.former_labels.get(f"{label}.{name}", name).removeprefix(f"{label}.")
            name = next((slot.name for slot in entries.slots.values() if slot is not None and slot.alias == name), name)
        is_removed = entry.flags & Flag.INITIAL and name not in entries.slots and name not in values
        return None if is_removed else (entries, name, values.get(name, ABSENT))

    def _has_own_path(self, entry: Entry) -> bool:
        """A text that has never changed is the path of a file. It returns only if the script's own path has none."""
        if not (entry.flags & Flag.FIRST_OBJECT and entry.record.tree.startswith(('["text"', '["path"'))):
            return False
        slot = self.slot_of(entry)
        return not (slot is not None and slot.is_output and os.path.exists(str(json.loads(entry.record.tree)[1][0])))

    def _is_constant(self, entry: Entry) -> bool:
        """Code that the analysis does not see may assign a global, so only an edit can have made it a constant."""
        if (slot := self.slot_of(entry)) is None or slot.first_traits is None or slot.is_from_model or slot.is_output:
            return False
        is_certain = self.is_edited or isinstance(slot.owner.holder, FrameHolder)
        is_rebinding = not entry.flags & Flag.FIRST_OBJECT or slot.traits.kind in (Kind.SCALAR, Kind.TEXT)
        return is_certain and is_rebinding and self._judge.rules_of(slot).is_constant

    def _fillable(self, entry: Entry, slot: Slot | None, current: object) -> object:
        """The present object, if it stands for the stored one. Other names may refer to it then."""
        if slot is None or current is ABSENT:
            return ABSENT
        known = self._context.known
        if not slot.is_rebound:
            has_state = known.traits_of(current).kind in (Kind.STATEFUL, Kind.MODULE)
            return current if entry.flags & Flag.FIRST_OBJECT or has_state else ABSENT
        is_own = known.label_of(current) is None and not any(part is current for part in known.parts().values())
        is_state = entry.record.tree.startswith(('["state"', '["blob"')) and known.traits_of(current).has_state
        return current if is_own and (entry.flags & Flag.SAME_IN_LOOP or is_state) else ABSENT

    def _value_of(self, record: Record, slot: Slot | None, current: Any, device: torch.device | None) -> object:
        tree = json.loads(record.tree)
        kind = tree[0] if isinstance(tree, list) else None
        if kind == "blob":
            return self._value_of(Record.unpacked(self._context.blobs.get(Stored(*tree[1]))), slot, current, device)
        if kind == "lost":
            raise Lost(tree[1])
        if kind == "absent":
            return ABSENT
        if kind == "checked":
            if current is ABSENT or checksum(current, reads_device=True) != tree[1]:
                raise Lost("it is too large to store, and the script has not made the same value again")
            return current
        if kind != "order":
            return Decoder(self._context, record, self.linker, device).decode(tree, current)
        stored = np.frombuffer(record.data, "<i4")
        if (present := records.order_of(slot, current)) is None or len(present) != len(stored):
            raise Lost("the list has other items than before")
        current[:] = [current[at] for at in np.argsort(present)[stored].tolist()]
        return self.linker.link(current, current)
