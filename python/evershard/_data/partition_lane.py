"""Reads and collates the partitions that it is given. It may run in another process, and never calls the job."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from evershard._data.empty_batch import empty_batch
from evershard._data.open_step import Leased
from evershard._step.hooks import Progress
from evershard.errors import InvalidArgument


class Recipe(NamedTuple):
    """How partitions become batches. The fields are the arguments of :class:`evershard.Partitions`."""

    partitions: list[Any]
    read: Callable[[Any], Iterable[Any]] | None
    batch_size: int
    micro_batches: int | None
    collate: Callable[[list[Any]], Any]
    #: Applied to each step's batch or list of batches.
    finish: Callable[[Any], Any] | None = None
    drop_last: bool = False

    def samples(self, index: int, offset: int) -> Iterator[Any]:
        """The samples of a partition, from `offset` on."""
        partition = self.partitions[index]
        if self.read is None:
            return iter(partition[offset:])
        samples = iter(self.read(partition))
        if sum(1 for _ in islice(samples, offset)) < offset:
            raise InvalidArgument(
                f"partition {partition!r} has fewer than the {offset} samples already trained: "
                "read= must return the same samples every time"
            )
        return samples

    def step(self, samples: list[Any], progress: list[Progress], model: list[Any]) -> Leased:
        """Collates a step. If `model` has a sample, empty batches of its structure fill the step."""
        parts = [samples[at : at + self.batch_size] for at in range(0, len(samples), self.batch_size)]
        missing = (self.micro_batches or 1) - len(parts) if model else 0
        # A collate function may take its samples apart.
        model = [copy.copy(sample) for sample in model if missing]
        batches = [self.collate(part) for part in parts]

        def build(copies: int) -> Any:
            padded = batches + [self.collate(list(map(copy.copy, model * copies))) for _ in range(missing)]
            batch = padded if self.micro_batches else padded[0]
            return batch if self.finish is None else self.finish(batch)

        return Leased(empty_batch(build) if missing else build(0), progress, len(samples), missing > 0)


class Request(NamedTuple):
    """Asks a lane for one step."""

    lane: int
    #: Whether the lane must forget an earlier iteration.
    is_first: bool
    #: More partitions: the job's number for each, its position in the list, and the offset to start at.
    leases: list[tuple[int, int, int]]
    #: Whether to return a short step if the partitions run out, instead of waiting for more.
    flush: bool
    is_padded: bool
    #: Asks for a step without samples instead.
    wants_empty: bool


class Reply(NamedTuple):
    """Answers a `Request`."""

    request: Request
    leased: Leased | None
    #: The number of partitions that the lane read to their end for this request.
    ended: int
    #: Whether the lane keeps the beginning of a step.
    is_waiting: bool


class Lane:
    """Reads partitions in turn. ``lane[request]`` is the reply, which makes it a dataset for a ``DataLoader``."""

    def __init__(self, recipe: Recipe):
        self._recipe = recipe
        self._reset()

    def _reset(self) -> None:
        self._leases: deque[tuple[int, int, int]] = deque()
        self._partition = self._offset = 0
        self._rest: Iterable[Any] = ()
        #: The current partition's next sample, read early so that the last batch can finish the partition.
        self._ahead: list[Any] = []
        self._samples: list[Any] = []
        self._progress: list[Progress] = []

    def __getitem__(self, request: Request) -> Reply:
        if request.is_first:
            self._reset()
        self._leases.extend(request.leases)
        recipe, leased, ended = self._recipe, None, 0
        if request.wants_empty:
            firsts = (sample for at in range(len(recipe.partitions)) for sample in recipe.samples(at, 0))
            model = list(islice(firsts, 1))
            return Reply(request, recipe.step([], [], model) if model else None, 0, bool(self._progress))
        size = recipe.batch_size * (recipe.micro_batches or 1)
        while (wanted := size - len(self._samples)) and (self._ahead or self._open_next()):
            taken = [*self._ahead, *islice(self._rest, wanted + 1 - len(self._ahead))]
            taken, self._ahead = taken[:wanted], taken[wanted:]
            self._samples += taken
            self._offset += len(taken)
            self._progress.append((self._partition, self._offset, not self._ahead))
            ended += not self._ahead
        if self._progress and (request.flush or not wanted):
            samples, progress, self._samples, self._progress = self._samples, self._progress, [], []
            if recipe.drop_last:
                del samples[len(samples) - len(samples) % recipe.batch_size :]
            model = samples[:1] if request.is_padded else []
            leased = recipe.step(samples, progress, model) if samples else Leased(None, progress)
        return Reply(request, leased, ended, bool(self._progress))

    def _open_next(self) -> bool:
        if not self._leases:
            return False
        self._partition, index, self._offset = self._leases.popleft()
        self._rest = self._recipe.samples(index, self._offset)
        return True
