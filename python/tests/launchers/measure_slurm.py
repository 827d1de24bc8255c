"""Prints what a killed server and a silent node cost a job with a spare, as the longest time between two steps.

    python/tests/launchers/isolated.sh python python/tests/launchers/measure_slurm.py

It needs what `make test-launchers` has installed, and evershardctl on PATH. Three ranks take a step every 20 ms.
"""

import os
import re
import signal
import tempfile
import time
from pathlib import Path

from check_slurm_faults import SERVER, TORCHRUN, await_health, await_steps, server_nodes
from slurm_cluster import Cluster, call
from slurm_jobs import submit


def stall(job, fault, *arguments):
    await_steps(job, 20)
    offset = len(job.output())
    await_steps(job)
    fault(*arguments)
    time.sleep(1)
    await_steps(job, 20)
    times = list(map(float, re.findall(r"It is (\d+\.\d+) on", job.output()[offset:])))
    return max(later - earlier for earlier, later in zip(times, times[1:]))


def measure(slurm, folder, has_line):
    variables = {"STEPS": "100000", "STEP_SECONDS": "0.02", "RESTART_HERE": "1" * has_line}
    folder.mkdir()
    job = submit(folder, "--nodes=4 --no-kill", "--spares=1", command=TORCHRUN, **variables)
    job.expect("waits as a spare")
    await_steps(job)
    label = "with restart_here" if has_line else "without restart_here"
    for node in () if has_line else server_nodes(job):
        await_health(job, folder)
        seconds = stall(job, slurm.send, node, signal.SIGKILL, SERVER)
        print(f"the server on {node} is killed: {seconds:.2f} s", flush=True)
    await_health(job, folder)
    seated = set(re.findall(r"on host (\w+) has seat", job.output()))
    silent = next(one for one in server_nodes(job) if one in seated and one != job["BatchHost"])
    began = time.monotonic()
    seconds = stall(job, slurm.switch_off, silent)
    print(f"a node with a rank and a server falls silent, {label}: {seconds:.1f} s", flush=True)
    job.expect("moves server")
    await_health(job, folder)
    print(f"  three servers are healthy again within {time.monotonic() - began:.0f} s", flush=True)
    call("scancel", "--signal=KILL", "--full", job.id)
    slurm.mark([silent], "DOWN")


def main():
    with tempfile.TemporaryDirectory() as home:
        slurm = Cluster(Path(home), nodes=4)
        try:
            for has_line in (False, True):
                slurm.reset()
                measure(slurm, Path(home, f"job-{has_line}"), has_line)
        finally:
            slurm.close()
    print(f"load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


if __name__ == "__main__":
    main()
