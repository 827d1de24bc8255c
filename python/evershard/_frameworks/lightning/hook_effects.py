"""Keeps a checkpoint hook from overwriting files when a commit calls it, instead of a checkpoint of the script.

The hook still runs to its end, because other ranks may wait for it in a collective. It writes to *stand-ins* of its
files. A run keeps their contents with the step, because the hook that loads may read those files.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import io
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from evershard._torch.compat import private

#: Audit events that reach outside the process, and cannot be left out.
_OUTWARD = frozenset({"subprocess.Popen", "os.system", "os.posix_spawn", "socket.connect", "http.client.send"})
#: Those that change a file through a function that was bound before `Effects.contained`.
_DESTRUCTIVE = frozenset({"os.remove", "os.rename", "os.truncate", "shutil.rmtree"})
_thread = threading.local()


class Effects:
    """What one callback has tried to do with Python's functions or ``torch.save``. Other native code is hidden."""

    def __init__(self) -> None:
        #: The real paths that it would have written, moved or removed.
        self.files: set[str] = set()
        #: Whether it has done what cannot be left out: started a process, used the network, or appended to a log.
        self.is_outward = False
        #: By real path: what the last call has written.
        self.contents: dict[str, bytes] = {}
        self._temporary: list[str] = []
        #: During a call, by real path. They are in a temporary directory, which the first of them creates.
        self._stand_ins: dict[str, str] = {}
        self._directory: str | None = None

    def __bool__(self) -> bool:
        return bool(self.files) or self.is_outward

    @contextlib.contextmanager
    def contained(self, contents: Mapping[str, bytes]) -> Iterator[None]:
        """This thread replaces only its own temporary files, and finds `contents` in the files of these real paths."""
        _listen()
        wrappers: list[tuple[Any, str, Callable[..., Any]]] = [
            *((owner, "open", self._open) for owner in (builtins, io)),
            *((os, name, self._move) for name in ("rename", "replace", "remove", "unlink")),
            (os, "stat", self._stat),
            (*private.SAVE_WRITER, self._open_writer),
        ]
        with contextlib.ExitStack() as stack:
            stack.callback(self._collect)
            for owner, name, wrapper in wrappers:
                original = getattr(owner, name)
                stack.callback(setattr, owner, name, original)
                setattr(owner, name, functools.partial(_dispatch, self, wrapper, original))
            stack.callback(self._temporary.clear)
            stack.callback(setattr, _thread, "effects", None)
            _thread.effects = self
            for path, content in contents.items():
                Path(self._stand_in_for(path)).write_bytes(content)
            yield

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _OUTWARD:
            self.is_outward = True
        elif event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            path = self._lasting(arguments[0])
            self.is_outward |= path is not None and not os.path.isdir(path)
        elif event in ("tempfile.mkstemp", "tempfile.mkdtemp"):
            self._temporary.append(os.path.realpath(os.fsdecode(arguments[0])))
        elif event == "os.remove" and arguments[1] != -1:
            # A path below a directory that `shutil.rmtree` was allowed to remove.
            return
        elif event in _DESTRUCTIVE and any(map(self._drops, arguments[:2])):
            raise PermissionError(f"only a checkpoint of the script may change {arguments[0]!r}")

    def _open(self, original: Callable[..., Any], file: Any, mode: str = "r", *rest: Any, **options: Any) -> Any:
        # `tempfile` passes its directory, and an opener. A logger may keep the file that it opens here.
        if options.get("opener") is not None or "a" in mode:
            return original(file, mode, *rest, **options)
        path = self._lasting(file)
        if path is not None and (path in self._stand_ins or not set(mode).isdisjoint("wx")):
            return original(self._stand_in_for(path), mode.replace("x", "w"), *rest, **options)
        if path in self.files or ("+" in mode and path and self._drops(file)):
            raise PermissionError(f"{path} belongs to a checkpoint of the script, and not to this step")
        return original(file, mode, *rest, **options)

    def _move(self, original: Callable[..., Any], *paths: Any, **options: Any) -> None:
        is_relative = any(one is not None for one in options.values())
        if is_relative or not any(list(map(self._drops, paths))):
            original(*paths, **options)
            return
        # The source may also be the temporary file of an atomic write.
        source = paths[0] if (path := self._lasting(paths[0])) is None else self._stand_ins.pop(path, None)
        if source is not None and os.path.isfile(source):
            for target in filter(None, map(self._lasting, paths[1:])):
                shutil.copyfile(source, self._stand_in_for(target))
            os.remove(source)

    def _stat(self, original: Callable[..., Any], path: Any, **options: Any) -> Any:
        """So ``os.path.exists`` finds a file that has only a stand-in."""
        if self._stand_ins and isinstance(path, (str, bytes, os.PathLike)) and options.get("dir_fd") is None:
            path = self._stand_ins.get(os.path.realpath(os.fsdecode(path)), path)
        return original(path, **options)

    def _open_writer(self, original: Callable[..., Any], file: Any, *rest: Any, **options: Any) -> Any:
        path = self._lasting(file)
        return original(file if path is None else self._stand_in_for(path), *rest, **options)

    def _stand_in_for(self, path: str) -> str:
        if path not in self._stand_ins:
            self._directory = self._directory or tempfile.mkdtemp(prefix="evershard-hook-")
            descriptor, self._stand_ins[path] = tempfile.mkstemp(dir=self._directory)
            os.close(descriptor)
            self.files.add(path)
        return self._stand_ins[path]

    def _collect(self) -> None:
        """Follows a call."""
        stand_ins = self._stand_ins
        directory = self._directory
        self._stand_ins = {}
        self._directory = None
        try:
            self.contents = {path: Path(one).read_bytes() for path, one in stand_ins.items()}
        finally:
            if directory is not None:
                shutil.rmtree(directory, ignore_errors=True)

    def _drops(self, file: Any) -> bool:
        """Records a change, unless it is allowed."""
        if (path := self._lasting(file)) is not None:
            self.files.add(path)
        return path is not None

    def _lasting(self, file: Any) -> str | None:
        """The real path. None for an open file, a device, the cache of an import, or the hook's temporary file."""
        if not isinstance(file, (str, bytes, os.PathLike)):
            return None
        path = os.path.realpath(os.fsdecode(file))
        is_temporary = any(f"{path}/".startswith(f"{one}/") for one in self._temporary)
        is_device = os.path.exists(path) and not (os.path.isfile(path) or os.path.isdir(path))
        return None if is_temporary or is_device or "/__pycache__/" in path else path


def _dispatch(effects: Effects, wrapper: Callable[..., Any], original: Any, /, *rest: Any, **options: Any) -> Any:
    """Other threads get the original, and so does code that has kept this function."""
    if getattr(_thread, "effects", None) is effects:
        return wrapper(original, *rest, **options)
    return original(*rest, **options)


@functools.cache
def _listen() -> None:
    """Python cannot remove an audit hook."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if (effects := getattr(_thread, "effects", None)) is not None:
            effects.audit(event, arguments)

    sys.addaudithook(hook)
