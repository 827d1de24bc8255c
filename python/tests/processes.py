"""Control of the processes that a test started."""

import contextlib
import os
import signal
import time
from pathlib import Path


def freeze(pid):
    """Returns once every thread has stopped. Right after SIGSTOP, a server can still answer a request."""
    os.kill(pid, signal.SIGSTOP)
    deadline = time.monotonic() + 60
    while True:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if all("State:\tT" in (task / "status").read_text() for task in Path(f"/proc/{pid}/task").iterdir()):
                return
        assert time.monotonic() < deadline, f"process {pid} did not stop"
        time.sleep(0.001)
