"""Finds races between the streams of a device, from what each stream and the host have waited for.

A mark has, for each stream, the number of its kernels that are known to have ended. Two kernels race if they use one
allocation, one of them writes, and the later one's stream has no mark that covers the earlier one.
"""

import collections
import dataclasses
import threading
from typing import NamedTuple


class Use(NamedTuple):
    stream: object
    number: int
    kernel: str


@dataclasses.dataclass
class Allocation:
    #: The allocator gives freed memory to this stream at once. None if it was allocated before the checks.
    owner: object = None
    write: Use | None = None
    #: The last read of each stream since that write.
    reads: dict = dataclasses.field(default_factory=dict)
    #: The streams for which the allocator waits.
    recorded: set = dataclasses.field(default_factory=set)

    def uses(self):
        return [*filter(None, [self.write]), *self.reads.values()]


class Order:
    def __init__(self):
        self.races = []
        self._lock = threading.RLock()
        self._of_host = collections.Counter()
        self._of_streams = collections.defaultdict(collections.Counter)
        self._memory = collections.defaultdict(Allocation)

    def mark(self, stream):
        """What will have ended before the stream's next kernel."""
        with self._lock:
            return self._of_streams[stream] | self._of_host

    def follow(self, stream, mark):
        with self._lock:
            self._of_streams[stream] |= collections.Counter(mark)

    def wait(self, mark):
        with self._lock:
            self._of_host |= collections.Counter(mark)

    def allocate(self, address, stream):
        self._memory[address] = Allocation(stream)

    def record_stream(self, address, stream):
        self._memory[address].recorded.add(stream)

    def launch(self, stream, kernel, read, written):
        with self._lock:
            self._of_streams[stream][stream] += 1
            use = Use(stream, self._of_streams[stream][stream], kernel)
            for allocation in [self._memory[address] for address in read]:
                self._require(stream, filter(None, [allocation.write]), f"{kernel} may read before")
                allocation.reads[stream] = use
            for allocation in [self._memory[address] for address in written]:
                self._require(stream, allocation.uses(), f"{kernel} may write before")
                allocation.write = use
                allocation.reads = {}

    def free(self, address):
        with self._lock:
            allocation = self._memory.pop(address, Allocation())
            if allocation.owner is not None:
                uses = [use for use in allocation.uses() if use.stream not in allocation.recorded]
                self._require(allocation.owner, uses, "freed memory may be reused before")

    def _require(self, stream, uses, problem):
        ended = self.mark(stream)
        self.races += [f"{problem} {use.kernel} has ended" for use in uses if ended[use.stream] < use.number]
