"""Recognizes other leased data in the loops that a restart skips. The servers compare only that of an open epoch."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Collection

from torch.utils.data import DataLoader

from evershard._data import identity
from evershard._data.identity import Identity, Origin
from evershard._run.loaders.carried import remember
from evershard._run.stored.differences import Differences
from evershard._run.stored.position import Place
from evershard._torch.data import PartitionDataset, partitions_of
from evershard.partitions import Partitions, origin_of_partitions
from evershard.streams import Stream, origin_of_stream

#: By a loop's place without the epoch: the `Identity` of its latest data, and whether `Run.epochs` has seen that.
Records = dict[tuple[int, int], tuple[tuple[str, str | None, bool], bool]]

_GIVE = "create its leased data before the loop over epochs, and pass it as run.epochs(data=)"
_NAME = "list its partitions by their paths or other names, and not by numbers"


def origin_of(data: object) -> Origin | None:
    """None unless it is leased data or a stream."""
    source = data.dataset if isinstance(data, DataLoader) else data
    if isinstance(source, (Partitions, PartitionDataset)):
        return origin_of_partitions(partitions_of(source))
    return origin_of_stream(source) if isinstance(source, Stream) else None


class LeasedData:
    """`records` is part of the run's state, and a stored format."""

    def __init__(self, records: Records, differences: Differences):
        self._records = records
        self._differences = differences
        #: What the current loop over epochs may train.
        self._expected: weakref.WeakSet[Origin] = weakref.WeakSet()

    def expect(self, given: Origin | None) -> None:
        """Precedes a loop over epochs. Without ``data=``, it may train any that exists."""
        self._expected = weakref.WeakSet(identity.live if given is None else [given])

    def begin(self, origin: Origin, place: Place, is_resumed: bool) -> None:
        """Precedes a loop that is not skipped. One that `is_resumed` may end before it asks the servers."""
        key = (place[0], place[2])
        now = origin.identify()
        if is_resumed and key in self._records:
            before = Identity(*self._records[key][0])
            self._differences.compare_data(_facts(before._replace(files=None), now))
            self._compare(before, [now], may_train=True)
        else:
            remember(self._records, key, (now[:], origin in self._expected))

    def skip(self, origin: Origin, place: Place) -> None:
        """An earlier start has finished this loop. A later one may still train the data."""
        record = self._records.get((place[0], place[2]))
        if record is None:
            self._differences.note_unchecked(_GIVE)
        else:
            self._compare(Identity(*record[0]), [origin.identify()], may_train=True)

    def compare_epochs(self, outer: int, may_train: bool) -> bool:
        """Follows `expect`, if an earlier start has begun that loop. Returns whether it had leased data."""
        records = [record for key, record in self._records.items() if key[0] == outer]
        if not records:
            return False
        if len(self._expected) > len(records):
            gc.collect()
        candidates = [origin.identify() for origin in self._expected]
        trained = [Identity(*values) for values, was_expected in records if was_expected]
        if not (trained and candidates):
            self._differences.note_doubt(_GIVE)
            return True
        for before in trained:
            self._compare(before, candidates, may_train)
        # The script may have turned to one of the others.
        if not all(map(self._is_known, candidates)):
            self._differences.note_doubt(_GIVE)
        return True

    def _compare(self, before: Identity, candidates: Collection[Identity], may_train: bool) -> None:
        now = max(candidates, key=lambda one: (one.matches(before), one.fingerprint == before.fingerprint))
        if now.matches(before) or not may_train:
            self._differences.compare_data(_facts(before, now))
        elif not self._is_known(now):
            self._differences.note_new_data(_facts(before, now))
        if not now.names_samples:
            self._differences.note_doubt(_NAME)

    def _is_known(self, now: Identity) -> bool:
        return any(now.matches(Identity(*values)) for values, _ in self._records.values())


def _facts(before: Identity, now: Identity) -> list[tuple[str, object, object]]:
    if before.fingerprint == now.fingerprint and not now.matches(before):
        return [("the checksum of its partitions' files", before.files, now.files)]
    return [("the checksum of the names and the seed of its leased data", before.fingerprint, now.fingerprint)]
