"""The part of a run's position that each tick records in the job, so it stays with the tables in any restore.

It is a stored format: ``evershard.run step=12 epoch=1 batch=3 stage=0 ...``, where each value is JSON without
spaces, and defaults are left out. The servers and ``evershardctl`` read only these four fields.
"""

from __future__ import annotations

import functools
import json
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from evershard._run.stored.position import AFTER, BEFORE, BROKEN, INSIDE, LoopStart, Place, Position

_PREFIX = "evershard.run"
_MOMENTS = (INSIDE, BEFORE, BROKEN, AFTER)


class Cursor(NamedTuple):
    """The position after a commit."""

    step: int
    #: None outside `Run.epochs`.
    epoch: int | None = None
    #: How many batches of the loop are done, which is the ``run.batch`` of the next one.
    batch: int | None = None
    #: How many stages came before this one.
    stage: int | None = None
    #: The rest of the place, and the index of the moment.
    outer: int = 0
    loop: int = 0
    when: int = 0
    #: A checksum of the stage's label.
    label: int = 0
    leased_epochs: int = 0
    #: Inside a loop over a loader: the number of ranks, and the checksums of its first and its latest batch.
    ranks: int = 0
    first: int | None = None
    last: int | None = None
    #: 1 if the run has used a loader with a state.
    stateful: int = 0
    #: For each kept iterator: its number among the generators, and its count at the start of the loop and now.
    items: Sequence[Sequence[int]] = ()

    @property
    def place(self) -> Place:
        return self.outer, self.epoch or 0, self.loop

    @property
    def moment(self) -> str:
        return _MOMENTS[self.when]

    def checksums(self) -> LoopStart:
        return {
            "first": None if self.first is None else (0, self.first),
            "last": None if self.last is None else ((self.batch or 0) - 1, self.last),
        }

    def describe(self) -> str:
        """Names the next batch."""
        text = f"batch {self.batch}" + (f" of loop {self.loop}" if self.loop > 0 else "")
        text += "" if self.epoch is None else f" of epoch {self.epoch}"
        return text + (f" of the script's loop {self.outer}" if self.outer else "")

    def encode(self) -> bytes:
        default = self._field_defaults.get
        words = [f"{key}={one}".replace(" ", "") for key, one in zip(self._fields, self) if one != default(key)]
        return " ".join([_PREFIX, *words]).encode()


def label_of(stage: str | None) -> int:
    return 0 if stage is None else zlib.crc32(json.dumps(stage).encode())


@functools.lru_cache(maxsize=16)
def _stage_of(stages: str) -> tuple[int, int]:
    """The fields `stage` and `label`."""
    *earlier, stage = json.loads(stages)
    return len(earlier), label_of(stage)


def cursor_of(at: Position, item_counts: dict[int, int]) -> Cursor:
    start, (stage, label) = at.start or {}, _stage_of(at.stages)
    first, last = start.get("first"), start.get("last")
    states = (at.loader, *(state for _, state in at.carried.get("loaders", {}).values()))
    return Cursor(
        step=at.steps,
        epoch=at.epoch,
        batch=0 if at.moment == BEFORE else at.batches,
        stage=stage,
        outer=at.place[0],
        loop=at.place[2],
        when=_MOMENTS.index(at.moment),
        label=label,
        leased_epochs=at.leased_epochs,
        ranks=start.get("ranks", 0),
        first=first[1] if first else None,
        last=last[1] if last else None,
        stateful=int(any(one is not None for one in states)),
        items=[[key, start.get("generators", {}).get(key, 0), now] for key, now in item_counts.items()] or (),
    )


def decode(data: bytes) -> Cursor | None:
    """None for any other cursor, such as the empty one of releases up to 0.6.0. It ignores unknown fields."""
    try:
        prefix, *words = data.decode().split(" ")
        fields = {key: json.loads(text) for key, text in (one.split("=", 1) for one in words) if key in Cursor._fields}
        return Cursor(**fields) if prefix == _PREFIX else None
    except (TypeError, ValueError):
        return None
