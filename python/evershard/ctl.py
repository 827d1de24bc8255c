"""Runs ``evershardctl`` for what the native module does not offer: checkpoint targets, imports and optimizer state."""

from __future__ import annotations

import contextlib
import json
import os
import re
import selectors
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterable, Iterator
from numbers import Integral
from pathlib import Path
from typing import IO, Any
from urllib.parse import unquote, urlparse

import numpy as np

from evershard import _fence
from evershard._sandbox import sandbox
from evershard.binary import find_binary
from evershard.errors import Conflict, EvershardError, InvalidArgument, Unavailable

#: The program has its own timeouts for stalls. This one bounds a whole import or prune.
TIMEOUT_SECONDS = 6 * 3600
#: Their output is complete, and names the problem, also when the exit code is 1.
_REPORTS = {("checkpoint", "list"), ("checkpoint", "erase")}


def run(cluster: Any, *words: str, progress: bool = False, namespace: str | None = None) -> Any:
    """Returns the JSON output of a command, which has the cluster's addresses, namespace and credentials."""
    cluster._deferred.write_rates()
    variables = {"tls_ca": "EVERSHARD_TLS_CA", "token": "EVERSHARD_TOKEN", "token_file": "EVERSHARD_TOKEN_FILE"}
    given = {variable: str(cluster._options[key]) for key, variable in variables.items() if cluster._options.get(key)}
    hidden = {"EVERSHARD_CONTEXT"}
    if given.keys() & {"EVERSHARD_TOKEN", "EVERSHARD_TOKEN_FILE"}:
        hidden |= {"EVERSHARD_TOKEN", "EVERSHARD_TOKEN_FILE"}
    environment = {key: value for key, value in os.environ.items() if key not in hidden}
    # The user's contexts may describe another cluster.
    environment.update(given, EVERSHARD_CONFIG=os.devnull, EVERSHARD_NAMESPACE=namespace or cluster.namespace)
    if (fence := _fence.of(cluster)) is not None:
        environment["_EST_FENCE"] = fence.ticket
    command = [_program(), "--endpoints", ",".join(cluster.endpoints), "--output", "json", *sandbox.arguments(words)]
    try:
        done = _execute(command, dict(environment, EVERSHARD_PROGRESS_LINES=str(progress).lower()))
    except subprocess.TimeoutExpired:
        raise Unavailable(f"evershardctl {' '.join(words[:2])} did not end in {TIMEOUT_SECONDS} s") from None
    if done.returncode == 0 or (words[:2] in _REPORTS and done.stdout.strip()):
        return json.loads(done.stdout)
    raise _error(done.returncode, done.stderr)


class Failed(Exception):
    """The command that was being read has failed. Its type tells it from the reader's own errors."""

    def __init__(self, error: EvershardError, silent_seconds: float = 0.0):
        self.error, self.silent_seconds = error, silent_seconds


class Output:
    """What a running command writes. A read raises `Failed` if the command fails, or is silent for too long."""

    def __init__(self, process: subprocess.Popen[bytes], messages: IO[bytes], timeout: float):
        assert process.stdout is not None
        self._process, self._messages, self._timeout = process, messages, timeout
        self._pipe, self._buffer = process.stdout.fileno(), bytearray()
        self._noted = 0

    def notes(self) -> list[str]:
        """The lines of standard error that are new since the last call."""
        text = os.pread(self._messages.fileno(), 1 << 16, self._noted)
        whole = text[: text.rfind(b"\n") + 1]
        self._noted += len(whole)
        return whole.decode(errors="replace").splitlines()

    def line(self) -> bytearray:
        """Empty once the command has succeeded."""
        while b"\n" not in self._buffer and self._fill():
            pass
        return self._take(self._buffer.find(b"\n") + 1)

    def array(self, dtype: str, count: int) -> np.ndarray:
        size = count * np.dtype(dtype).itemsize
        while len(self._buffer) < size:
            if not self._fill():
                raise Failed(EvershardError("the output of evershardctl ended early"))
        return np.frombuffer(self._take(size), dtype)

    def _take(self, size: int) -> bytearray:
        taken = self._buffer[:size]
        del self._buffer[:size]
        return taken

    def _fill(self) -> bool:
        with selectors.DefaultSelector() as selector:
            selector.register(self._pipe, selectors.EVENT_READ)
            if not selector.select(self._timeout):
                error = Unavailable(f"evershardctl sent nothing for {self._timeout:g} s: check the checkpoints' store")
                raise Failed(error, self._timeout)
        chunk = os.read(self._pipe, 1 << 20)
        self._buffer += chunk
        if not chunk and (code := self._process.wait(self._timeout)):
            self._messages.seek(0)
            raise Failed(_error(code, self._messages.read().decode(errors="replace")))
        return bool(chunk)


@contextlib.contextmanager
def reading(words: list[str], given: str, timeout: float) -> Iterator[Output]:
    """Runs a command that needs no cluster until the block ends. `given` is its input."""
    hidden = {f"EVERSHARD_{name}" for name in ("CONTEXT", "ENDPOINTS", "TLS_CA", "TOKEN", "TOKEN_FILE")}
    environment = {key: value for key, value in os.environ.items() if key not in hidden}
    environment["EVERSHARD_CONFIG"] = os.devnull
    with tempfile.TemporaryFile() as stdin, tempfile.TemporaryFile() as messages:
        stdin.write(given.encode())
        stdin.seek(0)
        # Ctrl-C is for this process. If it dies, the command's next write fails and ends it.
        with subprocess.Popen(
            [_program(), *sandbox.arguments(words)],
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=messages,
            env=environment,
            start_new_session=True,
        ) as process:
            try:
                yield Output(process, messages, timeout)
            finally:
                process.kill()


def directory_of(url: str) -> Path | None:
    """The directory of a ``file://`` target; None for a bucket."""
    parts = urlparse(sandbox.target(url))
    return Path(unquote(parts.path)) if parts.scheme == "file" else None


def checkpoints(cluster: Any, url: str) -> list[dict[str, Any]]:
    """See `Cluster.checkpoints`."""
    return list(run(cluster, "checkpoint", "list", f"--from={url}")["checkpoints"])


def delete_checkpoints(cluster: Any, url: str, names: list[str]) -> None:
    """Removes the manifests, and then the files that no other checkpoint needs."""
    unknown = set(names) - {checkpoint["name"] for checkpoint in checkpoints(cluster, url)}
    if unknown:
        raise InvalidArgument(f"{url} has no checkpoint {min(unknown)!r}")
    run(cluster, "checkpoint", "delete", f"--from={url}", "--yes", "--", *names)


def rewind(
    cluster: Any, name: str, before_step: int | None, checkpoint: str | None, dry_run: bool, url: str | None
) -> dict[str, Any]:
    """See `Cluster.rewind`."""
    if not isinstance(name, str):
        raise TypeError(f"rewind() takes the name of a run, not a {type(name).__name__}")
    if checkpoint is not None:
        if before_step is not None:
            raise InvalidArgument("rewind() takes before_step= or checkpoint=, not both")
        place = f"--checkpoint={checkpoint}"
    elif isinstance(before_step, bool) or not isinstance(before_step, Integral) or before_step < 1:
        raise InvalidArgument(f"before_step must be a run.step of at least 1, not {before_step!r}")
    else:
        place = f"--before-step={before_step}"
    options = [place, "--dry-run" if dry_run else "--yes"]
    options += [] if url is None else [f"--url={sandbox.target(str(url))}"]
    return dict(run(cluster, "run", "rewind", *options, "--", name))


def _error(code: int, message: str) -> EvershardError:
    kind = {2: InvalidArgument, 3: Unavailable, 4: Conflict}.get(code, EvershardError)
    return kind(message.strip() or f"evershardctl ended with code {code}")


def _execute(command: list[str], environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
    messages: list[str] = []
    with tempfile.TemporaryFile() as output:
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.PIPE, encoding="utf-8", env=environment
        ) as process:
            reader = threading.Thread(target=_follow, args=(process.stderr, messages), daemon=True)
            reader.start()
            try:
                process.wait(TIMEOUT_SECONDS)
            finally:
                process.kill()
                reader.join()
        output.seek(0)
        return subprocess.CompletedProcess(command, process.returncode, output.read().decode(), "".join(messages))


def _follow(lines: Iterable[str], messages: list[str]) -> None:
    """Draws the lines ``progress STAGE DONE TOTAL`` as a bar, and collects the others."""
    shown = ""
    for line in lines:
        found = re.fullmatch(r"progress (\w+) (\d+) (\d+)\n", line)
        if found is None:
            messages.append(line)
            continue
        stage, done, total = found[1], int(found[2]), int(found[3])
        bar = f" [{'#' * (30 * done // total):30}] {done:,} of {total:,} rows" if total else ""
        shown = (stage + bar).ljust(len(shown))
        print("\r" + shown, end="", file=sys.stderr, flush=True)
    if shown:
        print(file=sys.stderr)


def _program() -> str:
    try:
        beside = str(Path(find_binary()).with_name("evershardctl"))
    except InvalidArgument:
        beside = "evershardctl"
    program = shutil.which(beside) or shutil.which("evershardctl")
    if program is None:
        raise InvalidArgument("evershardctl was not found: put it beside the evershard binary or on PATH")
    return program
