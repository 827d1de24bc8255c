"""Where a run is in its script. `Position.state_dict` is a stored format."""

from __future__ import annotations

import dataclasses
import json
from typing import Any, TypedDict

from evershard._run.stored import counters

#: The number of the outermost loop, the epoch, and the number of the loop in that epoch, or -1 before the first.
Place = tuple[int, int, int]
#: When a state was saved: before its place, after one of its steps, at a ``break``, or at the end of its data.
BEFORE, INSIDE, BROKEN, AFTER = "before", "inside", "broken", "after"
#: The states of the random generators that have changed, by their number. See generators.py.
Draws = dict[int, Any]
#: The key of the epoch's start among the marks.
EPOCH_START = -1


class LoopStart(TypedDict, total=False):
    """What a restart needs to begin a loop over a loader again, and to recognize its data."""

    #: The run's generators, and the states of the loader's own.
    generators: Draws
    own: list[Any]
    #: Whether an earlier loop had started its persistent workers.
    has_workers: bool
    ranks: int
    #: See resizing.py: the order that the ranks share, and the batches and samples before a resize inside a batch.
    order: list[Any] | None
    resized: tuple[int, int]
    #: A restart updates these two.
    length: int | None
    batch_size: int | None
    #: Of a loader with a state: that state and its length at the start, and its state before the last counted batch.
    state: bytes | None
    state_length: int | None
    before_last: bytes | None
    #: Of accelerate's loader, which makes each batch during the read before it: the generators before the read of the
    #: last counted batch, if it drew from them.
    before_last_read: Draws | None
    #: The index and checksum of the first and the last counted batch.
    first: tuple[int, int] | None
    last: tuple[int, int] | None
    #: The epochs that the script has set. See sampler_epochs.py.
    epochs: dict[int, int | None]
    #: With ``seek=True``. See seeking.py.
    seeds: list[int]


@dataclasses.dataclass
class Position:
    """The methods are the transitions. An epoch with one loop makes them in this order::

    move_to(BEFORE)  begin_epoch  move_to(BEFORE)  begin_loop  enter_loop
    for each batch:  count_batch  move_to(INSIDE)  count_steps  take_awaiting_steps
    end_loop  move_to(AFTER or BROKEN)  end_epoch
    """

    version: int = 1
    place: Place = (0, 0, -1)
    moment: str = BEFORE
    steps: int = 0
    #: The steps of the last commit, until the functions of `after_step` have run. Stored as ``is_owed``.
    steps_awaiting_callbacks: int = 0
    #: The loop's batches so far, its start, and the state of its loader.
    batches: int = 0
    start: LoopStart | None = None
    loader: Any = None
    #: The generators where the epoch, and its loops so far, left off. See generator_states.py.
    marks: dict[int, Any] = dataclasses.field(default_factory=dict)
    #: The same for the outermost loop before this one.
    between: Draws = dataclasses.field(default_factory=dict)
    leased_epochs: int = 0
    #: What loaders carry from loop to loop.
    carried: dict[str, Any] = dataclasses.field(default_factory=dict)
    #: A state of release 0.4.0 lacks the following fields. The first two are JSON.
    stages: str = "[null]"
    settings: str = "{}"
    #: The positions of the schedulers among the objects.
    schedulers: list[int] = dataclasses.field(default_factory=list)
    #: The start of the workers that has made the last commit.
    committer: str = ""
    #: See epoch_data.py and ranks/divergence.py.
    samples: dict[int, LoopStart] = dataclasses.field(default_factory=dict)
    own_layers: list[str] = dataclasses.field(default_factory=list)
    #: JSON with the names of the kept objects and generators, or empty. See start/contents.py.
    labels: str = ""
    #: For the outermost loops, and for the loops of the epoch. A state of release 0.10.0 lacks them.
    before_outer: counters.History = counters.EMPTY
    before_inner: counters.History = counters.EMPTY
    #: Stored only if it has entries. For each read beyond `batches`: the generators before it, if it drew from them.
    ahead: list[Draws | None] = dataclasses.field(default_factory=list)

    def state_dict(self) -> dict[str, Any]:
        state = dict(vars(self))
        state["is_owed"] = state.pop("steps_awaiting_callbacks")
        if not self.ahead:
            del state["ahead"]
        return state

    def load(self, state: dict[str, Any]) -> None:
        """Fields that an earlier release lacks keep their values. Those of a later release are passed on unread."""
        vars(self).update(state)
        self.steps_awaiting_callbacks = vars(self).pop("is_owed")

    @property
    def epoch(self) -> int | None:
        return self.place[1] if EPOCH_START in self.marks or self.place[1] else None

    def describe(self) -> str:
        text = f"step {self.steps}" + ("" if self.epoch is None else f", epoch {self.epoch}")
        if self.moment == BEFORE:
            return text
        length = (self.start or {}).get("length")
        return f"{text}, after batch {self.batches}" + (f" of {length}" if length and length >= self.batches else "")

    def begin_stage(self, earlier: dict[str, Any], stages: list[str | None]) -> None:
        """Takes over the counters from the stored position of the previous stage."""
        self.steps = earlier["steps"]
        self.steps_awaiting_callbacks = earlier["is_owed"]
        self.leased_epochs = earlier["leased_epochs"]
        self.stages = json.dumps(stages)

    def move_to(self, place: Place, moment: str) -> None:
        self.place, self.moment = place, moment
        if moment == BEFORE:
            self.start = self.loader = None

    def begin_outer(self, left_off: Draws) -> None:
        self.between = left_off

    def begin_epoch(self, generators: Draws) -> None:
        self.marks = {EPOCH_START: generators}
        self.before_inner = counters.EMPTY

    def end_epoch(self) -> None:
        self.marks = {}

    def begin_loop(self) -> None:
        self.batches, self.ahead = 0, []

    def enter_loop(self, start: LoopStart | None, batches: int) -> None:
        """The data is about to yield the batch after these. Leased data has no `start`."""
        self.ahead = self.ahead if batches == self.batches else []
        self.moment, self.start, self.batches = INSIDE, start, batches

    def reopen_loop(self) -> None:
        """The data of the finished loop has grown."""
        self.moment = INSIDE

    def read_ahead(self, generators: Draws | None) -> None:
        self.ahead.append(generators)

    def count_batch(self, loader: Any) -> None:
        """`loader` is the state of the data after this batch, or None if it has none."""
        self.batches += 1
        del self.ahead[:1]
        self.loader = loader

    def end_loop(self, number: int, generators: Draws, is_exhausted: bool, is_leased: bool) -> None:
        self.marks[number], self.moment = generators, AFTER if is_exhausted else BROKEN
        self.leased_epochs += is_leased and is_exhausted
        self.ahead = []

    def count_steps(self, steps: int, committer: str) -> None:
        """Precedes the tick that commits them."""
        self.steps += steps
        self.steps_awaiting_callbacks = steps
        self.committer = committer

    def take_awaiting_steps(self) -> int:
        """For how many steps the functions of `after_step` must run now."""
        steps = self.steps_awaiting_callbacks
        self.steps_awaiting_callbacks = 0
        return steps
