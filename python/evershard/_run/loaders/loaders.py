"""Starts a loop over a loader so that a restart continues it, and later loops, with the same batches."""

from __future__ import annotations

import contextlib
import copy
import itertools
import threading
import warnings
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.utils.data import DataLoader

from evershard._run.loaders import evidence, resizing, seeking
from evershard._run.loaders.carried import OwnGenerators, remember
from evershard._run.loaders.generators import Generators, set_state, state_of
from evershard._run.loaders.leased import LeasedData, origin_of
from evershard._run.loaders.loader_copies import Trial, reread, spare_of, take
from evershard._run.loaders.loader_traits import (
    INDEXED,
    batch_size_of,
    generators_in,
    is_repeatable,
    is_stateful,
    length_of,
    may_carry,
)
from evershard._run.loaders.replays import Replays
from evershard._run.loaders.sampler_epochs import SamplerEpochs
from evershard._run.stored import attempt
from evershard._run.stored.cursor import Cursor
from evershard._run.stored.differences import NEW_DATA, Differences
from evershard._run.stored.membership import Membership
from evershard._run.stored.position import LoopStart
from evershard._torch.compat import libraries, local_state
from evershard._torch.compat.interpreter import live_objects
from evershard.errors import InvalidArgument, StateWarning

_REMEDY = f"{NEW_DATA}. Shuffle with a seed, and read an iterator that outlives an epoch through run.keep()"
_SEEKING_ADVICE = (
    "With seek=True, a batch must depend only on its indices and the generators of PyTorch, NumPy and random: if the "
    "dataset has another generator or a position of its own, use one of those, or leased data"
)
_RANDOM = "it differs between any two reads"
#: By id: the loaders whose persistent workers any run of this process has started.
_with_workers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


class Loaders:
    """What the loaders of one run carry from loop to loop. `memory` is part of the run's state."""

    def __init__(
        self,
        generators: Generators,
        memory: dict[str, Any],
        member: Membership,
        replays: Replays,
        differences: Differences,
    ):
        self.differences = differences
        self.replays, self.epochs = replays, SamplerEpochs(replays.say)
        self.leased = LeasedData(memory.setdefault("leased", {}), differences)
        self._generators, self._memory = generators, memory
        self._name = member.name
        self._rank = member.rank
        self.ranks = member.size
        #: The thread that trains.
        self.thread = threading.get_ident()
        self._own_generators = OwnGenerators(memory.setdefault("generators", {}))
        #: By the loop's place, without the epoch: the epoch, and the loader's state after it.
        self._loops: dict[tuple, tuple] = memory.setdefault("loaders", {})
        self._unclaimed = set(self._loops)
        #: A loader that the script has built before its loops is taken to be the one of the earlier epochs.
        self._early = live_objects(may_carry) if self._loops else {}
        self._started: dict[tuple, Any] = {}
        #: By the keys of `_loops`: the loader that this start has seen there.
        self._users: dict[tuple, Any] = {}

    def skip(self, loader: Any, place: tuple) -> None:
        """Gives the loader the state that it had after the last loop in this place, once after a restart."""
        if (origin := origin_of(loader)) is not None:
            return self.leased.skip(origin, place)
        key, is_known = place[::2], any(one is loader for one in self._users.values())
        self._note_user(loader, key)
        if key not in self._unclaimed or key not in self._loops:
            return
        self._unclaimed.remove(key)
        epoch, state = self._loops[key]
        if is_known and epoch != place[1]:
            # Another loop over the same loader has put it in a later state.
            return
        # After gc.freeze(), no list has the objects that existed by then.
        if epoch == place[1] or id(loader) in self._early or not live_objects(lambda one: one is loader):
            if state is not None and is_stateful(loader):
                loader.load_state_dict(state)
            if libraries.is_prepared(loader) and key in self._memory.get("passes", ()):
                loader.set_epoch(self._memory["passes"][key])
            if isinstance(loader, DataLoader):
                self._prime(loader, place)

    def begin(self, loader: Any, place: tuple, epoch: int | None, seeks: bool) -> tuple[Iterator[Any], LoopStart]:
        """The iterator, and what `resume` needs of this moment. `epoch` is None outside `Run.epochs`."""
        start = self._prepare(loader, place, epoch, seeks)
        return seeking.begin(loader, start.get("seeds"), self._rank, self.thread), start

    def begin_at(self, loader: Any, cursor: Cursor, epoch: int | None, seeks: bool) -> tuple[Iterator[Any], LoopStart]:
        """As `begin`, but after the trained batches of a loop whose start was lost with the local state."""
        start, count = self._prepare(loader, cursor.place, epoch, seeks), cursor.batch or 0
        start.update(cursor.checksums())
        iterator, found, sums = self._replay(loader, start, count)
        if count and (found < count or not sums or any(old != new for _, old, new in sums)):
            start.update({"first": None, "last": None})
            warnings.warn(
                f"run {self._name!r} continues at {cursor.describe()}, but has lost the order of that loop with its "
                f"local state. So the samples of its batches 0 to {count - 1} may be trained twice, and as many others "
                f"left out. To avoid that, use `evershardctl run rewind {self._name}`, or an order that depends only "
                "on the epoch, as that of a DistributedSampler",
                StateWarning,
                stacklevel=1,
            )
        return iterator, start

    def _prepare(self, loader: Any, place: tuple, epoch: int | None, seeks: bool) -> LoopStart:
        own_epochs = {} if libraries.is_prepared(loader) else self.epochs.begin(loader, epoch)
        self.skip(loader, place)
        if libraries.is_prepared(loader):
            own_epochs = self.epochs.begin(loader, epoch)
        self._memory["ranks"] = self.ranks
        start = self._describe(loader, self._adopt(loader))
        if own_epochs:
            start["epochs"] = own_epochs
        if seeks and (seeds := seeking.seeds_for(loader, place)):
            start["seeds"] = seeds
        self._note_start(loader, place)
        return start

    def resume(
        self, loader: Any, place: tuple, start: LoopStart, count: int, state: Any, seeks: bool
    ) -> tuple[Iterator, int]:
        """An iterator after `count` batches, and that number for today's ranks. This changes the generators."""
        self._unclaimed.discard(place[::2])
        self._note_user(loader, place[::2])
        if start["has_workers"] and state is None:
            self._prime(loader, place)
        self._rewind(start, self._adopt(loader))
        self._note_start(loader, place)
        facts = evidence.sizes_of(loader, start)
        self._memory["ranks"] = self.ranks
        if start["ranks"] != self.ranks:
            count = self._resize(loader, start, count)
            state = None
            facts = []
        start.update({"length": length_of(loader), "batch_size": batch_size_of(loader)})
        if seeks and state is not None:
            raise InvalidArgument(
                f"run {self._name!r} is inside a loop that a loader with a state has begun, so another loader cannot "
                "seek in it: finish this loop with that loader, or pass a new stage="
            )
        if seeks and "seeds" not in start and (seeds := seeking.seeds_for(loader, place)):
            start.update({"seeds": seeds, "first": None, "last": None})
            self._give_up("the batches", "seek=True is new, and changes the dataset's random numbers")
        if state is not None:
            compared = self._compare_stateful(loader, start, trial := self._trial(loader, start))
            # The first batch of each worker repeats in any case.
            is_proven = len(compared) > 0 and count > getattr(loader, "num_workers", 0)
            has_rest = not isinstance(loader, DataLoader) or count != start["length"]
            if not self._report(facts + compared) and has_rest and not is_proven:
                self._check_continuation(loader, trial)
            is_over = libraries.ends_pass(loader, state)
            loader.load_state_dict(state)
            if libraries.is_prepared(loader):
                # It starts its pass only at the first batch, when the generators are those of the commit.
                local_state.spare_generators(libraries.base_of(loader), [torch.default_generator])
            return iter(() if is_over else loader), count
        check_streams = attempt.begin_replay()
        iterator, found, sums = self._replay(loader, start, count)
        check_streams(found < count)
        if start["has_workers"] and "seeds" not in start and any(old != new for _, old, new in sums):
            # Persistent workers keep generators of their own. Data that they draw differs between any two passes.
            self._rewind(start, self._own(loader))
            iterator, found, again = self._replay(loader, start, count)
            sums = sums if sums == again else []
        if found < count:
            cause = f"had trained {count} batches of this loop, but its data now ends after {found}"
            self.differences.stop("data", cause, _REMEDY)
        else:
            if len(sums) < sum(mark[0] < count for mark in evidence.marks_of(start)):
                self._give_up("the last batch" if sums else "the batches", "the loader draws random numbers")
            self._report(facts + sums, _SEEKING_ADVICE if "seeds" in start else _REMEDY)
        return iterator, count

    def _resize(self, loader: Any, start: LoopStart, count: int) -> int:
        before = start["ranks"]
        count, is_exact = resizing.continue_on(loader, start, count, self.ranks)
        if not is_exact:
            cause = (
                f"has changed from {before} to {self.ranks} ranks inside a loop whose samples it cannot divide again, "
                "so it would skip or repeat some of this epoch"
            )
            remedy = f"finish the loop on {before} ranks, and use a DistributedSampler or leased data"
            self.differences.stop("order", cause, remedy)
        return count

    def position(self, start: LoopStart, state: Any) -> bytes | None:
        """A copy of the state that `resume` will load. It is empty if there is none."""
        return evidence.packed(state) if state is not None and start["ranks"] == self.ranks else b""

    def sample(self, loader: Any) -> LoopStart:
        """What `compare_finished` needs of data that no loop has begun."""
        start: LoopStart = {**self._describe(loader, self._own(loader)), "has_workers": False}
        if type(loader) in INDEXED:
            for index in {0, len(loader) - 1} if len(loader) else ():
                evidence.note_batch(start, index, loader[index])
        elif is_stateful(loader) or is_repeatable(loader):
            with self._reading(loader, "the batches") as shared:
                spare = spare_of(loader, shared) if is_stateful(loader) else evidence.without_workers(loader)
                for batch in itertools.islice(spare, 1):
                    evidence.note_batch(start, 0, batch)
                # This records the seeds that the loader has used.
                self._generators.get()
        return start

    def compare_finished(self, loader: Any, start: LoopStart | None, may_grow: bool = True) -> bool:
        """Compares as much of a finished loop's data as can be read without an effect. Returns if it is outdated."""
        if start is None:
            return False
        if start["ranks"] != self.ranks:
            self._give_up("the batches", f"the number of ranks was {start['ranks']} and is now {self.ranks}")
            return True
        facts, marks = evidence.sizes_of(loader, start, may_grow), evidence.marks_of(start)
        if marks and type(loader) in INDEXED:
            facts += [evidence.compared(mark, loader[mark[0]]) for mark in marks if mark[0] < len(loader)]
        elif marks and is_stateful(loader):
            facts += self._compare_stateful(loader, start, self._trial(loader, start), may_grow)
        elif marks and is_repeatable(loader) and not start["has_workers"]:
            with self._reading(loader, "the first batch"):
                fact = self._read_first(evidence.without_workers(loader), start, self._own(loader))
                if fact is not None and fact[1] != fact[2]:
                    if fact != self._read_first(evidence.without_workers(loader), start, self._own(loader)):
                        raise ValueError(_RANDOM)
                    facts.append(fact)
        elif start["length"] != 0:
            self._give_up("the batches", "reading them might change the loader" if marks else "none was recorded")
        return self._report(facts)

    def _describe(self, loader: Any, own: list[Any]) -> LoopStart:
        length = length_of(loader)
        return {
            "generators": self._generators.get(),
            "own": [state_of(one) for one in own],
            "has_workers": id(loader) in _with_workers or any(one is loader for one in self._started.values()),
            "ranks": self.ranks,
            "length": length,
            "batch_size": batch_size_of(loader),
            "order": resizing.order_of(loader, self.ranks),
            "state": evidence.first_state(loader),
            "state_length": length,
        }

    @contextlib.contextmanager
    def _reading(self, loader: Any, what: str) -> Iterator[list[Any]]:
        """Yields the generators, and resets them afterwards. A read for a comparison must not fail the script."""
        shared = [*self._generators.all, *self._own(loader)]
        states = [state_of(one) for one in shared]
        try:
            yield shared
        except Exception as error:
            self._give_up(what, str(error) or repr(error))
        finally:
            for generator, state in zip(shared, states):
                set_state(generator, state)

    def _give_up(self, what: str, reason: str) -> None:
        """This is no warning, because the script and its data may be unchanged."""
        self.differences.note_unchecked("give run.batches() a list, or a DataLoader with one of PyTorch's samplers")
        self.replays.say(
            f"cannot compare {what} of its data between starts ({reason}): for new data, pass a new stage="
        )

    def _trial(self, loader: Any, start: LoopStart) -> Trial:
        last, shared = start.get("last"), [*self._generators.all, *self._own(loader)]
        return Trial(loader, shared, last[0] if last else 1, self.replays.beat)

    def _compare_stateful(self, loader: Any, start: LoopStart, trial: Trial, may_grow: bool = True) -> list[tuple]:
        facts: list[tuple] = []
        if not isinstance(loader, DataLoader) and (old := start.get("state_length")):
            with self._reading(loader, "the length") as shared:
                new = length_of(loader)
                # The length may depend on the state.
                if new != old and (start["state"] is None or evidence.first_state(loader) != start["state"]):
                    new = length_of(evidence.at_start(loader, start, shared))
                if new is not None and (new < old or not may_grow):
                    facts.append(("the number of batches", old, new))
        if start.get("first"):
            with self._reading(loader, "the first batch") as shared:
                facts += self._compare_first(loader, start, shared)
        else:
            self._give_up("the first batch", "it was not recorded")
        if (last := start.get("last")) and all(old == new for _, old, new in facts):
            with self._reading(loader, "the last batch") as shared:
                if (before := start.get("before_last")) is None:
                    raise ValueError(evidence.NO_STATE)
                facts.append(evidence.fact_of(last, reread(loader, shared, before, last[1], trial)))
        return facts

    def _check_continuation(self, loader: Any, trial: Trial) -> None:
        """Stops for a loader whose state is not enough to continue its pass."""
        is_exact = True
        # The comparison has reported a loader that cannot be copied.
        with self._reading(loader, "the batches"), contextlib.suppress(Exception):
            is_exact = trial.is_exact is not False
        if not is_exact:
            cause = (
                f"would continue with other batches than without the restart, because the state of its "
                f"{type(loader).__name__} does not determine its next batches. Such a state usually lacks the random "
                "generators of the workers or the dataset, or a shuffle buffer"
            )
            self.differences.stop("order", cause, seeking.OTHER_DATA)

    def _compare_first(self, loader: Any, start: LoopStart, shared: list[Any]) -> list[tuple]:
        """Reads the loop's first batch from copies of the loader.

        Loaders differ in what a state from between two passes means, so it is enough that one meaning gives the batch.
        """

        def passes(loads: bool) -> Iterator[tuple | None]:
            spare = evidence.at_start(loader, start, shared) if loads else spare_of(loader, shared)
            if start["has_workers"]:
                iter(spare)
            for _ in range(1 + loads):
                yield self._read_first(spare, start, self._own(loader))

        found = []
        for fact in itertools.chain(passes(True), passes(False)):
            if fact is not None and fact[1] == fact[2]:
                return []
            found.append(fact)
        if list(passes(True)) != found[:2] or (start["has_workers"] and found[0] != found[1]):
            raise ValueError(_RANDOM)
        if not any(found[:2]):
            raise ValueError("a copy of the loader yields nothing")
        return [one for one in found[:2] if one][:1]

    def _read_first(self, spare: Any, start: LoopStart, own: list[Any]) -> tuple | None:
        self._rewind(start, own)
        return next(iter(self._replay(spare, start, 1)[2]), None)

    def _rewind(self, start: LoopStart, own: list[Any]) -> None:
        self._generators.set(start["generators"])
        for generator, saved in zip(own, start["own"]):
            set_state(generator, saved)

    def _replay(self, loader: Any, start: LoopStart, count: int) -> tuple[Iterator[Any], int, list[tuple]]:
        """An iterator after `count` batches, how many it had, and their comparison with those that were trained."""
        marks = {one[0]: one for one in evidence.marks_of(start)}
        loader = resizing.view_of(loader, start)
        iterator = seeking.begin(loader, start.get("seeds"), self._rank, self.thread)
        advance, found, sums, drawn = self.replays.begin(count, "batches"), 0, [], None
        for batch in take(iterator, count):
            advance(found := found + 1)
            drawn = self._generators.get_random() if found == 1 else drawn
            # If the loader draws from these generators, the draws of the steps in between are missing now.
            # Only the rank that makes the batches can tell.
            can_compare = found - 1 in marks and (found == 1 or not libraries.receives_batches(loader))
            if can_compare and drawn == self._generators.get_random():
                sums.append(evidence.compared(marks[found - 1], batch))
            if found == 1 and seeking.can_skip(loader, start.get("seeds")):
                # The last trained batch is loaded for its checksum.
                for _ in seeking.skip(loader, iterator, count - 1):
                    advance(found := found + 1)
            if found == count:
                break
            if found == count - 1 and (draws := start.get("before_last_read")) is not None:
                # The next read also makes the first batch that is not trained yet.
                self._generators.set(draws)
        return iterator, found, sums

    def _report(self, facts: Sequence[tuple], advice: str = _REMEDY) -> bool:
        return self.differences.compare_data(facts, advice)

    def _own(self, loader: Any) -> list[Any]:
        return [one for one in generators_in(loader) if not self._generators.has(one)]

    def end(self, loader: Any, place: tuple) -> None:
        self.epochs.end(loader)
        self._own_generators.after_loop()
        if may_carry(loader):
            state = copy.deepcopy(loader.state_dict()) if is_stateful(loader) else None
            remember(self._loops, place[::2], (place[1], state))
            # A restart may continue at any of the loops that share this loader.
            for key in [key for key in self._loops if self._users.get(key) is loader]:
                self._loops[key] = (self._loops[key][0], state)
                if libraries.is_prepared(loader):
                    remember(self._memory.setdefault("passes", {}), key, loader.iteration)

    def _note_user(self, loader: Any, key: tuple) -> None:
        self._users.pop(key, None)
        if may_carry(loader):
            remember(self._users, key, loader)

    def _adopt(self, loader: Any) -> list[Any]:
        """The loader's own generators. After a restart they continue from the end of their last loop."""
        own = self._own(loader)
        for generator in own:
            self._own_generators.adopt(generator)
        return own

    def _note_start(self, loader: Any, place: tuple) -> None:
        if getattr(loader, "persistent_workers", False) or libraries.has_started_early(loader):
            remember(self._started, place[::2], loader)
            if isinstance(loader, DataLoader):
                _with_workers[id(loader)] = loader

    def _prime(self, loader: Any, place: tuple) -> None:
        """Stands for the loops before a restart, without drawing from a generator.

        The first loop over a DataLoader differs from later ones: it seeds persistent workers, or uses a loaded state.
        """
        states = [(one, state_of(one)) for one in (*self._generators.all, *generators_in(loader))]
        # This is how torchdata refuses the state of longer data, which the comparison is about to report.
        with contextlib.suppress(StopIteration):
            iter(libraries.base_of(loader))
        for generator, state in states:
            set_state(generator, state)
        self._note_start(loader, place)
