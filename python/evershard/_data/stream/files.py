"""A directory of growing files as a stream. A file is a partition, a line an event, and an offset counts bytes."""

from __future__ import annotations

import codecs
import contextlib
import fnmatch
import os
import re
import time
import zlib
from collections import deque
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from evershard import _evershard
from evershard._data.stream import source as sources
from evershard._data.stream.source import (
    CheckedReader,
    Faults,
    Position,
    Stored,
    StreamReader,
    decode_all,
    failure,
    log,
    undecodable,
)
from evershard.errors import InvalidArgument, StreamError

CHUNK_BYTES = 1 << 18
LINE_BYTES_MAX = 64 << 20
#: A last line without a newline that is older than this causes a warning.
UNFINISHED_SECONDS = 60.0
#: A file that may be a forgotten one, which is still being copied back, waits until it has not grown for this long.
COPY_SECONDS = 10.0
#: A fingerprint covers this much of a file's start, and of the bytes before its offset.
_SAMPLE_BYTES = 1024
_OTHER_FORMATS = {
    "UTF-16": rb"\xff\xfe|\xfe\xff",
    "gzip": rb"\x1f\x8b",
    "zstd": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",
    "bzip2": rb"BZh[1-9](1AY&SY|\x17rE8P\x90)",
    "xz": rb"\xfd7zXZ\x00",
    "LZMA": rb"\x5d\x00\x00",
    "LZ4": rb"\x04\x22\x4d\x18|\x02\x21\x4c\x18",
    "Snappy": rb"\xff\x06\x00\x00sNaPpY",
    "packed by compress": rb"\x1f\x9d",
    "a zip archive": rb"PK(\x03\x04|\x05\x06|\x07\x08)",
    "a 7-Zip archive": rb"7z\xbc\xaf",
    "a tar archive": rb"(?s).{256}\x00ustar",
    "Parquet": rb"PAR1\x15",
    "Arrow": rb"ARROW1\x00|\xff\xff\xff\xff",
    "Avro": rb"Obj\x01",
}


class Files:
    """The lines of a directory's files, as a source for :class:`evershard.Stream`.

    Writers add files and append to them. A line counts once its newline is written, and empty lines are no events.
    Names that start with ``.`` or ``_`` are ignored. Renaming or rewriting any other file raises.

    A UTF-8 byte order mark is removed. Headers are events, and a line break always ends an event, also inside a quoted
    CSV cell. UTF-16, compressed files, archives, Parquet, Arrow and Avro raise. A step covers at most 32,768 files,
    even if its batch is then short.

    A file's fingerprint covers its first 1,024 bytes and the 1,024 before the offset. A file that is replaced by a
    longer copy, or that disappears and returns, continues at its offset. A file raises if it has the name and the first
    bytes of a deleted one but differs later, or has another name and all of its trained lines. The job remembers a
    deleted file until 1,024 new ones were added, and while it knows no more files than a source may list. Any other new
    file is trained from its start, as is a copy of one that still exists. A restored job does not miss a deleted file
    that its checkpoint never knew.

    Each worker checks every file's size in the background, and pauses 20 times as long as that takes, between 1 and
    20 s. It fetches the records of all files when its loop starts and when the meta leader changes, and opens every
    file at the start. Each checkpoint's manifest has all records too.

    Args:
        directory: includes its subdirectories. Every worker must see the same files in it.
        decode: makes an event from a line, which is ``bytes`` without the line ending. By default the line is the
            event.
        pattern: selects files by name, as in ``"*.jsonl"``.
    """

    def __init__(
        self, directory: str | os.PathLike[str], decode: Callable[[bytes], Any] | None = None, *, pattern: str = "*"
    ):
        if decode is not None and not callable(decode):
            raise TypeError(f"decode must be a function, not {decode!r}")
        if "/" in pattern:
            raise InvalidArgument(f"pattern matches file names, so {pattern!r} would match nothing: remove the '/'")
        self._directory, self._decode, self._pattern = os.path.abspath(os.fsdecode(directory)), decode, pattern
        # Hosts may mount the directory at different paths.
        self.identity = f"directory {os.path.basename(self._directory)!r}"

    def open(self) -> StreamReader:
        """Checks that the directory exists."""
        if not os.path.isdir(self._directory):
            raise InvalidArgument(f"{self._directory} is not a directory: create it, or correct the path")
        return _Reader(self)


class _Version(NamedTuple):
    """Changes when a file is written or replaced."""

    size: int
    inode: int
    modified: int

    @classmethod
    def of(cls, status: os.stat_result) -> _Version:
        return cls(status.st_size, status.st_ino, status.st_mtime_ns)

    @property
    def origin(self) -> int:
        """The first part of a fingerprint. A rename changes neither of its halves."""
        return zlib.crc32(b"%d" % self.inode) << 32 | zlib.crc32(b"%d" % self.modified)


class _File(NamedTuple):
    version: _Version
    #: The length and checksum of its first bytes.
    head: tuple[int, int]


class _Window(NamedTuple):
    """The first bytes of a file, and those from `start` on."""

    origin: int
    head: bytes
    start: int
    data: bytes

    def checksum(self, offset: int) -> int:
        """The second part of a fingerprint."""
        tail = self.data[max(offset - _SAMPLE_BYTES, 0) - self.start : offset - self.start]
        return zlib.crc32(self.head[:offset]) << 32 | zlib.crc32(tail)


class _Reader(CheckedReader):
    """Reads each file up to its listed size, in turns. So a quiet directory costs nothing but its listing."""

    def __init__(self, source: Files):
        super().__init__()
        self._source = source
        self._listing: dict[str, _File] = {}
        self._directory = _evershard.Directory(source._directory)
        #: The directory's changes that `_listing` lacks, because they raised an error.
        self._found: dict[str, tuple[int, int, int] | None] = {}
        #: What `partitions` and `changed` return.
        self._ends: dict[str, tuple[int, int]] = {}
        self._changed: list[str] = []
        #: Whether `_turns` was filled since the last listing.
        self._is_planned = False
        #: Each file's name and listed size, and whether its turn has yet to begin.
        self._turns: deque[tuple[str, int, bool]] = deque()
        #: The version of each file that was last compared with its fingerprint.
        self._checked: dict[str, _Version] = {}
        #: The size and modification time of each file that had no newline after its position.
        self._unfinished: dict[str, tuple[int, float]] = {}
        #: The size of each file that `recognize` left out, and since when it has that size.
        self._undecided: dict[str, tuple[int, float]] = {}
        #: Lines of the file whose turn it is, of which `_taken` were returned.
        self._lines: list[bytes] = []
        self._window = _Window(0, b"", 0, b"")
        self._taken = 0
        self._is_plain = True
        self._faults = Faults(source.identity)
        self._error: StreamError | None = None

    def partitions(self) -> dict[str, tuple[int, int]]:
        self._found.update(self._directory.changes())
        listing, deleted = {}, []
        for name, found in self._found.items():
            known = self._listing.get(name)
            if found is None and known is not None:
                deleted.append(name)
            if found is None or not fnmatch.fnmatchcase(name.rpartition("/")[2], self._source._pattern):
                continue
            version = _Version(*found)
            if known is not None and version.size < known.version.size:
                log.warning("%s shrank from %d to %d bytes", self._path(name), known.version.size, version.size)
            is_same = known is not None and known.version.inode == version.inode
            if known is not None and is_same and known.head[0] >= min(version.size, _SAMPLE_BYTES):
                listing[name] = _File(version, known.head)
            elif name.encode(errors="replace").decode() != name:
                raise InvalidArgument(f"the name of {self._path(name)!r} is not UTF-8: rename the file")
            else:
                listing[name] = _File(version, self._head(name, _SAMPLE_BYTES))
        self._refuse_second_names(self._listing, listing)
        self._listing.update(listing)
        self._ends.update((name, (0, file.version.size)) for name, file in listing.items())
        for name in deleted:
            del self._listing[name], self._ends[name]
        self._changed, self._found, self._is_planned = [*listing, *deleted], {}, False
        return self._ends.copy()

    def changed(self) -> Collection[str]:
        return self._changed

    def is_settled(self, name: str, position: Position) -> bool:
        file = self._listing.get(name)
        if file is None or self._positions.get(name) != position or position.offset != file.version.size:
            return False
        return not position.offset or self._checked.get(name) == file.version

    def unfinished(self) -> int:
        sizes = ((self._positions.get(name), size) for name, (size, _) in self._unfinished.items())
        return sum(max(size - at.offset, 0) for at, size in sizes if at is not None)

    def recognize(self, names: list[str], current: list[Stored], forgotten: list[Stored]) -> dict[str, Stored | None]:
        namesakes = {stored.name: stored for stored in forgotten if stored.fingerprint is not None}
        # By the length and the checksum of their first bytes.
        alike: dict[int, dict[int, list[Stored]]] = {}
        for stored in (*current, *forgotten):
            if stored.fingerprint is not None and stored.committed:
                of_length = alike.setdefault(min(stored.committed, _SAMPLE_BYTES), {})
                of_length.setdefault(stored.fingerprint[1] >> 32, []).append(stored)
        if not alike and not namesakes:
            return dict.fromkeys(names)
        found: dict[str, Stored | None] = {}
        undecided, self._undecided = self._undecided, {}
        for name in names:
            with contextlib.suppress(FileNotFoundError), open(self._path(name), "rb", buffering=0) as file:
                head, version = file.read(_SAMPLE_BYTES), _Version.of(os.fstat(file.fileno()))
                similar = [one for size, group in alike.items() for one in group.get(zlib.crc32(head[:size]), ())]
                equal = [stored for stored in similar if _has_tail(file.fileno(), stored)]
                if returned := [stored for stored in equal if stored.name == name]:
                    found[name] = max(returned)
                    continue
                namesake = namesakes.get(name)
                if namesake is not None and version.size < namesake.committed and (namesake in similar or not head):
                    size, since = undecided.get(name, (-1, 0.0))
                    since = since if size == version.size else time.monotonic()
                    if not head or time.monotonic() - since < COPY_SECONDS:
                        self._undecided[name] = (version.size, since)
                        continue
                self._check_new(name, version, head, equal)
                # A file that is back with other contents raises when it is read, and a seek then decides.
                found[name] = namesake if namesake in similar else None
        return found

    def read(self, count: int) -> tuple[list[Any], dict[str, int]]:
        if self._error is not None:
            raise self._error
        if self._taken == len(self._lines) and not self._fill():
            return [], {}
        name, lines = self._turns[0][0], self._lines[self._taken : self._taken + count]
        start = self._positions[name].offset
        values = lines if self._is_plain else [_content(line, start + at == 0) for at, line in enumerate(lines)]
        events, cause = decode_all(self._source._decode, values if self._is_plain else list(filter(None, values)))
        if cause is not None:
            at = [at for at, value in enumerate(values) if value][len(events)]
            lines, length = lines[:at], len(lines[at]) + 1
        offset = start + sum(map(len, lines)) + len(lines)
        self._taken += len(lines)
        if lines:
            self._advance(name, offset, (self._window.origin, self._window.checksum(offset)))
        if cause is not None:
            self._error = undecodable(self._source.identity, name, offset, offset + length, cause)
        return events, {name: offset} if lines else {}

    def close(self) -> None:
        """No file stays open."""

    def _restart(self, unchanged: set[str]) -> None:
        self._checked = {name: version for name, version in self._checked.items() if name in unchanged}
        self._unfinished = {name: state for name, state in self._unfinished.items() if name in unchanged}
        self._turns = deque((name, size, True) for name, size, _ in self._turns if name in self._positions)
        self._is_planned, self._lines, self._taken = False, [], 0
        self._faults.keep_only(self._positions)

    def _path(self, name: str) -> str:
        return os.path.join(self._source._directory, name)

    def _head(self, name: str, length: int) -> tuple[int, int]:
        head = b""
        with contextlib.suppress(FileNotFoundError), open(self._path(name), "rb", buffering=0) as file:
            head = file.read(length)
        return len(head), zlib.crc32(head)

    def _refuse_second_names(self, before: dict[str, _File], listing: dict[str, _File]) -> None:
        """A new file can reuse the inode of a deleted one, so the contents must match too."""
        added = sorted(name for name in listing if name not in before)
        inodes = {listing[name].version.inode for name in added}
        files = before.items() if added else ()
        known = {file.version.inode: (name, file) for name, file in files if file.version.inode in inodes}
        for new in added:
            size, inode, _ = listing[new].version
            name, old = known.setdefault(inode, (new, listing[new]))
            if name != new and 0 < old.version.size <= size and self._head(new, old.head[0]) == old.head:
                raise self._renamed(name, new)

    def _check_new(self, name: str, version: _Version, head: bytes, equal: list[Stored]) -> None:
        """`equal` are the partitions with whose trained bytes the file begins.

        A copy of a file that still exists is new data. If the original is gone, the file has moved, which more than a
        header line must prove.
        """
        for stored in equal:
            assert stored.fingerprint is not None
            origin, is_header = stored.fingerprint[0], head.find(b"\n") + 1 == stored.committed
            has_grown = version.size > stored.committed and not is_header
            if origin == version.origin or (origin >> 32 == version.origin >> 32 and has_grown):
                raise self._renamed(stored.name, name)
            if stored.name not in self._listing and not is_header:
                raise StreamError(
                    f"{self._source.identity}: {name} begins with the {stored.committed} trained bytes of the deleted "
                    f"file {stored.name}, whose events would count again: give it that name, or leave it out with "
                    "pattern=. To train them again, put an empty line before them",
                    name,
                    0,
                )

    def _renamed(self, old: str, new: str) -> StreamError:
        return StreamError(
            f"{self._source.identity}: {old} was renamed or linked to {new}, where its events would count again: undo "
            "that, or leave it out with pattern=. A file's name must start with '.' until it gets its final one",
            new,
            0,
        )

    def _fill(self) -> bool:
        """Reads the next lines of the file whose turn it is. One that cannot be read waits for the next listing."""
        while self._turns or self._plan():
            name, size, is_first = self._turns[0]
            try:
                has_lines = (is_first or self._positions[name].offset < size) and self._read_lines(name)
                self._faults.clear(name)
            except OSError as error:
                has_lines = False
                if self._faults.note(name, f"reading failed ({error})") >= sources.FAULT_SECONDS:
                    raise
            if has_lines:
                self._turns[0] = (name, size, False)
                return True
            self._turns.popleft()
        return False

    def _plan(self) -> bool:
        if not self._is_planned:
            self._is_planned, turns = True, []
            for name, (offset, _) in self._positions.items():
                if (file := self._listing.get(name)) is not None:
                    has_more = offset != file.version.size and not self._is_unfinished(name, file.version.size)
                    if has_more or (offset and self._checked.get(name) != file.version):
                        turns.append((name, file.version.size, True))
            self._turns.extend(sorted(turns, key=lambda turn: turn[0].split("/")))
        return bool(self._turns)

    def _is_unfinished(self, name: str, size: int) -> bool:
        known, written = self._unfinished.get(name, (-1, 0.0))
        if known == size and time.time() - written > UNFINISHED_SECONDS:
            self._unfinished[name] = (size, float("inf"))
            message = "the line at offset %d of %s has no newline (\\n), so it is not trained yet: end it with one"
            log.warning(message, self._positions[name].offset, self._path(name))
        return known == size

    def _read_lines(self, name: str) -> bool:
        offset, expected = self._positions[name]
        start = max(offset - _SAMPLE_BYTES, 0)

        def fail(problem: str, seek_to: int | str = "end") -> StreamError:
            return failure(self._source.identity, name, offset, problem, seek_to)

        with open(self._path(name), "rb") as file:
            file.seek(start)
            read = file.read(offset - start + CHUNK_BYTES) + file.readline(LINE_BYTES_MAX)
            head = os.pread(file.fileno(), _SAMPLE_BYTES, 0) if start else read[:_SAMPLE_BYTES]
            status = os.fstat(file.fileno())
        version, data = _Version.of(status), read[offset - start :]
        self._window = window = _Window(version.origin, head, start, read)
        if start + len(read) < offset:
            problem = f"the file has only {version.size} bytes, so it was truncated or replaced. Restore it"
            raise fail(problem, 0)
        if expected is not None and expected[1] != window.checksum(offset):
            raise fail("the file was rewritten or replaced after it was trained up to here. Restore it", 0)
        if offset and data and read[offset - start - 1] != ord("\n"):
            problem = "the file was rewritten, or the offset is inside a line. Give new contents a new name"
            raise fail(problem, offset + data.index(b"\n") + 1 if b"\n" in data else "end")
        for kind, magic in () if offset else _OTHER_FORMATS.items():
            if re.match(magic, data):
                raise fail(f"the file is {kind}. Write plain lines, leave it out with pattern=")
        if offset and expected is None:
            self._advance(name, offset, (window.origin, window.checksum(offset)))
        self._checked[name] = version
        *self._lines, rest = data.split(b"\n")
        if not self._lines and len(rest) >= LINE_BYTES_MAX:
            raise fail(f"the line has more than {LINE_BYTES_MAX >> 20} MiB. End each event with a newline")
        self._taken = 0
        self._is_plain = b"\r" not in data and all(self._lines) and not data.startswith(codecs.BOM_UTF8)
        if not self._lines and rest:
            self._unfinished[name] = (offset + len(rest), status.st_mtime)
        return bool(self._lines)


def _has_tail(descriptor: int, stored: Stored) -> bool:
    """Whether the file has the bytes that preceded the partition's offset."""
    length = min(stored.committed, _SAMPLE_BYTES)
    tail = os.pread(descriptor, length, stored.committed - length)
    return stored.fingerprint is not None and (len(tail), zlib.crc32(tail)) == (length, stored.fingerprint[1] % 2**32)


def _content(line: bytes, is_first: bool) -> bytes:
    return (line.removeprefix(codecs.BOM_UTF8) if is_first else line).removesuffix(b"\r")
