"""The threads of the head. A fork copies none of them, and waits for ever if it gives them work."""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import sys
import threading
import time
from pathlib import Path

#: A library that has shut its pool down without waiting needs a moment.
_ENDING_SECONDS = 5.0
_OMP_PAUSE_HARD = 2
#: The names of native threads that a fork starts again, or does not need.
_HARMLESS = re.compile(r"evershard|jemalloc_bg_thd|tokio-r")
_TOKENIZERS = "TOKENIZERS_PARALLELISM"


def require_none_of_python() -> None:
    others = [one for one in threading.enumerate() if one is not threading.current_thread()]
    # tqdm's monitor outlives its bars, and the next bar starts another. Here it could take their lock during a fork.
    monitors = [one for one in others if type(one).__module__.startswith("tqdm.")]
    for monitor in monitors:
        getattr(monitor, "exit", lambda: None)()
    deadline = time.monotonic() + _ENDING_SECONDS
    while names := [one.name for one in threading.enumerate() if one in others and one not in monitors]:
        if time.monotonic() > deadline:
            raise RuntimeError(
                f"the script has started the threads {names}, which a forked process would lack: call restart_here() "
                "before it starts them, or end them first"
            )
        time.sleep(0.01)


def stop_openmp() -> None:
    """A child would wait for the threads of GNU OpenMP's pool for ever. A stopped pool starts again when needed."""
    mapped = (line.split(maxsplit=5)[-1] for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines())
    for library in {path for path in mapped if "libgomp" in os.path.basename(path)}:
        # Versions before GCC 9 lack the function, and the trial fork then finds out whether that matters.
        with contextlib.suppress(OSError, AttributeError):
            ctypes.CDLL(library).omp_pause_resource_all(_OMP_PAUSE_HARD)


class NativeThreads:
    """Those that are left after a fork, at which libraries such as OpenBLAS end theirs."""

    def __init__(self) -> None:
        own = _name_of(threading.get_native_id())
        names = [_name_of(int(task)) for task in os.listdir("/proc/self/task")]
        unknown = {name for name in names if name and name != own and not _HARMLESS.match(name)}
        #: Their names, without the numbers.
        self.pools = sorted({re.sub(r"[-_ ]*\d+$", "", name) or name for name in unknown})
        #: The pools without a name include harmless ones, such as those of Arrow and of LLVM's OpenMP.
        self.has_unnamed = names.count(own) > 1

    def spare_tokenizers(self) -> None:
        """Hugging Face's tokenizers stop using their pool after a fork, unless the variable says otherwise."""
        if self.has_unnamed and "tokenizers" in sys.modules and _TOKENIZERS in os.environ:
            os.environ[_TOKENIZERS] = "false"


def waits_for_a_thread(pid: int) -> bool:
    """Whether the main thread of a process sleeps on a lock or a condition."""
    try:
        return "futex" in Path(f"/proc/{pid}/wchan").read_text()
    except OSError:
        return False


def count_wakeups(pid: int) -> str:
    """It stays the same for as long as the main thread of a process does not run."""
    try:
        return "".join(re.findall(r"ctxt_switches:(.*)", Path(f"/proc/{pid}/status").read_text(errors="replace")))
    except OSError:
        return ""


def _name_of(task: int) -> str:
    try:
        return Path(f"/proc/self/task/{task}/comm").read_text(errors="replace").strip()
    except OSError:
        return ""
