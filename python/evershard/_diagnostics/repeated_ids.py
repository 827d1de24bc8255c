"""Compares the ids of the step that a restart repeats with those of the interrupted step, and stops if they differ.

Each rank notes its lookups with gradients in a small mapped file next to its local state, which outlives the process.
The file is a ring of 64-bit words. Half of a word identifies the lookup: the commit that it follows, its batch, and its
number within that batch. The other half is a checksum of its ids. So a restart compares only lookups that follow the
very commit which it has loaded, and a file that is missing, stale or damaged gives no result.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import mmap
import os
import zlib
from pathlib import Path

import numpy as np

from evershard._run.loop.loop import Loop
from evershard._run.loop.observer import Observer
from evershard._run.loop.progress import Progress
from evershard._run.ranks.reports import Reports
from evershard._run.stored.differences import Differences
from evershard._run.stored.membership import Membership
from evershard._step.resident import Resident
from evershard.job import step_of

_WORDS = 1024
_BYTES = 8 * _WORDS
_HALF = 0xFFFF_FFFF
#: Later lookups of a batch are not noted. Of a longer array, half of this many ids count at each end.
_LOOKUPS_MAX = 32
_IDS_MAX = 256


class RepeatedIds(Observer):
    """`directory` is private to this user. `reports` gets whether the ids were equal, at most once."""

    def __init__(
        self, member: Membership, progress: Progress, directory: Path, reports: Reports, differences: Differences
    ):
        self._differences = differences
        self._member = member
        self._at = progress.at
        self._reports = reports
        self._directory = directory
        identity = [member.cluster.routing()["cluster_id"], member.cluster.namespace, member.name, member.rank]
        self._prefix = "ids-" + hashlib.blake2b(json.dumps(identity).encode(), digest_size=12).hexdigest()
        self._newest = b""
        #: Until the first step is committed: the lookups of earlier starts, and the commit from which this one starts.
        self._earlier = self._read() if progress.target is not None and progress.gap is None else {}
        self._loaded = (self._at.committer, self._at.steps)
        self._is_equal = False
        self._loop: Loop | None = None
        self._words: memoryview | None = None
        self._has_failed = False
        self._written = 0
        #: The current batch, and how many lookups it has had.
        self._batch: tuple[object, ...] = ()
        self._lookups = 0
        self._commit = 0
        self._resident = step_of(member.join()).resident
        #: With resident rows: the clock before the current step, and where its words begin.
        self._step_start = (-1, 0)
        step_of(member.join()).on_lookup = self.note_lookup

    def begin_loop(self, loop: Loop) -> None:
        """Leased batches depend on timing, so they need not repeat."""
        self._loop = None if loop.is_leased else loop

    def note_lookup(self, table: str, ids: np.ndarray, inverse: np.ndarray) -> None:
        """`ids` are distinct and sorted, and `inverse` has the position in them of each id of the lookup."""
        at = self._at
        if self._loop is None or not self._loop.open_batches or self._has_failed:
            return
        batch = (at.steps, *at.place, at.batches, self._member.size)
        if batch != self._batch:
            if self._resident is not None and self._batch[:1] != batch[:1]:
                self._begin_resident_step(self._resident)
            self._batch = batch
            self._lookups = 0
            self._commit = zlib.crc32(at.committer.encode())
        self._lookups += 1
        if self._lookups > _LOOKUPS_MAX:
            return
        found = _checksum(ids, _checksum(inverse, len(inverse) & _HALF))
        if self._earlier:
            self._compare(table, found)
        words = self._words or self._create()
        key = hash((self._commit, batch, self._lookups)) & _HALF
        if words is not None and key not in self._earlier:
            words[self._written % _WORDS] = key << 32 | found
            self._written += 1

    def after_commit(self) -> None:
        if self._earlier and self._at.steps != self._loaded[1]:
            self._earlier = {}
            if self._is_equal:
                self._reports.repeated(True)

    def close(self) -> None:
        """The worker may outlive the run, and must not keep its loader's workers alive."""
        self._loop = None
        self._words = None

    def finish(self) -> None:
        """Removes the file, and those of this rank's earlier hosts."""
        self.close()
        with contextlib.suppress(OSError):
            for path in self._directory.glob(f"{self._prefix}-*"):
                path.unlink()

    def _begin_resident_step(self, resident: Resident) -> None:
        """A restart begins with a step that follows a commit. Others are overwritten, or a span would fill the ring."""
        clock, written = self._step_start
        if clock > resident.cut_clock:
            self._written = written
        self._step_start = (resident.clock, self._written)

    def _compare(self, table: str, found: int) -> None:
        commit = zlib.crc32(self._loaded[0].encode())
        expected = self._earlier.get(hash((commit, self._batch, self._lookups)) & _HALF)
        self._is_equal |= expected == found
        if expected is not None and expected != found:
            self._earlier = {}
            member = self._member
            rank = f" on rank {member.rank}" if member.size > 1 else ""
            self._reports.repeated(False)
            cause = f"repeats step {self._at.steps}{rank} with other ids than before the restart, in table {table!r}"
            remedy = (
                "its data or sampling depends on something that is not kept, such as a generator in a loader's "
                "workers. Find that with `python -m evershard.check_resume`"
            )
            self._differences.stop("ids", cause, remedy)
            # The file must not have the earlier ids beside the accepted ones.
            self._words = None

    def _read(self) -> dict[int, int]:
        """Hosts may share the directory. The file of the latest start comes last."""
        found: dict[int, int] = {}
        with contextlib.suppress(OSError):
            for path in sorted(self._directory.glob(f"{self._prefix}-*"), key=os.path.getmtime):
                with path.open("rb") as file:
                    data = file.read(_BYTES)
                if len(data) == _BYTES:
                    self._newest = data
                    found.update((word >> 32, word & _HALF) for word in memoryview(data).cast("Q") if word)
        return found

    def _create(self) -> memoryview | None:
        """Each host has a file of its own, because on NFS, replacing a file would crash a host that still maps it."""
        try:
            host = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
            path = self._directory / f"{self._prefix}-{host}"
            path.unlink(missing_ok=True)
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
            try:
                # A write to an unallocated page of a full file system would kill the process.
                os.posix_fallocate(descriptor, 0, _BYTES)
                self._words = memoryview(mmap.mmap(descriptor, _BYTES)).cast("Q")
            finally:
                os.close(descriptor)
            # A start that stops must leave the evidence for the next one.
            if self._earlier and len(self._newest) == _BYTES:
                self._words[:] = memoryview(self._newest).cast("Q")
        except OSError:
            self._has_failed = True
        return self._words


def _checksum(values: np.ndarray, start: int) -> int:
    if len(values) <= _IDS_MAX:
        return zlib.crc32(values.tobytes(), start)
    start = zlib.crc32(values[: _IDS_MAX // 2].tobytes(), (start + len(values)) & _HALF)
    return zlib.crc32(values[-_IDS_MAX // 2 :].tobytes(), start)
