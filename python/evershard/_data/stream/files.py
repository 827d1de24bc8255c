"""A directory of growing files as a stream. A file is a partition, a line an event, and an offset counts bytes."""

from __future__ import annotations

import codecs
import contextlib
import fnmatch
import os
import stat
import time
import warnings
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from evershard._data.stream.source import StreamReader, decode_all, failure, undecodable
from evershard.errors import DataWarning, InvalidArgument, StreamError

CHUNK_BYTES = 1 << 18
LINE_BYTES_MAX = 64 << 20
#: A last line without a newline that is older than this causes a warning.
UNFINISHED_SECONDS = 60.0
#: How much of a file's start, and of the bytes before its offset, identifies its contents.
_HEAD_BYTES, _TAIL_BYTES = 1024, 64
_OTHER_FORMATS = {
    codecs.BOM_UTF16_LE: "UTF-16",
    codecs.BOM_UTF16_BE: "UTF-16",
    b"\x1f\x8b": "gzip",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"PAR1\x15": "Parquet",
}


class Files:
    """The lines of a directory's files, as a source for :class:`evershard.Stream`.

    Writers add files and append to them. A line counts once its newline is written, and empty lines are no events.
    Names that start with ``.`` or ``_`` are ignored. Do not rename or rewrite any other file.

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


class _File(NamedTuple):
    size: int
    inode: int
    #: The length and checksum of its first bytes.
    head: tuple[int, int]


class _Reader:
    """Reads each file up to its listed size, in turns. So a quiet directory costs nothing but its listing."""

    def __init__(self, source: Files):
        self._source = source
        self._listing: dict[str, _File] = {}
        #: The listing from which `_turns` was filled.
        self._planned: dict[str, _File] | None = None
        #: Each file's name and listed size, and whether its turn has yet to begin.
        self._turns: deque[tuple[str, int, bool]] = deque()
        self._positions: dict[str, int] = {}
        #: By file: the bytes before its position.
        self._tails: dict[str, bytes] = {}
        #: The size and modification time of each file that had no newline after its position.
        self._unfinished: dict[str, tuple[int, float]] = {}
        #: Lines of the file whose turn it is, of which `_taken` were returned.
        self._lines: list[bytes] = []
        self._taken = 0
        self._is_plain = True
        self._error: StreamError | None = None

    def partitions(self) -> dict[str, tuple[int, int]]:
        before, listing = self._listing, {}
        for name, status in self._walk(""):
            known = before.get(name)
            if known is not None and known.inode == status.st_ino and known.head[0] >= min(status.st_size, _HEAD_BYTES):
                listing[name] = _File(status.st_size, known.inode, known.head)
            elif name.encode(errors="replace").decode() != name:
                raise InvalidArgument(f"the name of {self._path(name)!r} is not UTF-8: rename the file")
            else:
                listing[name] = _File(status.st_size, status.st_ino, self._head(name, _HEAD_BYTES))
        self._refuse_second_names(before, listing)
        self._listing = listing
        return {name: (0, file.size) for name, file in listing.items()}

    def assign(self, offsets: Mapping[str, int]) -> None:
        same = {name for name, offset in offsets.items() if self._positions.get(name) == offset}
        self._tails = {name: tail for name, tail in self._tails.items() if name in same}
        self._unfinished = {name: state for name, state in self._unfinished.items() if name in same}
        self._turns = deque((name, size, True) for name, size, _ in self._turns if name in offsets)
        self._positions, self._planned, self._lines, self._taken = dict(offsets), None, [], 0

    def read(self, count: int) -> tuple[list[Any], dict[str, int]]:
        if self._error is not None:
            raise self._error
        if self._taken == len(self._lines) and not self._fill():
            return [], {}
        name, lines = self._turns[0][0], self._lines[self._taken : self._taken + count]
        start = self._positions[name]
        values = lines if self._is_plain else [_content(line, start + at == 0) for at, line in enumerate(lines)]
        events, cause = decode_all(self._source._decode, values if self._is_plain else list(filter(None, values)))
        if cause is not None:
            at = [at for at, value in enumerate(values) if value][len(events)]
            lines, length = lines[:at], len(lines[at]) + 1
        offset = self._positions[name] = start + sum(map(len, lines)) + len(lines)
        self._taken += len(lines)
        if lines:
            self._tails[name] = lines[-1][1 - _TAIL_BYTES :] + b"\n"
        if cause is not None:
            self._error = undecodable(self._source.identity, name, offset, offset + length, cause)
        return events, {name: offset} if lines else {}

    def close(self) -> None:
        """No file stays open."""

    def _path(self, name: str) -> str:
        return os.path.join(self._source._directory, name)

    def _walk(self, prefix: str) -> Iterator[tuple[str, os.stat_result]]:
        for entry in sorted(os.listdir(self._path(prefix))):
            if not entry.startswith((".", "_")):
                with contextlib.suppress(FileNotFoundError):
                    status = os.stat(self._path(prefix + entry))
                    if stat.S_ISDIR(status.st_mode):
                        yield from self._walk(f"{prefix}{entry}/")
                    elif stat.S_ISREG(status.st_mode) and fnmatch.fnmatchcase(entry, self._source._pattern):
                        yield prefix + entry, status

    def _head(self, name: str, length: int) -> tuple[int, int]:
        head = b""
        with contextlib.suppress(FileNotFoundError), open(self._path(name), "rb", buffering=0) as file:
            head = file.read(length)
        return len(head), zlib.crc32(head)

    def _refuse_second_names(self, before: dict[str, _File], listing: dict[str, _File]) -> None:
        """A new file can reuse the inode of a deleted one, so the contents must match too."""
        added = sorted(listing.keys() - before.keys())
        known = {file.inode: (name, file) for name, file in before.items()} if added else {}
        for new in added:
            name, old = known.setdefault(listing[new].inode, (new, listing[new]))
            if name != new and 0 < old.size <= listing[new].size and self._head(new, old.head[0]) == old.head:
                raise StreamError(
                    f"{self._source.identity}: {name} was renamed or linked to {new}, where its events would count "
                    "again: undo that. A file's name must start with '.' until it gets its final one",
                    new,
                    0,
                )

    def _fill(self) -> bool:
        """Reads the next lines of the file whose turn it is."""
        while self._turns or self._plan():
            name, size, is_first = self._turns[0]
            with contextlib.suppress(FileNotFoundError):
                if (is_first or self._positions[name] < size) and self._read_lines(name):
                    self._turns[0] = (name, size, False)
                    return True
            self._turns.popleft()
        return False

    def _plan(self) -> bool:
        listing = self._listing
        if listing is not self._planned:
            self._planned = listing
            for name, file in listing.items():
                if self._positions.get(name, file.size) != file.size and not self._is_unfinished(name, file.size):
                    self._turns.append((name, file.size, True))
        return bool(self._turns)

    def _is_unfinished(self, name: str, size: int) -> bool:
        known, written = self._unfinished.get(name, (-1, 0.0))
        if known == size and time.time() - written > UNFINISHED_SECONDS:
            self._unfinished[name] = (size, float("inf"))
            warnings.warn(
                f"the line at offset {self._positions[name]} of {self._path(name)} has no newline (\\n), so it is not "
                "trained yet: end every line with one",
                DataWarning,
                stacklevel=1,
            )
        return known == size

    def _read_lines(self, name: str) -> bool:
        offset = self._positions[name]
        tail = self._tails.get(name, b"\n" if offset else b"")

        def fail(problem: str, skip_to: int | str = "end") -> StreamError:
            return failure(self._source.identity, name, offset, problem, skip_to)

        with open(self._path(name), "rb") as file:
            file.seek(offset - len(tail))
            before, data = file.read(len(tail)), file.read(CHUNK_BYTES)
            data += file.readline(LINE_BYTES_MAX)
            status = os.fstat(file.fileno())
        if len(before) < len(tail):
            raise StreamError(
                f"{self._source.identity}, partition {name}, offset {offset}: the file has only {status.st_size} "
                "bytes, so it was truncated or replaced: give the new contents a new name",
                name,
                offset,
            )
        if before != tail:
            problem = "the file was rewritten, or the offset is inside a line. Give new contents a new name"
            raise fail(problem, offset + data.index(b"\n") + 1 if b"\n" in data else "end")
        for magic, kind in () if offset else _OTHER_FORMATS.items():
            if data.startswith(magic):
                raise fail(f"the file is {kind}. Write plain lines, leave it out with pattern=")
        *self._lines, rest = data.split(b"\n")
        if not self._lines and len(rest) >= LINE_BYTES_MAX:
            raise fail(f"the line has more than {LINE_BYTES_MAX >> 20} MiB. End each event with a newline")
        self._taken = 0
        self._is_plain = b"\r" not in data and all(self._lines) and not data.startswith(codecs.BOM_UTF8)
        if not self._lines and rest:
            self._unfinished[name] = (offset + len(rest), status.st_mtime)
        return bool(self._lines)


def _content(line: bytes, is_first: bool) -> bytes:
    return (line.removeprefix(codecs.BOM_UTF8) if is_first else line).removesuffix(b"\r")
