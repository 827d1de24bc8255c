"""Checks that a training script which uses `evershard.torch.Run` continues exactly after a restart.

    python -m evershard.check_resume --steps 50 -- torchrun --nproc-per-node 2 train.py

It runs the unchanged command for some steps on a throwaway local cluster. It then repeats that with SIGKILL and a
restart: inside an epoch, and at the epoch's end if the steps reach it. It compares the batch, the learning rates, the
layers, the optimizer and the rows of every step. Choose enough steps to include what the script does only now and then.

Evershard uses neither the cluster, credentials, checkpoint target nor directory of local state that the script names.
The throwaway cluster starts empty. The script's own files and logs are written as usual, in each of up to six starts.
The command must stay on this host, and use this installation of Evershard with PyTorch 2 or later.

Exit status:
  0  The runs are equal. If two undisturbed runs differ in their weights, as with many GPU kernels, it says so, and
     status 0 then covers the batches, rates and counts, and the weights from which a restart repeats a step.
  1  They differ. It names the first step that does, what differs first, and the likely fix.
  2  The check could not be completed.
"""

from __future__ import annotations

import argparse
import signal
import sys
import traceback
from collections.abc import Iterator, Sequence

from evershard._check import verdict
from evershard._check.starts import Failed, Start, Trial, trial
from evershard.errors import EvershardError

__all__: list[str] = []

_EQUAL, _DIFFERENT, _FAILED = 0, 1, 2


def _check(command: Sequence[str], steps: int, timeout: float) -> int:
    print("The command runs on a throwaway cluster. The script's own files and logs are written as usual.")
    with trial(command, timeout) as runs:
        expected = runs.start(f"Running {steps} steps undisturbed", steps)
    if min(map(len, expected.steps.values()), default=0) < 2:
        raise Failed("the command has ended before its second step in an evershard.torch.Run, so nothing was compared")
    kills, found = verdict.kills(expected), []
    # The parts in which undisturbed runs differ, once that matters.
    noisy: set[str] | None = None
    with trial(command, timeout) as runs:
        starts: list[Start] = []
        for first, start in _disturbed(runs, expected, kills):
            found = [*verdict.differences(expected, start, first)]
            found += verdict.repetitions(starts[-1], start, first) if starts else ()
            starts.append(start)
            if found and noisy is None:
                noisy = _noise(command, timeout, expected, starts[0])
            found = [one for one in found if not one.may_be_noise(noisy or ())]
            if found:
                break
    if found:
        print(min(found, key=lambda one: one[:3]).describe(has_ranks=len(expected.steps) > 1))
        return _DIFFERENT
    if noisy and noisy - set(verdict.WEIGHTS):
        raise Failed("the script does not repeat its batches, rates or counts even without a restart")
    count, what = max(map(len, expected.steps.values())), "the batches, rates and counts of " * bool(noisy)
    print(f"Equal: {what}{count} steps, with {len(kills)} restart{'s' * (len(kills) > 1)}.")
    if len(kills) == 1 and expected.was_killed:
        print("No epoch ended within these steps, so a restart at its end was not checked.")
    return _EQUAL


def _disturbed(runs: Trial, expected: Start, kills: list[verdict.Kill]) -> Iterator[tuple[int, Start]]:
    """Each start, after the index of the step that it should begin with."""
    steps, first = max(expected.steps.values(), key=len), 0
    for kill in kills:
        moment = f"{'after' if kill.is_committed else 'during'} step {steps[kill.index]['counts'][0]}"
        title = f"{'Running again' if kill is kills[0] else 'Restarting'}, until SIGKILL {moment}, {kill.where}"
        yield first, runs.start(title, kill.index + 1 - first, kill.is_committed)
        first = kill.index + kill.is_committed
    # One more step shows whether a script that has ended now trains on.
    rest = max(len(steps) - first + (not expected.was_killed), 1)
    yield first, runs.start("Restarting, for the remaining steps", rest)


def _noise(command: Sequence[str], timeout: float, expected: Start, before_kill: Start) -> set[str]:
    """The parts that cannot be compared between runs."""
    with trial(command, timeout) as runs:
        steps = max(map(len, expected.steps.values()))
        again = runs.start("Running undisturbed again, to see whether that differs too", steps)
    found = {one.part for start in (again, before_kill) for one in verdict.differences(expected, start, 0)}
    if not found:
        return found
    parts = ", ".join(part for part in verdict.PARTS if part in found)
    print(f"Two undisturbed runs already differ ({parts}), so the weights of whole runs are not compared.")
    print("Seed all generators, and call torch.use_deterministic_algorithms(True), for a complete check.")
    return found.union(verdict.WEIGHTS)


def _main() -> int:
    parser = argparse.ArgumentParser(
        "python -m evershard.check_resume",
        usage="%(prog)s [--steps N] [--timeout SECONDS] -- COMMAND...",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--steps", type=int, default=50, metavar="N", help="optimizer steps to compare (default: 50)")
    parser.add_argument(
        "--timeout", type=float, default=600, metavar="SECONDS", help="the longest wait for a step (default: 600)"
    )
    parser.add_argument("command", nargs="+", metavar="COMMAND", help="starts the script, with its arguments")
    options = parser.parse_args()
    if options.steps < 2 or not options.timeout > 0:
        parser.error("--steps must be at least 2, and --timeout above 0")
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _stop)
    try:
        return _check(options.command, options.steps, options.timeout)
    except (Failed, EvershardError, OSError) as error:
        print(f"The check could not be completed: {error}", file=sys.stderr)
    except Exception:
        # Python's own status would say that the runs differ.
        traceback.print_exc()
    return _FAILED


def _stop(number: int, _: object) -> None:
    """A second signal must not interrupt the cleanup."""
    for other in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(other, signal.SIG_IGN)
    sys.exit(128 + number)


if __name__ == "__main__":
    sys.exit(_main())
