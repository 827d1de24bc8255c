"""Trains through each fault, prints what it cost, and compares the weights with those of an undisturbed run."""

from __future__ import annotations

import argparse
import contextlib
import pathlib
import signal
import sys
import tempfile
import time
from typing import NamedTuple

from support import wait_for

from . import images
from .deployment import TARGET, CannotStart, Deployment
from .faults import FAULTS, LOSES_STATE

LIMIT_SECONDS = 90
#: The drill continues after a slow recovery, and stops only after this time.
HANG_SECONDS = 600
#: Training has continued once it has taken this many steps.
STEADY_STEPS = 10
#: A later gap of this length between two steps is still part of the recovery.
RELAPSE_SECONDS = 5
#: Each step of the disturbed job sleeps this long.
PAUSE_SECONDS = 0.1
#: A job on resident rows may repeat 3 s of training.
SPAN_STEPS_MAX = round(3 / PAUSE_SECONDS)


class Cost(NamedTuple):
    #: The longest time between two steps.
    stalled: float
    #: From the fault's end until a step that began later is known to be durable.
    recovery: float
    #: Applied steps that were trained again.
    steps: int


def measure(site: Deployment, fault: str) -> Cost:
    site.seated()
    first = len(site.steps()) - 1
    FAULTS[fault](site)
    ended = time.time()

    def later() -> list[float]:
        return [step.ended for step in site.steps()[first:] if step.began > ended]

    wait_for(f"training after {fault}", lambda: len(later()) >= STEADY_STEPS, HANG_SECONDS)
    # Resident rows train on without the servers.
    last = site.steps()[-1].number
    waited_from = time.time()
    wait_for(f"a commit after {fault}", lambda: site.committed_step() >= last, HANG_SECONDS)
    commit_seconds = time.time() - waited_from
    site.wait_healthy()
    steps = site.steps()[first:]
    pairs = list(zip(steps, steps[1:]))
    stalled = max(after.ended - before.ended for before, after in pairs)
    relapses = [after.ended for before, after in pairs if after.ended - before.ended > RELAPSE_SECONDS]
    repeated = sum(max(before.number + 1 - after.number, 0) for before, after in pairs)
    return Cost(stalled, max([later()[0], *relapses]) - ended + commit_seconds, repeated)


def drill(home: pathlib.Path, faults: list[str], job_flags: list[str]) -> list[str]:
    """Returns the requirements that were missed."""
    missed = []
    is_resident = "--overlap" not in job_flags
    with contextlib.ExitStack() as cleanup:
        site = Deployment(cleanup, home / "disturbed", f"--pause={PAUSE_SECONDS}", *job_flags)
        print("waiting for the first steps", flush=True)
        wait_for("the first step", site.has_started, HANG_SECONDS)
        wait_for("the first steps", lambda: len(site.steps()) >= 60, HANG_SECONDS)
        print(f"{'fault':22}{'stalled (s)':>14}{'recovery (s)':>14}{'steps lost':>14}", flush=True)
        for fault in faults:
            cost = measure(site, fault)
            print(f"{fault:22}{cost.stalled:14.1f}{cost.recovery:14.1f}{cost.steps:14}", flush=True)
            if cost.recovery > LIMIT_SECONDS:
                missed.append(f"{fault}: training did not continue within {LIMIT_SECONDS} s")
            if cost.steps > SPAN_STEPS_MAX if is_resident else cost.steps and fault != LOSES_STATE:
                missed.append(f"{fault}: the job went back")
        (site.mailbox / "finish").touch()
        found = site.result(LIMIT_SECONDS)
        wait_for("all launchers to exit with status 0", site.have_trainers_succeeded, LIMIT_SECONDS)
    print(f"repeating the {found['steps']} steps undisturbed and stepwise, on a new cluster", flush=True)
    with contextlib.ExitStack() as cleanup:
        site = Deployment(cleanup, home / "undisturbed", f"--steps={found['steps']}", "--no-overlap")
        wait_for("the first step", site.has_started, HANG_SECONDS)
        expected = site.result(HANG_SECONDS + found["steps"])
    if found != expected:
        return [*missed, f"the weights differ from the undisturbed run's:\n{found}\n{expected}"]
    print("the weights are bit-identical")
    return missed


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/drill.sh", description=__doc__)
    parser.add_argument("faults", nargs="*", default=list(FAULTS), help=f"by default all: {', '.join(FAULTS)}")
    parser.add_argument("--restart-here", action="store_true", help="the disturbed job calls est.restart_here()")
    parser.add_argument("--scheduled", action="store_true", help="it has checkpoints= instead of recovery points")
    parser.add_argument("--stepwise", action="store_true", help="it commits every step, with overlap")
    options = parser.parse_args()
    faults = options.faults
    if unknown := [fault for fault in faults if fault not in FAULTS]:
        parser.error(f"no fault is named {unknown[0]}: choose from {', '.join(FAULTS)}")
    # Both then remove the containers, as Ctrl-C does.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    home = pathlib.Path(tempfile.mkdtemp(prefix="evershard-drill-"))
    print(f"building the images and starting the containers; their logs go to {home}", flush=True)
    images.build()
    job_flags = ["--restart-here"] * options.restart_here + [f"--checkpoints={TARGET}"] * options.scheduled
    job_flags += ["--overlap"] * options.stepwise
    try:
        missed = drill(home, faults, job_flags)
    except CannotStart as error:
        sys.exit(str(error))
    sys.exit("\n".join(missed) or 0)


if __name__ == "__main__":
    main()
