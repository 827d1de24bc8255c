"""Runs in each Python process of a tested command. It has files saved before they change, and refuses old packages.

The modules of this directory use only the standard library, because ``evershard-chaos`` has a copy built in.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
from typing import Any

#: The events that change a directory entry, with the positions of the path and of its ``dir_fd``.
_CREATIONS = {"os.mkdir": (0, 2), "os.link": (1, 3), "os.symlink": (1, 2)}
_EVENTS = frozenset({"import", "open", "os.truncate", "os.rename", "os.remove", "os.rmdir", *_CREATIONS})
_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


def install() -> None:
    """Lasts until the process ends."""
    sandbox = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    guard = _Guard(importlib.import_module("evershard_test_files").Journal(sandbox))
    guard.wrap_os_open()
    guard.wrap_torch_save()
    launchers = importlib.import_module("evershard_test_launchers")
    launchers.patch_ray()

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _EVENTS:
            guard.before(event, arguments)
        elif event in launchers.EVENTS:
            launchers.before(event, arguments)

    sys.addaudithook(hook)


class _Guard:
    def __init__(self, journal: Any):
        self._journal, self._has_wrapped_torch = journal, False
        self._has_wrapped_safetensors = False

    def before(self, event: str, arguments: tuple[Any, ...]) -> None:
        self._wrap_safetensors()
        if event == "import":
            _refuse_old_package(*arguments[:2])
            self.wrap_torch_save()
        elif event == "os.truncate" or (event == "open" and arguments[2] & _WRITING):
            self._before_write(arguments[0], is_exclusive=event == "open" and bool(arguments[2] & os.O_EXCL))
        elif event == "os.rename":
            self._journal.before_rename(_entry(arguments[0], arguments[2]), _entry(arguments[1], arguments[3]))
        elif event in ("os.remove", "os.rmdir"):
            self._journal.before_remove(_entry(*arguments), is_directory=event == "os.rmdir")
        elif event in _CREATIONS and not os.path.lexists(path := _entry(*(arguments[at] for at in _CREATIONS[event]))):
            self._journal.before_write(path)
            if event == "os.link" and self._journal.covers(path):
                self._before_write(_entry(arguments[0], arguments[2]))

    def wrap_os_open(self) -> None:
        """Its audit event lacks ``dir_fd``."""

        def open_at(original: Any, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> Any:
            is_hidden = dir_fd is not None and flags & _WRITING
            return original(_entry(path, dir_fd) if is_hidden else path, flags, mode, dir_fd=dir_fd)

        os.open = functools.update_wrapper(functools.partial(open_at, os.open), os.open)
        os.supports_dir_fd.add(os.open)

    def wrap_torch_save(self) -> None:
        """It opens its file in C++. Wrapping its helper also covers an earlier ``from torch import save``."""
        module: Any = sys.modules.get("torch.serialization")
        if self._has_wrapped_torch or not hasattr(module, "save"):
            return
        self._has_wrapped_torch, original = True, module._open_zipfile_writer

        def open_writer(file: Any, *rest: Any, **options: Any) -> Any:
            self._before_write(file)
            return original(file, *rest, **options)

        module._open_zipfile_writer = open_writer

    def _wrap_safetensors(self) -> None:
        """It opens its file in Rust. Its other modules import this function once their file is open."""
        module: Any = sys.modules.get("safetensors")
        if self._has_wrapped_safetensors or not hasattr(module, "serialize_file"):
            return
        self._has_wrapped_safetensors = True
        original = module.serialize_file

        def serialize_file(tensor_dict: Any, filename: Any, *rest: Any, **options: Any) -> Any:
            self._before_write(filename)
            return original(tensor_dict, filename, *rest, **options)

        module.serialize_file = serialize_file

    def _before_write(self, file: Any, is_exclusive: bool = False) -> None:
        if isinstance(file, (str, bytes, os.PathLike)):
            path = os.fsdecode(file)
            will_fail = os.path.lexists(path) if is_exclusive else os.path.isdir(path)
            if not will_fail and not path.startswith(("/dev/std", "/dev/fd/")):
                self._journal.before_write(os.path.realpath(path))


def _entry(path: Any, dir_fd: int | None) -> str:
    """The absolute path, with all symbolic links resolved but one at its end."""
    base = "" if dir_fd is None or dir_fd < 0 else f"/proc/self/fd/{dir_fd}"
    parent, name = os.path.split(os.path.join(base, os.fsdecode(path).rstrip("/")))
    return os.path.normpath(os.path.join(os.path.realpath(parent), name))


def _refuse_old_package(module: str, file: str | None) -> None:
    if module == "evershard._evershard" and file:
        package = os.path.dirname(file)
        if not os.path.isdir(os.path.join(package, "_sandbox", "startup")):
            raise ImportError(
                f"the Evershard package in {package} is older than the test that runs this command, and could reach "
                "the real cluster: use one installation for both"
            )
