"""Where a rank that stops without reaching its servers leaves the local state, because its host's copies may not last.

The launcher names a directory on shared storage. Without one, nothing happens here. A file has the state, and then its
checksum.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from evershard._local_state.copies import Copies
from evershard._sandbox import sandbox
from evershard._step.threads import Thread

#: A server refuses variables with the usual prefix.
VARIABLE = "_EST_RESCUE_DIRECTORY"
_PROMPT_SECONDS = 5.0
_DIGEST_BYTES = 16
_PIECE_BYTES = 16 << 20
#: A draft that has not grown for this long has lost its writer.
_STALL_SECONDS = 5.0
_POLL_SECONDS = 0.05


class Rescue:
    def __init__(self, copies: Copies):
        self._copies = copies
        directory = None if os.environ.get(sandbox.VARIABLE) else os.environ.get(VARIABLE)
        self._directory = Path(directory) if directory else None

    @contextlib.contextmanager
    def unless_prompt(self, runs: tuple[str, str]) -> Iterator[None]:
        """Surrounds an upload, which may wait for the servers for longer than the process has.

        A question to them beforehand would prove nothing, because a server without a quorum can still answer.
        """

        def write_when_late() -> None:
            if not is_over.wait(_PROMPT_SECONDS):
                self.write(runs)

        is_over = threading.Event()
        if self._directory is not None:
            # An interpreter that is exiting may refuse a thread.
            with contextlib.suppress(RuntimeError):
                Thread("evershard-rescue", write_when_late, is_over.set, may_stay=lambda: True).start()
        try:
            yield
        finally:
            is_over.set()

    def write(self, runs: tuple[str, str]) -> None:
        """Only the servers know which of the last ticks have completed, so it writes each copy that the host has."""
        if self._directory is None:
            return
        for run, clock in sorted(self._copies.list(), key=lambda label: -label[1]):
            if run in runs:
                try:
                    self._write(self._directory, run, clock)
                except OSError as error:
                    os.write(2, f"cannot leave the local state in {self._directory}: {error}\n".encode())
                    return

    def read(self, run: str, clock: int) -> bytes | None:
        if self._directory is None:
            return None
        try:
            with open(self._directory / self._name(run, clock), "rb") as file:
                data = file.read(max(os.fstat(file.fileno()).st_size - _DIGEST_BYTES, 0))
                return data if file.read() == _digest(run, clock, data) else None
        except FileNotFoundError:
            return None

    def prune(self, run: str, clock: int) -> None:
        """Keeps only the state from which the ranks have started."""
        for path in self._directory.glob(f"{self._copies.key}-*") if self._directory else ():
            if path.name != self._name(run, clock):
                with contextlib.suppress(OSError):
                    path.unlink()

    def _name(self, run: str, clock: int) -> str:
        return f"{self._copies.key}-{run}-{clock}"

    def _write(self, directory: Path, run: str, clock: int) -> None:
        """All ranks have the same state. The first one writes it, and the others wait for that."""
        path = directory / self._name(run, clock)
        if path.exists():
            return
        directory.mkdir(0o700, exist_ok=True)
        draft = path.with_name(f"{path.name}.draft")
        try:
            draft.touch(0o600, exist_ok=False)
        except FileExistsError:
            _await_writer(draft)
            draft = path.with_name(f"{path.name}.{secrets.token_hex(4)}")
        try:
            if not path.exists() and (data := self._copies.read(run, clock)) is not None:
                with open(draft, "wb") as file:
                    for offset in range(0, len(data), _PIECE_BYTES):
                        file.write(memoryview(data)[offset : offset + _PIECE_BYTES])
                        file.flush()
                        # The others see the progress only after this.
                        os.fsync(file.fileno())
                    file.write(_digest(run, clock, data))
                    file.flush()
                    os.fsync(file.fileno())
                os.replace(draft, path)
                _sync(directory)
                _sync(directory.parent)
        finally:
            draft.unlink(missing_ok=True)


def _digest(run: str, clock: int, data: bytes) -> bytes:
    digest = hashlib.blake2b(f"{run}/{clock}".encode(), digest_size=_DIGEST_BYTES)
    digest.update(data)
    return digest.digest()


def _await_writer(draft: Path) -> None:
    size = -1
    grown_at = time.monotonic()
    with contextlib.suppress(OSError):
        while time.monotonic() - grown_at < _STALL_SECONDS:
            with open(draft, "rb") as file:
                if (found := os.fstat(file.fileno()).st_size) != size:
                    size = found
                    grown_at = time.monotonic()
            time.sleep(_POLL_SECONDS)


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
