"""One loop over `Run.batches`. A batch is *open* from when it is read until a commit counts it.

The usual loop has one open batch. With manual commits there may be many, while the stored position is that after the
last counted one::

    b0 b1 b2 | b3 b4 b5 | b6 ...
    counted    open       unread
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import threading
from collections.abc import Callable, Generator, Iterator
from time import monotonic
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from evershard._data.leased_batches import LeasedBatches
from evershard._run.loaders import evidence, loaders, seeking
from evershard._run.loaders.loader_copies import take
from evershard._run.loaders.loader_traits import is_stateful
from evershard._run.loop.progress import Gap, Progress
from evershard._run.ranks.watchdog import Watchdog
from evershard._run.stored.cursor import Cursor, cursor_of
from evershard._run.stored.position import Draws, LoopStart, Place
from evershard._torch.compat import uncompiled
from evershard._torch.compat.libraries import is_prepared
from evershard._torch.data import Batches, Feed, PartitionDataset, Settings, partitions_of
from evershard._torch.ranks import pace
from evershard.job import Worker
from evershard.partitions import Partitions
from evershard.streams import Stream
from evershard.timing import OTHER, Span

#: More open batches than this are taken for a forgotten commit.
OPEN_MAX = 4096


class Source(NamedTuple):
    """The arguments of one call of `Run.batches`."""

    data: Any
    limit: int | None
    read_ahead: bool
    seeks: bool
    #: Those of the pipeline, for each new loop.
    settings: Callable[[], Settings]
    #: The caller's. Only a prefetcher reads on another one.
    thread: int
    #: The file and line of the call.
    caller: tuple[str, int]


@dataclasses.dataclass
class _Open:
    checksum: int
    #: The batch in a list, until the pipeline has started its step.
    waiting: list[Any]


class Loop:
    """Starts or continues the loop at `place`."""

    def __init__(
        self,
        progress: Progress,
        memory: loaders.Loaders,
        measured: pace.Pace | None,
        watchdog: Watchdog,
        source: Source,
        place: Place,
        is_in_epoch: bool,
        is_manual: bool,
    ):
        self.progress, self.place, self.is_open = progress, place, True
        self._loaders = memory
        self._pace = measured
        self._watchdog = watchdog
        self._source, self._data, self.is_manual = source, source.data, is_manual
        self.is_in_epoch = is_in_epoch
        self.is_leased = leased_data(self._data) is not None
        self.is_stateful = not self.is_leased and is_stateful(self._data)
        #: Whether reading a batch makes the next one.
        self._is_one_ahead = not self.is_leased and is_prepared(self._data)
        #: Whether no further batch will be read, and whether that is because the data has ended.
        self.is_read = self.is_exhausted = False
        #: Whether a prefetcher's thread has read a batch. That thread leaves the pipeline and the commits alone.
        self.is_threaded = False
        self._is_reading = False
        self._unread: Any = None
        self._feed: Feed | None = None
        self._open: collections.deque[_Open] = collections.deque()
        #: How many batches the script has got, and how many the data was asked for. Both include earlier starts.
        self._yielded = self._asked = 0
        #: By a count of batches: the state of the loader after them, if it has moved on before their commit.
        self._states: dict[int, Any] = {}
        #: The count of backward passes when the pipeline last started a step.
        self._passes = -1
        self._start: LoopStart = {}
        self._steps_before = -1
        #: The state of the loader before its next batch. None once that has been too large to keep.
        self._position: bytes | None = b""
        #: The generators at the last commit of a loop whose end is noticed late.
        self._left_off: Draws | None = None
        #: If a restart would replay the data: what avoids that, when the loop began, and how long its start took.
        self._remedy, self._began, self._start_seconds = "", 0.0, 0.0

    @property
    def has_trained(self) -> bool:
        """Also before a restart."""
        return self.progress.at.steps > self._steps_before

    @property
    def open_batches(self) -> int:
        return len(self._open) if self.is_open else 0

    @property
    def data(self) -> Any:
        return self._data

    @property
    def source(self) -> Source:
        return self._source

    @property
    def reads_ahead(self) -> bool:
        """Whether its data has made more batches than are counted."""
        return self._is_one_ahead or self._asked > self.progress.at.batches

    @property
    def is_at_end(self) -> bool:
        """Whether all of its batches are known to be counted."""
        length = self._start.get("length")
        return self._is_at_limit() or self.is_read or (length is not None and self.progress.at.batches == length)

    def end_after(self, batches: int) -> None:
        self._source = self._source._replace(limit=batches)

    @property
    def seeks(self) -> bool:
        return self._source.seeks

    @property
    def is_on_other_thread(self) -> bool:
        return threading.get_ident() != self._source.thread

    @property
    def last_index(self) -> int:
        """The index in the loop of the batch that was read last."""
        return self._yielded - 1

    def has_looked_up(self, batch: Any) -> bool:
        """Whether the lookups since the last read took their ids from this earlier batch."""
        return self._feed is not None and self._feed.steps.took_ids_from(batch)

    @property
    def awaits_events(self) -> bool:
        return self._is_reading and isinstance(self._data, Stream)

    def start(self, worker: Worker, is_resumed: bool) -> None:
        """Begins a pass over the data. If it `is_resumed`, that pass continues at the stored position."""
        at = self.progress.at
        data = self._data
        epoch = self.place[1] if self.is_in_epoch else None
        if not is_resumed:
            at.begin_loop()
            self._steps_before = at.steps
        if self.is_leased:
            self._unread = _lease(data, worker, at.leased_epochs)
            at.enter_loop(None, at.batches)
        else:
            self._loaders.thread, self._began, seeks = self._source.thread, monotonic(), self._source.seeks
            if is_resumed:
                self._resume(epoch)
            else:
                self._unread, self._start = self._loaders.begin(data, self.place, epoch, seeks)
                if isinstance(self._unread, LeasedBatches):
                    raise TypeError("give batches() the Partitions, PartitionDataset or Stream itself")
                at.enter_loop(self._start, 0)
            self._start_seconds = monotonic() - self._began
            if not (self.is_stateful or seeking.can_skip(data, self._start.get("seeds"))):
                self._remedy = seeking.OTHER_DATA if seeking.obstacle_of(data) else seeking.USE_OPTION
        self._yielded = self._asked = at.batches
        has_position = hasattr(self._unread, "state_dict") and not self.is_stateful
        batches = Batches(self._unread, self._source.read_ahead, has_position, self._before_read)
        self._feed = Feed(batches, self._source.settings())

    def next(self) -> list[Any]:
        """Opens the next batch and returns it in a list, which is empty if there is none."""
        feed, index = self._feed, self._yielded
        if feed is None or self._is_at_limit():
            self.is_read = True
            return []
        self._require_room()
        self.is_threaded |= self.is_manual and self.is_on_other_thread
        measured = None if self.is_on_other_thread else self._pace
        if measured is not None:
            measured.mark(has_waited=False)
        self._is_reading = True
        try:
            batch = next(feed.batches) if self.is_threaded else self._read(feed)
        except StopIteration:
            self.is_read = self.is_exhausted = True
            return []
        finally:
            self._is_reading = False
        if measured is not None:
            measured.mark(has_waited=self.is_leased)
        self._yielded += 1
        if self._remedy:
            self._loaders.replays.foresee(self._replay_seconds(feed), self._remedy)
        with Span(None if self.is_threaded else OTHER):
            if self.is_threaded:
                self._save_state()
            self._open.append(_Open(0 if self.is_leased else evidence.checksum_of(index, batch), [batch]))
            if not self.is_threaded:
                self.begin_next()
        return [batch]

    def count(self, batches: int) -> None:
        """Moves the position past the oldest open batches."""
        at = self.progress.at
        for _ in range(batches):
            oldest, state = self._open.popleft(), None
            if not self.is_leased:
                evidence.note_checksum(self._start, at.batches, oldest.checksum)
                self._start["before_last"] = self._position or None
            if self._is_one_ahead:
                self._start["before_last_read"] = at.ahead[0] if at.ahead else None
            if self.is_stateful:
                is_saved = at.batches + 1 in self._states
                state = self._states.pop(at.batches + 1) if is_saved else copy.copy(self._data.state_dict())
                self._position = None if self._position is None else evidence.packed(state)
            at.count_batch(state)
        if self.is_threaded:
            self._left_off = self.progress.generators.get()

    def begin_next(self) -> None:
        """Tells the pipeline which batch is trained next. This is a hint, on which no result depends."""
        passes, opened = self.progress.backward_passes, list(self._open)
        waiting = [one for one in opened if one.waiting]
        if self._feed is not None and waiting and (len(waiting) == len(opened) or passes != self._passes):
            can_preview = len(waiting) == 1 and not (self.is_threaded or self.is_read or self._is_at_limit())
            following = None if can_preview else [one.waiting[0] for one in waiting[1:2]]
            self._passes = passes
            self._feed.begin(waiting[0].waiting.pop(), following)

    def finish_pipeline(self) -> None:
        """Waits for the last step, and raises its errors."""
        if self._feed is not None:
            self._feed.steps.finish()

    def close(self, is_exhausted: bool) -> None:
        """Stops reading, and notes what later loops need. It commits nothing."""
        self.is_open = False
        if not self.is_manual:
            self.count(len(self._open))
        self.stop()
        if not self.is_leased:
            self._loaders.end(self._data, self.place)
        generators = self.progress.generators.get() if self._left_off is None else self._left_off
        self.progress.at.end_loop(self.place[2], generators, is_exhausted, self.is_leased)
        self.progress.end_outer(generators)

    def stop(self) -> None:
        """Stops reading."""
        iterator, self._unread, self.is_open = self._unread, None, False
        self._watchdog.note_loop(is_open=False)
        self._open.clear()
        self.stop_pipeline()
        if isinstance(iterator, LeasedBatches):
            iterator.close()

    def stop_pipeline(self) -> None:
        feed, self._feed = self._feed, None
        if feed is not None:
            feed.close()

    def _resume(self, epoch: int | None) -> None:
        """Takes the loader past the trained batches, and arrives."""
        progress, at = self.progress, self.progress.at
        has_gap = progress.gap is not None or at.start is None
        gap = progress.gap or Gap(cursor_of(at, {}))
        with progress.generators.replaying():
            if at.start is None:
                self._resume_without_start(epoch, gap.end._replace(batch=at.batches))
            else:
                self._resume_from(at.start, epoch, gap.unread)
        if has_gap and self.is_stateful:
            at.loader = copy.copy(self._data.state_dict())
            self._position = evidence.packed(at.loader)
            self._start["last"] = None

    def _resume_from(self, start: LoopStart, epoch: int | None, unread: int) -> None:
        progress, at, data = self.progress, self.progress.at, self._data
        self._start = start
        self._loaders.epochs.set(data, epoch, start.get("epochs", {}))
        self._position = self._loaders.position(start, at.loader)
        progress.restore_value(data)
        saved = (start, at.batches - unread, at.loader)
        self._unread, count = self._loaders.resume(data, self.place, *saved, self._source.seeks)
        if unread:
            advance = self._loaders.replays.begin(unread, "batches")
            for read, _ in enumerate(take(self._unread, unread), 1):
                advance(read)
        at.enter_loop(start, count + unread)
        progress.arrive()

    def _resume_without_start(self, epoch: int | None, end: Cursor) -> None:
        progress, generators = self.progress, self.progress.generators
        generators.set({**generators.get(), **{key: first for key, first, _ in end.items}})
        self._unread, self._start = self._loaders.begin_at(self._data, end, epoch, self._source.seeks)
        progress.at.enter_loop(self._start, progress.at.batches)
        # Without these draws, the next loop would shuffle as this one has.
        drawn = generators.get_random()
        progress.arrive()
        generators.set({**drawn, **generators.item_counts()})

    def _replay_seconds(self, feed: Feed) -> float:
        """Workers load during the steps, so for them only this upper bound is known."""
        if getattr(self._data, "num_workers", 0):
            return monotonic() - self._began
        return self._start_seconds + feed.batches.seconds

    def _is_at_limit(self) -> bool:
        return self._source.limit is not None and self._yielded >= self._source.limit

    def _require_room(self) -> None:
        if self.is_leased and self._open:
            raise RuntimeError(
                "a leased batch belongs to the next commit, so it cannot be read ahead: call run.commit() before the "
                "loop asks for the next batch"
            )
        if len(self._open) >= OPEN_MAX:
            raise RuntimeError(f"the loop has read {OPEN_MAX} batches without a commit: call run.commit() for each one")

    def _read(self, feed: Feed) -> Any:
        """A batch that was open at the last commit gets the random numbers that it had before the restart."""
        at, generators = self.progress.at, self.progress.generators
        is_repeated = len(self._open) < len(at.ahead)
        if not (is_repeated or self.is_manual or self._is_one_ahead):
            return feed.read()
        before = generators.get()
        if is_repeated and (drawn := at.ahead[len(self._open)]) is not None:
            generators.set(drawn)
        try:
            return feed.read()
        finally:
            if is_repeated:
                generators.set(before)
            else:
                at.read_ahead(None if generators.get() == before else before)

    def _before_read(self) -> None:
        if not self.is_threaded:
            self._save_state()
        self._asked += 1

    def _save_state(self) -> None:
        if self.is_stateful and self._asked > self.progress.at.batches:
            self._states[self._asked] = copy.deepcopy(self._data.state_dict())


class RunBatches:
    """What `Run.batches` returns. It has the length of its data, and each iteration is a new loop."""

    def __init__(self, source: Source, iterate: Callable[[Source, bool], Generator[Any, None, None]]):
        self._source, self._iterate = source, iterate
        self._begun: Iterator[Any] | None = None

    def open(self) -> bool:
        """Starts the loop without reading a batch, so that a restart arrives. Returns False if it skips the loop."""
        self._begun = uncompiled.iterate(self._iterate(self._source, True))
        return next(self._begun, False)

    def __iter__(self) -> Iterator[Any]:
        return self._begun or uncompiled.iterate(self._iterate(self._source, False))

    def __next__(self) -> Any:
        self._begun = iter(self)
        return next(self._begun)

    def __len__(self) -> int:
        length, limit = len(self._source.data), self._source.limit
        return length if limit is None else min(length, limit)


def leased_data(data: Any) -> Any:
    source = data.dataset if isinstance(data, DataLoader) else data
    return source if isinstance(source, (Partitions, PartitionDataset, Stream)) else None


def _lease(data: Any, worker: Worker, epoch: int) -> Iterator[Any]:
    source = leased_data(data)
    if isinstance(source, Stream):
        return source.batches(worker)
    if partitions_of(source)._lookahead:
        raise ValueError("Run trains each leased batch before it takes the next: remove lookahead=")
    if isinstance(source, Partitions):
        return source.batches(worker, epoch)
    source.worker = worker
    source.set_epoch(epoch)
    return iter(data)
