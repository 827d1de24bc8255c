"""Notices which names of a holder have changed. This runs at each commit, so it does little for those that have not."""

from __future__ import annotations

import enum
import functools
import weakref
from collections.abc import Collection, Mapping
from typing import Any

from evershard._local_state.table import Stored
from evershard._run.values import sealing
from evershard._run.values.blobs import Block
from evershard._run.values.decoding import ABSENT
from evershard._run.values.encoding import Context, Record, dumps
from evershard._run.values.holders import Holder, entries_of
from evershard._run.values.kinds import OWNED, SCALARS, Kind, Traits
from evershard._run.values.stamps import Stamp, Stamper

#: A dict with more entries is one value.
ENTRIES_MAX = 256
#: These can change in place.
_MUTABLE = (*OWNED, Kind.MODULE)
#: The outermost loop and the epoch, or None between two outermost loops.
Epoch = tuple[int, int] | None


class Phase(enum.Enum):
    """What the script has done since the last look."""

    #: Code before a loop, which a restart inside that loop runs again.
    REPEATED = enum.auto()
    #: A read of the loop's data.
    READING = enum.auto()
    #: The loop's body.
    BODY = enum.auto()
    #: Anything else, such as the end of an epoch.
    OTHER = enum.auto()


class Look:
    """One pass over all slots."""

    def __init__(self, context: Context, phase: Phase = Phase.OTHER, epoch: Epoch = None, is_light: bool = False):
        self.context = context
        self.stamper = Stamper(context.known)
        self.phase = phase
        self.epoch = epoch
        #: Whether a tick stores its values, and whether their blocks get a chance to become blobs.
        self.is_commit = self.is_chance = False
        #: Whether it leaves out the deferred values. See deferral.py.
        self.is_light = is_light
        #: Whether the preceding code has run for the first time, and a restart would run it with the same values.
        self.sees_settings = False
        #: The slots that differ from the first loop's start, with their values, and those changed since the last look.
        self.changed: list[tuple[Slot, Any]] = []
        self.touched: list[Slot] = []
        self.watched: dict[Slot, object] = {}


class Slot:
    """One name of a holder. It keeps no value alive, except numbers and texts."""

    is_changed = False
    #: Whether it no longer has its first object, and whether it no longer has that of the loop's start.
    is_rebound = False
    is_new_in_loop = False
    #: Whether it follows the changes inside its object. Another slot or holder may do that.
    is_watched = False
    #: Whether it is a number or text that repeated code has set once, as in ``limit = args.limit``.
    is_setting = False
    #: Whether reading the data changes it, and whether the latest loop's body has.
    is_read = False
    is_changed_in_loop = False
    #: Whether the loop's body had changed it at its latest stamp there, and whether that had only appended items.
    is_hot = has_grown = False
    #: Whether a commit has stored it without a new stamp.
    is_presumed = False
    #: Whether light looks leave it out, and whether they assume that it has at most grown.
    is_deferred = is_assumed = False
    #: Whether it is an integer to which each read of the data adds at most 1.
    is_count = True
    #: Whether the script has made its first value from the model, and whether that is the path of a file to come.
    is_from_model = is_output = False
    #: Whether repeated code has made its object, when, and with how many gaps.
    is_rebuilt = False
    was_rebuilt = False
    rebuilt_in: Epoch = None
    rebuilt_gaps: int | None = None
    #: Whether its object has changed in place since then.
    is_modified = False
    #: Whether an earlier start in this process has left its object, so that it has lost nothing.
    is_survivor = False
    #: The name in a stored state, if `name` could be a secret.
    alias: str | None = None
    entries: Entries | None = None
    stamp = Stamp(b"", [], 0, 0)
    #: That of a list at its stamp.
    length = 0
    #: For a list: the ids of its first items, and its first stamp.
    first_order: Any = None
    #: Its tensor or array, whose id a view of other memory may reuse. For a container: its first ones, if they are few.
    reference: weakref.ref[Any] | None = None
    first_tensors: list[weakref.ref[Any]] | None = None
    #: The rest belongs to records.py.
    record: Record | None = None
    is_record_valid = False
    awaits_blob = False
    must_create = False
    blob: Stored | None = None
    blocks: dict[object, Block] | None = None
    #: And these to rules.py.
    rules: Any = None
    is_of_process = is_clock_reading = False

    def __init__(self, owner: Entries, name: str, value: object, traits: Traits):
        self.owner = owner
        self.name = name
        self.identity = id(value)
        self.traits = traits
        #: That of its first value. None if it did not exist.
        self.first_traits: Traits | None = None if value is ABSENT else traits
        #: Holding a number keeps its id from being reused.
        self.held = value if traits.kind in (Kind.SCALAR, Kind.TEXT) else ABSENT
        self.first = self.held

    @property
    def path(self) -> str:
        holder = self.owner.holder
        return holder.path + holder.step_to(self.alias or self.name)

    @property
    def title(self) -> str:
        return self.owner.holder.title or self.path

    @functools.cached_property
    def place(self) -> str:
        """That of its entry."""
        return dumps([self.owner.holder.label, self.alias or self.name, self.title])

    @property
    def cost(self) -> int:
        return self.stamp.item_cost + self.stamp.byte_cost

    def first_value(self) -> Any:
        """None if it has another one by now."""
        found = None if self.is_rebound else self.owner.holder.read()
        value = None if found is None else found.get(self.name)
        return value if id(value) == self.identity else None

    def watch(self, value: object, look: Look) -> None:
        self.is_watched = True
        if self.traits.kind is Kind.TENSOR or self.traits.kind is Kind.ARRAY:
            self.reference = weakref.ref(value)
        if not self._presumes(look):
            self.compare(value, look)

    def check(self, value: Any, look: Look) -> None:
        is_other = self.reference is not None and self.reference() is not value
        if is_other or id(value) != self.identity or type(value) is not self.traits.of:
            self._rebind(value, look)
        elif self.entries is not None:
            if not self.entries.refresh_dict(value, look):
                self.entries = None
                self._note_change(look)
                self.watch(value, look)
        elif self.is_watched:
            self._check_contents(value, look)
        if self.is_watched:
            look.watched[self] = value
        if self.is_changed:
            look.changed.append((self, value))

    def begin_loop(self, epoch: Epoch) -> None:
        self.is_new_in_loop = self.is_changed_in_loop = False
        if self.traits.kind is Kind.ITERATOR and (self.is_rebuilt or not self.is_rebound):
            self.is_read = False
        if self.is_rebuilt and self.rebuilt_in not in (None, epoch):
            # A restart does not repeat the code of an earlier epoch.
            self.is_rebuilt = self.is_record_valid = False

    def forget(self) -> None:
        """Its variable is a temporary at this point."""
        self.identity = 0
        self.is_rebound = True
        self.entries = self.record = self.blocks = self.reference = None
        self.is_record_valid = self.is_watched = False

    def _check_contents(self, value: Any, look: Look) -> None:
        if self.is_assumed and look.is_light:
            growth = len(value) - self.length if type(value) is list else 0
            can_append = self.has_grown and self.is_record_valid and self.blob is not None
            if not (look.is_commit and (self.awaits_blob or growth < 0 or (growth and not can_append))):
                return
        if not self._presumes(look) and self.compare(value, look):
            self.is_modified |= look.phase is not Phase.REPEATED
            self._note_change(look)

    def _presumes(self, look: Look) -> bool:
        """A value that the last steps have changed is stored again, so it needs a stamp only now and then."""
        is_stored = look.is_commit and look.phase is Phase.BODY and not (look.is_chance or self.is_record_valid)
        is_expected = self.is_hot and self.is_changed_in_loop and not self.is_assumed
        presumes = is_expected and (is_stored or (self.is_deferred and look.is_light))
        self.is_presumed |= presumes
        return presumes

    def compare(self, value: Any, look: Look) -> bool:
        """Renews the stamp. Returns whether it differs."""
        stamp = look.stamper.stamp(value)
        differs = stamp != self.stamp
        if look.phase is Phase.BODY:
            is_longer = type(value) is list and len(value) > self.length
            self.has_grown &= not differs
            self.has_grown |= is_longer and look.stamper.stamp(value[: self.length]) == self.stamp
            self.is_hot = differs
        self.is_record_valid &= not self.is_presumed
        self.is_presumed = False
        self.stamp = stamp
        self.length = len(value) if type(value) is list else 0
        return differs

    def _rebind(self, value: Any, look: Look) -> None:
        traits = self.traits if type(value) is self.traits.of else look.context.known.traits_of(value)
        held = self.held
        if look.phase is Phase.READING or look.phase is Phase.BODY:
            self.is_count &= type(value) is type(held) is int and 0 <= value - held <= 1
        is_flat = traits.kind is Kind.SCALAR or traits.kind is Kind.TEXT
        is_equal = is_flat and traits is self.traits and are_equal(held, value)
        self.identity = id(value)
        self.traits = traits
        self.held = value if is_flat else ABSENT
        if is_equal:
            return
        was_changed = self.is_changed
        self.is_rebound = self.is_new_in_loop = True
        self.is_watched = self.is_modified = self.must_create = self.is_assumed = False
        self.is_rebuilt = look.phase is Phase.REPEATED
        self.was_rebuilt |= self.is_rebuilt
        self.rebuilt_in = look.epoch
        self.entries = self.first_order = self.first_tensors = self.reference = self.rebuilt_gaps = None
        self._note_change(look)
        if is_flat:
            self.is_setting = look.sees_settings and not was_changed and looks_chosen(value)
        elif (traits.kind in _MUTABLE or traits.is_own) and look.context.known.label_of(value) is None:
            self.watch(value, look)

    def _note_change(self, look: Look) -> None:
        self.is_changed = self.awaits_blob = True
        self.is_setting = self.is_record_valid = False
        if look.phase is Phase.BODY:
            self.is_changed_in_loop = True
        elif look.phase is Phase.READING:
            self.is_read = True
        look.touched.append(self)


class Entries:
    """The slots of one holder. A name that is not followed has None."""

    def __init__(self, holder: Holder):
        self.holder = holder
        self.slots: dict[str, Slot | None] = {}
        #: The variables that are temporaries at the script's present place, and those at the start of its loop.
        self.temporaries: Collection[str] = ()
        self.temporaries_in_loop: frozenset[str] | None = None
        #: Whether the list of the slots that need a check, although no name has another object, is outdated.
        self.is_stale = True
        self._ids: list[int] = []
        self._names: list[str] = []
        self._active: list[Slot] = []
        self._known_temporaries: Collection[str] = ()

    def follows(self, name: object, context: Context) -> bool:
        holder = self.holder
        if type(name) is not str or name.startswith(("__", "@", ".")) or name in holder.skipped:
            return False
        return (not holder.only or name in holder.only) and not context.is_harmless(holder.path + holder.step_to(name))

    def refresh(self, values: Mapping[str, Any], look: Look) -> None:
        ids = list(map(id, values.values()))
        names = list(values)
        if ids == self._ids and names == self._names and self.temporaries is self._known_temporaries:
            if self.is_stale:
                self.is_stale = False
                followed = (slot for slot in self.slots.values() if slot is not None and slot.identity)
                self._active = [slot for slot in followed if slot.is_changed or slot.is_watched or slot.entries]
            for active in self._active:
                active.check(values.get(active.name, ABSENT), look)
            return
        slots = self.slots
        temporaries = self.temporaries
        for name, value in values.items():
            if name not in slots and name not in temporaries:
                is_followed = self.follows(name, look.context)
                slots[name] = Slot(self, name, ABSENT, look.context.known.traits_of(ABSENT)) if is_followed else None
            if (slot := slots.get(name)) is None:
                continue
            is_same = id(value) == slot.identity and type(value) is slot.traits.of
            # A library may still use the first object of a variable that the script does not read again.
            if name in temporaries and (not is_same or slot.is_rebound or slot.traits.kind is Kind.ITERATOR):
                slot.forget()
            elif slot.is_changed or slot.is_watched or slot.entries or not is_same:
                slot.check(value, look)
        for slot in filter(None, map(slots.get, slots.keys() - values.keys())):
            if self.holder.has_variables or slot.first_traits is None:
                slot.forget()
            else:
                slot.check(ABSENT, look)
        self._ids = ids
        self._names = names
        self.is_stale = True
        self._known_temporaries = temporaries

    def refresh_dict(self, mapping: object, look: Look) -> bool:
        """Returns False once the dict must count as one value: it has lost a key, or has got an unusual one."""
        values = entries_of(mapping)
        names = list(values)
        if names != self._names:
            known = list(self.slots)
            has_grown = len(names) <= ENTRIES_MAX and set(map(type, names)) <= {str} and names[: len(known)] == known
            if not (has_grown and all(map(sealing.is_name, names[len(known) :]))):
                return False
        self.refresh(values, look)
        return True


def are_equal(old: object, new: object) -> bool:
    """Only numbers and texts are compared."""
    return old is new or (type(old) is type(new) and (type(new) in SCALARS or type(new) is str) and old == new)


def looks_chosen(value: object) -> bool:
    """A number with many digits is a measurement, which a restart may not repeat."""
    return type(value) is not float or float(f"{value:.8g}") == value
