"""Prepares a process for its forks, and refuses one whose head has started what a fork would break."""

from __future__ import annotations

import contextlib
import gc
import os
import random
import signal
import threading
import warnings

import torch
import torch.distributed as dist

from evershard._launch import open_files
from evershard._launch.forking import head_threads
from evershard._launch.forking.script import INHERITED, Script
from evershard._launch.forking.shared import Shared
from evershard._launch.heap import Heap
from evershard._torch.grad import local_optimizers

#: How long the trial may take to compute on several threads, and to start the device's driver.
_COMPUTE_SECONDS, _DEVICE_SECONDS = 20, 300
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
        # The first call touches every object. In a child, that would copy the whole heap.
        local_optimizers.existing()
        head_threads.stop_openmp()
        gc.collect()
        objects = Heap()
        self.files = open_files.find(objects)
        # Each child would write the buffered data again.
        open_files.flush(self.files)
        _try_fork()
        self.threads = head_threads.NativeThreads()
        self.script = Script(objects)
        self.shared = Shared(objects, INHERITED)

    def name_limits(self) -> list[str]:
        """What a fork cannot restore, as predicates. Whether the script needs it after the call is not known yet."""
        limits = []
        if pools := self.threads.pools:
            limits.append(
                f"has the native threads {pools}, which a fork lacks. If the script uses their library again after "
                "restart_here(), it can hang: then use the library only on one side of that call"
            )
        if names := [one.name for one in self.shared.streams if not one.is_inherited]:
            outcome = "lacks that data" if self.script.obstacle else "runs the whole script again"
            limits.append(
                f"cannot restore its position in {', '.join(names)}. If the script reads on after restart_here(), a "
                f"restart {outcome}: open them after that call"
            )
        return limits

    def restore(self) -> None:
        """Python seeds `random` again in a child."""
        random.setstate(self._random)
        # LLVM's OpenMP forgets the number in a child, and the order of sums depends on it.
        if torch.get_num_threads() != self._threads:
            torch.set_num_threads(self._threads)
        self.threads.spare_tokenizers()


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
    head_threads.require_none_of_python()


def _import_for_optimizers() -> None:
    """The first optimizer imports PyTorch's compiler, which takes as long as PyTorch itself."""
    was_set = _NVML_CHECK in os.environ
    os.environ.setdefault(_NVML_CHECK, "1")
    try:
        torch.optim.SGD([torch.zeros(1, device="cpu", requires_grad=True)], lr=1.0)
    finally:
        if not was_set:
            del os.environ[_NVML_CHECK]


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
        if torch.cuda.device_count():
            torch.cuda.init()
        elif torch.accelerator.is_available():
            torch.empty(1, device=torch.accelerator.current_accelerator())
    except Exception as raised:
        error = f"{type(raised).__name__}: {raised}"
    os.write(answers, error.encode(errors="replace"))
