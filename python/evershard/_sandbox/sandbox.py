"""Redirects a command under ``check_resume`` or ``evershard-chaos run --train``. Otherwise it changes nothing.

`VARIABLE` names a throwaway directory. If that is missing, as on another host, the script fails rather than use its
own cluster. tools/chaos/src/sandbox.rs also creates such a directory, and tools/ctl/src/sandbox.rs also obeys it::

    cluster.json   "endpoints", "credentials", and the directory's own "url"
    target-CRC/    stands for the checkpoint target whose URL has this CRC-32
    startup/       a copy of the modules that protect files and refuse launchers
    files/         the journal of those files
    bin/           under ``check_resume``, a shim for each installed launcher

A descendant of ``check_resume`` that has lost the variable, as under ``env -i`` or ``sudo``, fails too.
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import json
import os
import shutil
import sys
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from evershard._sandbox.startup import evershard_test_launchers as launchers
from evershard.errors import InvalidArgument

#: A server that the script starts refuses an unknown variable of Evershard, unless it has this prefix.
VARIABLE = "EVERSHARD_TEST_RESUME"
STARTUP = Path(__file__).with_name("startup")
_CREDENTIALS = ("tls_ca", "token", "token_file")
#: An invalid namespace. It stops releases that ignore `VARIABLE`, even if the command replaces ``PYTHONPATH``.
_TRIPWIRE = "this-Evershard-is-older-than-the-test!"
#: The name of the check's process, which every user can read. No program gets it from its file, because of the slash.
_PROCESS_NAME = b"evershard/check"
_PR_SET_NAME = 15


def create(root: Path, endpoints: Sequence[str]) -> dict[str, str]:
    """Fills the directory, and returns the environment of a command in it."""
    (root / "cluster.json").write_text(json.dumps({"endpoints": endpoints, "credentials": {}, "url": root.as_uri()}))
    (root / "files").mkdir()
    (root / "startup").mkdir()
    for module in STARTUP.glob("*.py"):
        shutil.copyfile(module, root / "startup" / module.name)
    (root / "bin").mkdir()
    launchers.write_shims(str(root), str(root / "bin"))
    hidden = {f"EVERSHARD_{name.upper()}" for name in _CREDENTIALS}
    return {
        **{key: value for key, value in os.environ.items() if key not in hidden},
        VARIABLE: str(root),
        "EVERSHARD_ENDPOINTS": ",".join(endpoints),
        "EVERSHARD_NAMESPACE": os.environ.get("EVERSHARD_NAMESPACE") or _TRIPWIRE,
        "PATH": os.pathsep.join([str(root / "bin"), *os.get_exec_path()]),
        "PYTHONPATH": os.pathsep.join(filter(None, [str(root / "startup"), os.environ.get("PYTHONPATH")])),
    }


@contextlib.contextmanager
def marking_descendants() -> Iterator[None]:
    """Until the block ends, no descendant of this process connects without `VARIABLE`. For the main thread."""
    prctl = ctypes.CDLL(None).prctl
    before, _ = _name_and_parent(os.getpid())
    prctl(_PR_SET_NAME, _PROCESS_NAME)
    # This lets the check's own calls of evershardctl through.
    os.environ.setdefault(VARIABLE, "")
    try:
        yield
    finally:
        prctl(_PR_SET_NAME, before)


def _name_and_parent(pid: int) -> tuple[bytes, int]:
    head, _, rest = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")
    return head.partition(b"(")[2], int(rest.split()[1])


def _is_below_a_check() -> bool:
    pid = os.getppid()
    with contextlib.suppress(OSError, IndexError):
        while pid:
            name, pid = _name_and_parent(pid)
            if name == _PROCESS_NAME:
                return True
    return False


def _enter() -> None:
    """Protects the files from now on, even if the command has replaced ``PYTHONPATH`` or was forked into the test."""
    if os.environ.get("EVERSHARD_NAMESPACE") == _TRIPWIRE:
        del os.environ["EVERSHARD_NAMESPACE"]
    if os.environ.get(VARIABLE) and _cluster() is not None and "evershard_test_guard" not in sys.modules:
        sys.path.insert(0, startup := os.path.join(os.environ[VARIABLE], "startup"))
        importlib.import_module("evershard_test_guard").install()
        sys.path.remove(startup)


def connection(urls: Any, options: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """The arguments of a `Cluster`."""
    if (found := _cluster()) is None:
        return urls, options
    _enter()
    kept = {key: one for key, one in options.items() if key not in _CREDENTIALS and one != _TRIPWIRE}
    return found["endpoints"], {**kept, **{key: one for key, one in found["credentials"].items() if one}}


def directory(name: str) -> Path | None:
    """A directory that lasts through the restarts. None outside a test."""
    if _cluster() is None:
        return None
    path = Path(os.environ[VARIABLE], name)
    path.mkdir(exist_ok=True)
    return path


def target(url: str) -> str:
    """The URL of a checkpoint target."""
    if not url or (found := _cluster()) is None or url.startswith(f"{found['url']}/target-"):
        return url
    directory(name := f"target-{zlib.crc32(url.rstrip('/').encode()):08x}")
    return f"{found['url']}/{name}"


def arguments(words: Iterable[str]) -> list[str]:
    """Those of ``evershardctl``, which gets a target as ``--from=URL``, and may be too old to redirect it."""
    return [f"--from={target(word[7:])}" if word.startswith("--from=") else word for word in words]


def _cluster() -> dict[str, Any] | None:
    if not os.environ.get(VARIABLE):
        if _is_below_a_check():
            raise InvalidArgument(
                f"this process runs under check_resume, but has lost ${VARIABLE}, and would use the real cluster: "
                "pass the environment on to it"
            )
        return None
    try:
        return dict(json.loads(Path(os.environ[VARIABLE], "cluster.json").read_bytes()))
    except OSError as error:
        raise InvalidArgument(
            f"${VARIABLE} is set, but its test is over, runs on another host or is of an older release ({error}): "
            "test a command that stays on this host, with the installation of Evershard that it uses"
        ) from None


_enter()
