"""The parts of ``python -m evershard.slurm``. Each start of a job runs these processes::

    the batch script, on the first node          slurm.py
      srun --overlap, once for each server       servers.py, post.py
        a supervisor, and its `evershard server` node.py
      srun, with the user's command              training.py

They stop in the opposite order, so that the ranks can upload their state. stop.py decides when, and requeues.py whether
the job is requeued, from what commits.py has seen. Without spares, a lost node ends the whole job, which Slurm then
starts on other nodes. directory.py and checkpoints.py keep the data for that next start. claim.py and takeover.py keep
it from the earlier ones, whose nodes may only be frozen.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess

_PR_SET_PDEATHSIG = 1
_prctl = ctypes.CDLL(None).prctl


def end_with_parent() -> None:
    """A ``preexec_fn``. A requeued job reuses the ids of its steps, so a leftover srun could cancel a new one."""
    _prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))


def kill_srun(step: subprocess.Popen[bytes]) -> None:
    """Also kills srun's helper process, which would cancel the step by an id that a later start may have."""
    if step.poll() is None:
        os.killpg(step.pid, signal.SIGKILL)
        step.wait()


def say(text: str) -> None:
    """Writes a line of the job's output."""
    # The storage may be full, or the batch script's node lost.
    with contextlib.suppress(OSError):
        os.write(2, f"evershard: {text}\n".encode(errors="backslashreplace"))
