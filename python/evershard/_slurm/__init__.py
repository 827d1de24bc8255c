"""The parts of ``python -m evershard.slurm``. Each start of a job runs these processes::

    the batch script, on the first node          slurm.py
      srun --overlap, once for each server       servers.py
        a supervisor, and its `evershard server` node.py
      srun, with the user's command              training.py

They stop in the opposite order, so that the ranks can upload their state. stop.py decides when, and whether the job is
requeued. A lost node ends the whole job, which Slurm then starts on other nodes. Only directory.py and checkpoints.py
keep anything for that next start.
"""

import ctypes
import signal
import sys

_PR_SET_PDEATHSIG = 1
_prctl = ctypes.CDLL(None).prctl


def end_with_parent() -> None:
    """A ``preexec_fn``. A requeued job reuses the ids of its steps, so a leftover srun could cancel a new one."""
    _prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))


def say(text: str) -> None:
    """Writes a line of the job's output."""
    sys.stderr.write(f"evershard: {text}\n")
    sys.stderr.flush()
