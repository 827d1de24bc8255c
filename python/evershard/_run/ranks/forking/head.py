"""Prepares a process for its forks, and refuses one whose head has started what a fork would break."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import gc
import os
import random
import signal
import stat
import threading
import warnings
from pathlib import Path

import torch
import torch.distributed as dist

from evershard._torch.compat import open_files

#: How long the trial may take to compute on several threads, and to start the device's driver.
_COMPUTE_SECONDS, _DEVICE_SECONDS = 20, 300
_OMP_PAUSE_HARD = 2
_NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
_DEVICE_REMEDY = (
    "call restart_here() before the script uses the device, and pass device= to Run. If the head only calls "
    f"torch.cuda.is_available(), as importing TorchRec does, set {_NVML_CHECK}=1"
)


class Head:
    """What a child does not inherit as the head has left it."""

    def __init__(self) -> None:
        _require_nothing_started()
        self._random = random.getstate()
        self._threads = torch.get_num_threads()
        _import_for_optimizers()
        _stop_openmp()
        gc.collect()
        self.files = open_files.find()
        # Each child would write the buffered data again.
        open_files.flush(self.files)
        self._offsets = _read_offsets()
        _try_fork()

    def restore(self) -> None:
        """Python seeds `random` again in a child, and all children share the positions of the head's files."""
        random.setstate(self._random)
        # LLVM's OpenMP forgets the number in a child, and the order of sums depends on it.
        if torch.get_num_threads() != self._threads:
            torch.set_num_threads(self._threads)
        for descriptor, offset in self._offsets.items():
            with contextlib.suppress(OSError):
                os.lseek(descriptor, offset, os.SEEK_SET)


def fork() -> int:
    with warnings.catch_warnings():
        # Python warns of the client's native threads, which start again in a child.
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def _require_nothing_started() -> None:
    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError("restart_here() works only on the main thread: remove the call, as under Ray Train")
    if torch.cuda.is_initialized():
        raise RuntimeError(f"the script has started CUDA, which a forked process cannot use: {_DEVICE_REMEDY}")
    if dist.is_available() and dist.is_initialized():
        raise RuntimeError(
            "the script has a process group, which a forked process cannot use: call restart_here() before "
            "init_process_group(), Accelerator() or Run"
        )
    # tqdm's monitor outlives its bars, and they work without it.
    others = [one for one in threading.enumerate() if not type(one).__module__.startswith("tqdm.")]
    if names := [one.name for one in others if one is not threading.current_thread()]:
        raise RuntimeError(
            f"the script has started the threads {names}, which a forked process would lack: call restart_here() "
            "before it starts them, or end them first"
        )


def _import_for_optimizers() -> None:
    """The first optimizer imports PyTorch's compiler, which takes as long as PyTorch itself."""
    was_set = _NVML_CHECK in os.environ
    os.environ.setdefault(_NVML_CHECK, "1")
    try:
        torch.optim.SGD([torch.zeros(1, device="cpu", requires_grad=True)], lr=1.0)
    finally:
        if not was_set:
            del os.environ[_NVML_CHECK]


def _stop_openmp() -> None:
    """A child would wait for the threads of GNU OpenMP's pool for ever. A stopped pool starts again when needed."""
    mapped = (line.split(maxsplit=5)[-1] for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines())
    for library in {path for path in mapped if "libgomp" in os.path.basename(path)}:
        # Versions before GCC 9 lack the function, and `_try_fork` then finds out whether that matters.
        with contextlib.suppress(OSError, AttributeError):
            ctypes.CDLL(library).omp_pause_resource_all(_OMP_PAUSE_HARD)


def _read_offsets() -> dict[int, int]:
    """Those of the regular files that are open only for reading."""
    offsets = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            is_read_only = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
            if is_read_only and stat.S_ISREG(os.fstat(descriptor).st_mode):
                offsets[descriptor] = os.lseek(descriptor, 0, os.SEEK_CUR)
    return offsets


def _try_fork() -> None:
    """Asks a child, because a library may have touched the device or OpenMP without a trace in PyTorch."""
    reader, writer = os.pipe()
    if not (pid := fork()):
        try:
            _use_threads_and_device(writer)
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as answers:
        has_computed, _, device_error = answers.read().decode(errors="replace").partition("\n")
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)
    if not has_computed:
        raise RuntimeError(
            "a forked process cannot compute, because the script has used OpenMP's threads: call "
            "torch.set_num_threads(1) at the top of the script, and set the number again after restart_here()"
        )
    if device_error != "none":
        raise RuntimeError(f"a forked process cannot use the device ({device_error or 'it hangs'}): {_DEVICE_REMEDY}")


def _use_threads_and_device(answers: int) -> None:
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(_COMPUTE_SECONDS)
    torch.ones(1 << 18, device="cpu").mul_(2)
    os.write(answers, b"computed\n")
    signal.alarm(_DEVICE_SECONDS)
    error = "none"
    try:
        accelerator = torch.accelerator.current_accelerator() if hasattr(torch, "accelerator") else None
        if torch.cuda.device_count():
            torch.cuda.init()
        elif accelerator is not None and torch.get_device_module(accelerator).is_available():
            torch.empty(1, device=accelerator)
    except Exception as raised:
        error = f"{type(raised).__name__}: {raised}"
    os.write(answers, error.encode(errors="replace"))
