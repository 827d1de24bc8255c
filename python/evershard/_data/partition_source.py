"""Leases the partitions of one epoch, and deals them to the lanes that read them.

A lease cannot be returned. So a worker holds more than one unread partition only while enough remain for every other
worker to hold as many.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterator
from typing import NamedTuple

from evershard._data.leases import Leases
from evershard._data.open_step import Leased
from evershard._data.partition_lane import Reply, Request
from evershard._step.hooks import Progress
from evershard.job import Worker, step_of

#: The most unread partitions for one lane. It needs that many only if they are smaller than a batch.
_STOCK_MAX = 16


class Lanes(NamedTuple):
    """Where the partitions are read."""

    #: Answers requests in their order. It may take requests before it has answered earlier ones.
    run: Callable[[Iterator[Request]], Iterator[Reply]]
    #: 0 for one lane in this process.
    processes: int = 0


class PartitionSource:
    """A `Source` for `LeasedBatches`. The job first returns the partitions that the worker already holds."""

    def __init__(
        self,
        worker: Worker,
        lanes: Lanes,
        epoch: int,
        order: list[int],
        fingerprint: int,
        lookahead: int,
        identity: int,
    ):
        self.worker, self.lookahead, self.identity = worker, lookahead, identity
        self.is_finished = self.has_leased = False
        self._lanes, self._epoch, self._order, self._fingerprint = lanes, epoch, order, fingerprint
        self._leases = Leases()
        self._is_padded = self._wants_empty = False
        self._replies: Iterator[Reply] | None = None
        #: For each lane: its partitions that are not read to their end, and whether it keeps part of a step.
        self._unread = [0] * max(lanes.processes, 1)
        self._is_waiting = [False] * len(self._unread)
        #: How many unread partitions keep a lane busy until its next request.
        self._stock = 2 if lanes.processes else 0
        self._undealt: list[tuple[int, int, int]] = []
        #: At most this many partitions have never been leased.
        self._unleased = len(order)
        self._none_is_free = False
        self._progress: list[Progress] = []
        self._empty: Leased | None = None

    def open(self, leases: Leases, is_padded: bool) -> None:
        self._leases = leases
        self._is_padded = is_padded
        self._handle = step_of(self.worker).handle.streams()

    def read(self) -> Leased | None:
        while self._undealt or any(self._unread) or any(self._is_waiting) or self._lease():
            leased = self._receive().leased
            if leased is not None:
                # Before PyTorch 2.10, a loader that pins memory turns tuples into lists.
                self._progress += [(partition, offset, is_done) for partition, offset, is_done in leased.progress]
                if leased.samples:
                    return leased._replace(progress=self.take_progress())
            elif self._has_plenty():
                self._stock = min(2 * self._stock, _STOCK_MAX)
        return None

    def take_progress(self) -> list[Progress]:
        progress, self._progress = self._progress, []
        self._leases.note_read(progress)
        return progress

    def empty(self) -> Leased | None:
        if self._empty is None:
            self._wants_empty = True
            while not (reply := self._receive()).request.wants_empty:
                pass
            self._empty = reply.leased
        # The loop may change its batch.
        return copy.deepcopy(self._empty)

    def close(self) -> None:
        self._replies = iter(())

    def _receive(self) -> Reply:
        self._replies = self._replies or self._lanes.run(self._requests())
        reply = next(self._replies, None)
        if reply is None:
            raise RuntimeError("reading a partition ended early: read= and collate= must not raise StopIteration")
        self._unread[reply.request.lane] -= reply.ended
        self._is_waiting[reply.request.lane] = reply.is_waiting
        return reply

    def _requests(self) -> Iterator[Request]:
        for number in itertools.count():
            lane = number % len(self._unread)
            if not self._undealt and not any(self._unread) and any(self._is_waiting) and not self._none_is_free:
                self._lease()
            # Half of the stock at a time, so that a few partitions spread over all lanes.
            wanted = min(self._stock - self._unread[lane], self._stock // 2)
            while len(self._undealt) < wanted and self._has_plenty():
                self._lease()
            leases, self._undealt = self._undealt, []
            wants_empty, self._wants_empty = self._wants_empty, False
            self._unread[lane] += len(leases)
            yield Request(lane, number == lane, leases, self._none_is_free, self._is_padded, wants_empty)

    def _has_plenty(self) -> bool:
        unread = sum(self._unread) + len(self._undealt)
        return not self._none_is_free and self._unleased > (unread + 1) * (self.worker.job.workers - 1)

    def _lease(self) -> bool:
        held = list(self._leases.held)
        # In a stepwise run this waits for the ticks in flight, or a partition that they finish would be returned again.
        clock = self.worker.clock
        leased, self.is_finished = self._handle.lease_partition(
            self._epoch, len(self._order), self._fingerprint, held, clock
        )
        self._none_is_free = leased is None
        if leased is None:
            return False
        partition, offset = leased
        self.has_leased = True
        self._leases.held.add(partition)
        self._undealt.append((partition, self._order[partition], offset))
        self._unleased = min(self._unleased, len(self._order) - partition - 1)
        return True
