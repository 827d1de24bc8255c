"""Follows a script's loops: stores its changed values with each commit, and writes them back in a restart.

A restart repeats code, so it writes several times::

    for epoch in run.epochs(3):    the values of the epoch's start, before its code
        for b in run.batches(x):   those of the loop's start, before its data is read again; then those of the commit

The dict of `Values.state_dict` is a stored format.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from time import monotonic
from types import ModuleType
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from evershard._local_state.snapshot import pack, unpack
from evershard._local_state.team import Team
from evershard._run.loaders import samples
from evershard._run.loaders.generators import state_of
from evershard._run.loaders.loader_traits import generators_in
from evershard._run.loop.loop import Loop
from evershard._run.loop.progress import Progress
from evershard._run.loop.script_values import ScriptValues
from evershard._run.stored.differences import Differences
from evershard._run.stored.membership import Membership
from evershard._run.stored.position import BEFORE, BROKEN, INSIDE, Place
from evershard._run.values import constants, copies, holders, marks, places, records, syntax
from evershard._run.values.aliases import Linker
from evershard._run.values.blobs import Blobs
from evershard._run.values.deferral import Deferral
from evershard._run.values.encoding import SECRET, Context, Record, dumps
from evershard._run.values.kinds import Kind, Known
from evershard._run.values.late import Late, Unseen, with_late
from evershard._run.values.records import Entry, Flag, Records
from evershard._run.values.rules import Judge
from evershard._run.values.sealing import Sealer
from evershard._run.values.search import Scope
from evershard._run.values.slots import Epoch, Look, Phase, Slot
from evershard._run.values.watching import Watcher, matcher_of
from evershard._run.values.writing import Failure, Outcome, Writer
from evershard._step.holder import Holder
from evershard._torch.compat import imports, variables
from evershard._torch.grad import local_optimizers
from evershard.job import step_of

_LISTED_MAX = 12
_UNSET = '["unset"]'
#: A value that costs each step about this many nanoseconds gets a notice, at this tick.
_NOTICED_COST, _NOTICED_TICK = 16 << 20, 20


class Subject(NamedTuple):
    """What the run knows of its script."""

    member: Membership
    team: Team
    model: nn.Module
    #: These return, by label, the objects that the run keeps, and the containers that it keeps at the moment.
    kept: Callable[[], Mapping[str, object]]
    parts: Callable[[], Mapping[str, object]]
    #: Those of `Run.after_step`.
    functions: Sequence[object]
    scope: Callable[[], Scope]
    #: Whether the script has copied the model since it opened the run, and whether that lacked its trained layers.
    has_copied: bool
    has_copied_unloaded: bool
    #: Whether it has called the model, after which a restart copies trained layers.
    has_called: bool
    #: The files and lines that were running at those uses.
    lines: Collection[tuple[str, int]]
    harmless: Collection[str]
    differences: Differences
    say: Callable[[str], None]


class Values(ScriptValues):
    """Those of one start."""

    def __init__(self, subject: Subject, progress: Progress):
        self._subject = subject
        self._progress = progress
        self._differences = subject.differences
        member = subject.member
        self._blobs = Blobs(member, subject.team, lambda: progress.token)
        known = self._known = Known(variables.Script(is_caller=not progress.is_driven), subject.parts)
        self._context = Context(known, Sealer(member.cluster), self._blobs, subject.model, matcher_of(subject.harmless))
        judge = self._judge = Judge(known, f"{member.cluster.namespace}/{member.name}/{member.rank}")
        self._watcher = Watcher(self._context, judge)
        self._records = Records(self._context, judge, self._refuse)
        self._writer = Writer(self._context, judge, self._watcher.by_label)
        self._deferral = Deferral(subject.team)
        self._late = Late(self._context, self._watcher, self._records, self._deferral, member, self._differences)
        self._marks = marks.Marks()
        self._has_searched = False
        #: Until a restart has arrived: the entries of its commit, and the titles that it has written so far.
        self._committed: list[Entry] = []
        self._written: set[str] = set()
        #: What changes rarely. `_loaded` has that of the stored state, or is None if that has no values.
        self._facts: dict[str, Any] = {"rank": member.rank, "ranks": member.size, "generators": {}, "firsts": {}}
        self._loaded: dict[str, Any] | None = None
        self._did_read_ahead = False
        #: The present length and checksum of the data that `_facts` names.
        self._data_now: Sequence[Any] | None = None
        #: Values that the code before the next loop must make again.
        self._awaited: list[Failure] = []
        self._state: dict[str, Any] | None = None
        self._is_frozen = False
        self._loop: Loop | None = None
        self._epoch: Epoch = None
        self._is_in_last_epoch = False
        #: False in the commits after which no step may follow. An error there would only cost the script its result.
        self._may_raise = False
        self._cleanup = contextlib.ExitStack()
        self._sites: set[object] = set()
        self._ticks = 0
        #: Whether the last look was a complete one, for a tick between two epochs.
        self._is_compared = False
        self._unseen: Unseen | None = None
        #: The paths that the script loads, and that had no file at the first loop.
        self._outputs: list[Slot] = []
        #: The script's hooks at the first loop, and the id that PyTorch's next hook had at the last count.
        self._first_hooks = self._next_hook = 0
        #: The first stamps of the slots whose objects may outlive this start.
        self._lasting: dict[Slot, object] = {}
        #: The titles of the values that a restart would lose.
        self.lost: list[str] = []

    def state_dict(self) -> dict[str, Any]:
        return self._state or {}

    def load_state_dict(self, state: dict[str, Any], is_same_stage: bool = True) -> None:
        facts = json.loads(state["facts"]) if state else {}
        if state and self._owns_blobs(facts):
            self._blobs.adopt_listing(state["blobs"])
        if state and is_same_stage:
            text, data, parts = state["entries"]
            self._committed = records.parse(text, data, [p.cpu() if torch.is_tensor(p) else p for p in parts])
            if name := state.get("light"):
                self._committed = with_late(self._committed, name, facts["rank"], self._subject.member, self._blobs)
            self._deferral.is_eager = facts.get("is_eager", False)
            self._marks.load(state["marks"])
            self._did_read_ahead = state["reads_ahead"]
            self._loaded = facts

    def enter(self, thread: int) -> None:
        self._watcher.thread = thread
        if not self._has_searched:
            self._has_searched = True
            if "*" not in self._subject.harmless:
                self._search()
        groups = (group for one in local_optimizers.existing() for group in vars(one).get("param_groups", ()))
        self._known.optimized = {id(one) for group in groups for one in group["params"]}
        self._loop = None

    def check_data(self, has_epochs_left: bool) -> None:
        now = self._data_now
        self._data_now = None
        if now is not None and (source := self._facts.get("data")):
            facts = samples.compare(source[2:], now, may_grow=has_epochs_left)
            self._differences.compare_data(facts)
            source[2:] = now

    def skip(self, place: Place, is_outer: bool) -> None:
        kind = marks.AFTER_OUTER if is_outer else marks.AFTER_LOOP
        marked = self._marks.place_of(kind)
        if marked is None or marked < place or (not is_outer and marked[:2] != place[:2]):
            return
        # After an earlier loop, the code at least finds what such a loop leaves, and no empty list of losses.
        self._write_mark(kind, Phase.REPEATED, lambda entry: marked == place or entry.flags & Flag.CHANGED_IN_LOOP)

    def begin_outer(self) -> None:
        self._epoch = None
        if self._progress.target is None:
            self._marks.advance()
            for slot in self._watcher.slots():
                slot.is_setting = False
        with self._looking(Phase.REPEATED, may_see_settings=True):
            pass

    def end_outer(self, outer: int) -> None:
        self._mark(marks.AFTER_OUTER, (outer, 0, 0), Phase.OTHER)
        self._epoch = None

    def begin_epoch(self, place: Place, is_last: bool) -> None:
        self._is_in_last_epoch = is_last
        self._epoch = place[:2]
        self._loop = None
        if self._progress.target is None:
            self._mark(marks.EPOCH, place, Phase.OTHER, is_light=self._is_compared)
        elif self._marks.place_of(marks.EPOCH) == place:
            self._write_mark(marks.EPOCH, Phase.OTHER)

    def begin_loop(self, loop: Loop) -> None:
        if loop.is_stateful:
            self._watcher.drop(loop.data)
        for generator in () if loop.is_leased else generators_in(loop.data):
            if (label := self._known.label_of(generator)) in self._facts["generators"]:
                self._facts["generators"][label] = True
        with self._looking(Phase.REPEATED, may_see_settings=not loop.place[2], begins_loop=True) as look:
            if "data" not in self._facts and loop.is_in_epoch and not loop.is_leased and self._progress.target is None:
                parts = set(map(id, self._subject.parts().values()))
                is_kept = not parts.isdisjoint((id(loop.data), id(samples.dataset_of(loop.data))))
                is_untouched = not is_kept and not any(slot.owner.holder.is_in_data for slot, _ in look.changed)
                self._facts["data"] = constants.source_of(loop.data, self._watcher.slots()) if is_untouched else None
            self._require_awaited()
            for slot, _ in look.changed:
                slot.begin_loop(self._epoch)
        if self._progress.target is None:
            self._marks.advance()
        self._loop = loop

    def start_loop(self, loop: Loop, is_resumed: bool) -> None:
        if not is_resumed:
            self._mark(marks.LOOP, loop.place, Phase.REPEATED, is_light=True)
        elif self._marks.place_of(marks.LOOP) == loop.place:
            lost = self._write_mark(marks.LOOP, Phase.REPEATED)
            self._stop_for([one for one in lost if one.entry.record.tree.startswith('["iterator"')])

    def after_first_read(self) -> None:
        with self._looking(Phase.READING):
            pass

    def end_loop(self, loop: Loop) -> None:
        self._mark(marks.AFTER_LOOP if loop.is_in_epoch else marks.AFTER_OUTER, loop.place, Phase.BODY, is_light=True)

    def put_back(self) -> None:
        at = self._progress.at
        is_inside = self._loop is not None and at.moment == INSIDE
        entries = self._committed
        if at.moment != BEFORE:
            # The batches' checksums show whether the data has returned to its place.
            entries = [one for one in entries if not (one.flags & Flag.READ and one.record.tree.startswith('["iter'))]
        doubtful = (one for one in entries if one.flags & Flag.DOUBTFUL and self._writer.wants(one))
        self._stop_for([Failure(one, records.UNSEEN) for one in doubtful])
        with self._looking(Phase.READING if is_inside else Phase.REPEATED, begins_loop=at.moment != BEFORE) as look:
            if self._progress.repeated.has_seen_later and not self._writer.is_edited:
                self._refuse_first_changes(look)
            read = {slot for slot in look.touched if self._did_read_ahead or slot.traits.kind is Kind.ITERATOR}
            outcome = self._write(entries, read if is_inside else ())
        self._blobs.release(self._owns_blobs(self._loaded or {}))
        self._committed = []
        self._writer.set_again.clear()
        self._writer.linker = Linker()
        self._awaited = [one for one in outcome.lost if at.moment == BEFORE and one.entry.flags & Flag.REBUILT]
        self._stop_for([one for one in outcome.lost if one not in self._awaited])
        restored = [title for one in outcome.written if (title := one.entry.names[2]) in self._written]
        parts = [f"has restored {_listed(restored)}"] if restored else []
        parts += [f"has no place for the stored {_listed(outcome.placeless)}"] if outcome.placeless else []
        if parts:
            self._subject.say(", and ".join(parts))
        if at.moment == BROKEN:
            self._state = self._capture(Phase.BODY)

    def before_commit(self) -> None:
        at, loop = self._progress.at, self._loop
        resident = step_of(self._subject.member.join()).resident
        is_step = loop is not None and at.moment == INSIDE and not self._is_frozen
        is_last = loop is not None and self._deferral.has_deferred and loop.is_at_end
        is_light = self._deferral.is_light(resident, not is_step or is_last or self._progress.has_call_at_commit())
        began = monotonic()
        self._unseen = None
        self._deferral.is_in_tick = True
        if not self._is_frozen:
            self._ticks += is_step
            self._may_raise = at.moment == INSIDE or (at.moment == BEFORE and not self._is_in_last_epoch)
            self._records.defers = self._deferral.is_on
            is_in_loop = loop is not None and at.moment != BEFORE
            self._state = self._capture(Phase.BODY if is_in_loop else Phase.OTHER, is_light)
            self._may_raise = False
        self._is_compared = at.moment == BEFORE
        if resident is not None and resident.unseen is not self._unseen:
            # No other thread may commit the previous boundary from now on.
            resident.begin_step()
            resident.unseen = self._unseen
        if isinstance(resident, Holder) and is_step and not is_light:
            resident.spans.compare_seconds = (monotonic() - began) * self._deferral.is_on

    def after_commit(self) -> None:
        self._deferral.is_in_tick = False
        if self._progress.at.moment != BROKEN and not self._is_frozen:
            self._state = None
        self._blobs.after_commit()

    def freeze(self, has_changed: bool) -> None:
        if not self._is_frozen and self._has_searched and (has_changed or self._state is None):
            self._state = self._capture(None)
        self._is_frozen = True

    def close(self) -> None:
        self._cleanup.close()
        self._loop = self._state = self._unseen = None
        self._known.digests.forget_before(sys.maxsize)

    def before_hook(self) -> list[Entry]:
        """The values before a callback's hook, for `changes_since`."""
        with self._looking(Phase.BODY, is_light=True) as look:
            return list(self._records.entries(look, None).values())

    def changes_since(self, before: Sequence[Entry]) -> bytes:
        """The earlier entries of the small values that have changed."""
        old = {entry.place: entry for entry in before}
        now = self.before_hook()
        changed = [new for new in now if new.place not in old or old[new.place].record[:2] != new.record[:2]]
        earlier = [old.get(new.place, new._replace(record=Record(_UNSET)))._replace(links="") for new in changed]
        small = [one for one in earlier if not (one.record.parts or one.record.blobs or one.record is records.LATER)]
        return pack(records.serialize(small))

    def preview(self, changes: bytes) -> None:
        """Shows a restart that has not arrived the values of its commit, as they were before those `changes`."""
        earlier = {entry.place: entry for entry in (records.parse(*unpack(changes)) if changes else ())}
        entries = [earlier.get(entry.place, entry) for entry in self._committed]
        with self._looking(Phase.REPEATED):
            self._write([entry for entry in entries if entry.record.tree != _UNSET])

    def start_again(self, owner: object) -> None:
        """A restart that has not arrived leaves the attributes of this object as the script sets them."""
        self._writer.excluded.add(self._known.label_of(owner))

    def _search(self) -> None:
        subject = self._subject
        watcher = self._watcher
        script = self._known.script
        owners = watcher.search(subject.scope(), subject.kept(), subject.functions, self._adopt)
        for slot, value in owners:
            if slot.traits.kind in (Kind.CONTAINER, Kind.GENERATOR, Kind.ITERATOR):
                is_outside = not (slot.owner.holder.is_in_data or slot.owner.holder.is_in_model)
                slot.is_survivor = is_outside and self._judge.has_survived(value, slot.stamp)
                self._lasting[slot] = slot.stamp
        running = {(call.file, call.line) for call in script.calls(watcher.thread)}
        lines = [one for one in subject.lines if script.has_file(one[0]) and one not in running]
        with watcher.attached(Phase.OTHER if lines else None):
            copies.keep_results(watcher, lines)
            self._outputs = places.outputs(watcher)
            if subject.has_copied or subject.has_called:
                self._keep_copies(copies.keep(subject.model, owners, subject.has_copied))
            self._compare_start()
        self._first_hooks = variables.count_hooks(subject.model, script)
        self._deferral.plan([slot for slot, _ in owners])
        self._cleanup.callback(imports.listen(script.has_file, self._add_module))
        self._import_again((self._loaded or {}).get("modules", []))

    def _add_module(self, module: ModuleType) -> None:
        if self._known.script.has_module(vars(module)):
            self._watcher.add_module(module)
            self._facts["modules"] = sorted({*self._facts.get("modules", []), module.__name__})

    def _import_again(self, names: Sequence[str]) -> None:
        """The script's own modules that an earlier start has imported late. Its source must still name them."""
        for name in names:
            package, _, member = name.rpartition(".")
            sources = map(syntax.text_of, filter(self._known.script.has_file, self._known.files))
            is_named = any(member in text for text in sources) and (not package or package in sys.modules)
            spec = importlib.util.find_spec(name) if is_named else None
            if spec is not None and self._known.script.has_file(spec.origin or "<frozen>"):
                self._add_module(importlib.import_module(name))
            elif (label := holders.module_label(name)) not in self._watcher.by_label:
                lost = [entry for entry in self._committed if entry.names[0] == label]
                self._stop_for([Failure(entry, f"import {name} before the first loop") for entry in lost])

    def _keep_copies(self, rows: Sequence[copies.RowCopy]) -> None:
        """A restart from a state of 0.9.0 cannot tell which copies that start had."""
        earlier = (self._loaded or {}).get("copies", [])
        if self._subject.has_copied_unloaded and (self._loaded is not None or self._progress.target is None):
            copies.refuse_new(rows, {*earlier, *(entry.names[2] for entry in self._committed)}, self._differences)
        self._facts["copies"] = sorted({*earlier, *(slot.title for slot, _, _ in rows if slot.is_from_model)})

    def _adopt(self, label: str, generator: object, is_in_data: bool) -> bool:
        """The run treats these as it does the global generators. A state must have had each from its first loop."""
        generators = self._progress.generators
        if generators.has(generator):
            return True
        state = state_of(generator)
        stored = {} if self._loaded is None else self._loaded["generators"]
        is_in_data = stored.get(label, is_in_data)
        if self._progress.target is not None and label not in stored:
            return False
        if not is_in_data and self._progress.target is not None and self._judge.has_survived(generator, state):
            return False
        generators.add(label, generator)
        self._facts["generators"][label] = is_in_data
        self._judge.note_survivor(generator, state)
        return True

    def _compare_start(self) -> None:
        """With another number of ranks, a script may derive other constants, and read other data."""
        now = self._facts["constants"] = constants.of_model(self._watcher.others, self._judge)
        loaded = self._loaded
        unread = (loaded or {}).get("unreadable", [])
        if unread := [function for function in unread if not self._context.is_harmless(function)]:
            self._differences.stop("values", *_unread("could not", unread))
        device = next((one.device.type for one in self._subject.model.parameters() if type(one) is nn.Parameter), "")
        self._facts.update(source=self._watcher.source(), device=device)
        if loaded is None:
            return
        self._writer.is_edited = loaded.get("source", self._facts["source"]) != self._facts["source"]
        self._writer.has_moved = loaded.get("device", device) != device
        self._facts["hooks"] = loaded.get("hooks", 0)
        is_resized = loaded["ranks"] != self._subject.member.size
        found = places.problems(self._committed, loaded.get("firsts", {}), self._watcher, self._writer, is_resized)
        for cause, remedy in found:
            self._differences.stop("values", cause, remedy)
        if is_resized:
            return
        changing = {"{}.{}".format(*entry.names) for entry in self._committed}
        if labels := constants.differing(loaded.get("constants", {}), now, changing):
            cause = f"has a model with other values of {_listed([now[label][0] for label in labels])} than before"
            remedy = "build the same model, with a seed and without sets, or list in harmless= what may differ"
            self._differences.stop("settings", cause, remedy)
        if "data" in loaded:
            source = self._facts["data"] = loaded["data"]
            source = None if source and "{}.{}".format(*source) in changing else source
            entries = self._watcher.by_label.get(source[0]) if source else None
            if source and entries is not None and (data := (entries.holder.read() or {}).get(source[1])) is not None:
                self._data_now = samples.describe(samples.dataset_of(data))

    @contextlib.contextmanager
    def _looking(
        self, phase: Phase, is_light: bool = False, may_see_settings: bool = False, begins_loop: bool = False
    ) -> Iterator[Look]:
        with self._watcher.attached(phase, begins_loop):
            look = Look(self._context, phase, self._epoch, is_light)
            look.sees_settings = may_see_settings and (self._watcher.sites, begins_loop) not in self._sites
            if look.sees_settings:
                self._sites.add((self._watcher.sites, begins_loop))
            self._look(look)
            if phase is Phase.REPEATED and self._progress.target is not None:
                self._writer.set_again.update(look.touched)
            yield look

    def _look(self, look: Look) -> None:
        self._is_compared = False
        self._watcher.look(look)
        self._deferral.plan(look.watched)

    def _capture(self, phase: Phase | None, is_light: bool = False) -> dict[str, Any]:
        """Without a `phase`, the script has left its loops, and the state must still serve the last of them."""
        watcher = self._watcher
        loop = self._loop if phase is not Phase.OTHER else None
        look = Look(self._context, phase or Phase.OTHER, self._epoch, is_light)
        look.is_commit = True
        look.is_chance = not is_light and self._deferral.may_commit and self._blobs.has_chance
        for slot in self._outputs:
            if not slot.is_changed and places.has_file(slot.first):
                slot.is_changed = slot.owner.is_stale = True
        with watcher.attached(phase):
            self._look(look)
            found = self._records.entries(look, None if loop is None else loop.data)
            entries = [*found.values(), *(self._records.last_entries(watcher.returned()) if phase is None else ())]
        if look.is_chance:
            self._known.digests.forget_before(look.stamper.visit)
        self._note_facts(look, found, is_step=phase is Phase.BODY)
        if watcher.unreadable:
            self._facts["unreadable"] = watcher.unreadable
            self._complain(*_unread("cannot", watcher.unreadable), self._may_raise)
        for slot, value in look.changed if self._lasting else ():
            if slot in self._lasting and slot.record is not None:
                stamp = self._lasting.pop(slot)
                if not (slot.is_rebound or slot.record.has_tensors):
                    self._judge.note_survivor(value, stamp)
        self._blobs.note_used([self._marks.blobs, *(entry.record.blobs for entry in entries if entry.record.blobs)])
        # Nothing removes a blob that no commit has named.
        resident = step_of(self._subject.member.join()).resident
        if self._blobs.send(look.is_chance) and isinstance(resident, Holder):
            resident.spans.hurry()
        # A value that no commit stores needs no comparison.
        deferred = [pair for pair in look.watched.items() if is_light and pair[0].is_deferred]
        deferred = [(slot, value) for slot, value in deferred if slot in found or not slot.is_changed]
        name = f"{self._progress.token}/{self._ticks}" if deferred else ""
        if deferred and loop is not None:
            self._unseen = Unseen(self._late, name, loop, found, deferred)
        return {
            "entries": records.serialize(entries),
            "marks": self._marks.packed,
            "facts": dumps(self._facts),
            "blobs": self._blobs.listing,
            "reads_ahead": loop is not None and loop.reads_ahead,
            "light": name,
        }

    def _note_facts(self, look: Look, found: Mapping[Slot, Entry], is_step: bool) -> None:
        self._facts["is_eager"] = self._deferral.is_eager
        for slot, entry in found.items():
            if entry.flags & Flag.INITIAL.value and entry.place not in self._facts["firsts"]:
                self._facts["firsts"][entry.place] = places.first_of(slot)
        stored = self._facts.get("hooks", 0)
        is_counted = is_step and (stored or self._next_hook != RemovableHandle.next_id)
        if is_counted and not self._context.is_harmless("hooks"):
            count = variables.count_hooks(self._subject.model, self._known.script) - self._first_hooks
            if count < stored and not self._next_hook:
                remedy = "register them before the first loop, or pass harmless=['hooks'] if they change no result"
                self._differences.stop("values", "lacks hooks that an earlier step has registered on its model", remedy)
            self._next_hook = RemovableHandle.next_id
            self._facts["hooks"] = max(count, 0)
        for slot in look.watched if self._ticks == _NOTICED_TICK and is_step else ():
            cost = slot.cost + (found[slot].record.weight if slot in found else 0)
            if cost > _NOTICED_COST and not (slot.is_deferred and self._deferral.is_on):
                self._subject.say(
                    f"compares or stores {slot.title} in each step, which is slow: if it never changes, or no result "
                    f"depends on it, pass harmless={json.dumps([slot.title])}"
                )

    def _mark(self, kind: str, place: Place, phase: Phase, is_light: bool = False) -> None:
        if self._progress.target is not None or self._is_frozen:
            return
        data = None if self._loop is None or kind != marks.LOOP else self._loop.data
        with self._looking(phase, is_light) as look:
            self._marks.put(kind, place, self._records.entries(look, data, is_loop_start=kind == marks.LOOP).values())

    def _write_mark(self, kind: str, phase: Phase, is_wanted: Callable[[Entry], object] = bool) -> list[Failure]:
        """A restart from an older state has no marks once it has passed the place of that state."""
        if self._progress.has_put_back:
            return []
        with self._looking(phase):
            return self._write(list(filter(is_wanted, self._marks.entries(kind, self._committed)))).lost

    def _write(self, entries: Sequence[Entry], spared: Collection[Slot] = ()) -> Outcome:
        """Inside `_looking`. The written values stay changed, even those that equal their initial ones."""
        outcome = self._writer.write(entries, spared)
        self._written.update(one.entry.names[2] for one in outcome.written if one.is_new)
        self._look(Look(self._context, Phase.OTHER, self._epoch))
        for one in outcome.written:
            if (slot := one.entries.slots.get(one.name)) is not None and slot.identity:
                records.note_written(slot, one.entry.flags)
        return outcome

    def _refuse_first_changes(self, look: Look) -> None:
        """No stored value undoes a change that repeated code has made only because of a later ``run.step``."""
        stored = {entry.place for entry in self._committed}
        found = self._records.entries(look, None if self._loop is None else self._loop.data)
        changed = (slot for slot in found if slot in self._writer.set_again and slot.first_traits is not None)
        if titles := [slot.title for slot in changed if found[slot].place not in stored]:
            cause = f"has changed {_listed(titles)} in repeated code that got a later run.step than the first time"
            self._differences.stop("values", cause, "test the epoch or a counter of your own there")

    def _require_awaited(self) -> None:
        missing = []
        for failure in self._awaited:
            entries, name, _ = self._writer.place_of(failure.entry) or (None, "", None)
            if entries is not None and name not in entries.temporaries:
                slot = entries.slots.get(name)
                missing += [] if slot is not None and slot.is_rebound else [failure]
        self._awaited = []
        self._stop_for(missing)

    def _stop_for(self, lost: Sequence[Failure]) -> None:
        if lost:
            titles = list(dict.fromkeys(one.entry.names[2] for one in lost))
            cause = f"could not keep {_listed(titles)} ({'; '.join(dict.fromkeys(one.reason for one in lost))})"
            self._differences.stop("values", cause, self._remedy(titles))

    def _refuse(self, slot: Slot, reason: str) -> None:
        """Text on an older cluster gets only a notice, because a renewed access token is no reason to end a run."""
        self.lost += [slot.title] * (slot.title not in self.lost)
        cause = f"cannot keep {slot.title}, because {reason} ({self._judge.rules_of(slot).line})"
        self._complain(cause, self._remedy([slot.title]), self._may_raise and reason != SECRET)

    def _complain(self, cause: str, remedy: str, may_raise: bool) -> None:
        if may_raise:
            self._differences.stop("values", cause, remedy)
        else:
            self._differences.foresee(cause, remedy)

    def _remedy(self, titles: Sequence[str]) -> str:
        keep = "keep= of run_trainer()" if self._progress.is_driven else "run.keep() or run.state"
        harmless = json.dumps(titles[:_LISTED_MAX])
        return f"create it before the first loop and use {keep}, or pass harmless={harmless} if it may start again"

    def _owns_blobs(self, facts: Mapping[str, Any]) -> bool:
        """An independent worker that a resize has added starts with the state of the first."""
        return self._subject.team.size > 1 or facts.get("rank") == self._subject.member.rank


def _unread(verb: str, functions: Sequence[str]) -> tuple[str, str]:
    """The cause and its remedy."""
    names = _listed(f"{function}()" for function in functions)
    remedy = f"write dict(locals()) there, or pass harmless={json.dumps(functions)} if its variables may start again"
    return f"{verb} read the variables of {names}, which saves the result of locals()", remedy


def _listed(titles: Iterable[str]) -> str:
    names = list(dict.fromkeys(titles))
    rest = len(names) - _LISTED_MAX
    return ", ".join(names[:_LISTED_MAX]) + f" and {rest} more" * (rest > 0)
