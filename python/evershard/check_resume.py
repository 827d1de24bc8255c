"""Checks that a training script which uses `evershard.torch.Run` continues exactly after it or a server is killed.

    python -m evershard.check_resume --kill-servers --steps 50 -- torchrun --nproc-per-node 2 train.py

It runs the unchanged command for some steps on a throwaway local cluster. It then repeats that with up to five kills
and restarts: inside the first epoch, on each side of its end, just before a late epoch ends, and in the last step.
With --kill-servers, one more run has three servers and loses a shard leader three times. Its longest stall is reported.

It compares the batch, the learning rates, the layers, the optimizer and the rows of every step, the number of steps,
and the final model. It says what the steps did not reach. Only a check that reaches the script's end is complete.

Neither the package nor evershardctl uses the cluster, credentials, checkpoint targets or directory of local state that
the command names. The throwaway cluster starts empty. A file that the script overwrites, renames or deletes through
Python or torch.save is restored, also after Ctrl-C. New files stay. Both kinds are listed. What other programs and
native libraries write is not protected, nor is a file that a real run writes at the same time as the script.
The command must use this installation of Evershard.

The command must also stay on this host, and pass its environment on. The check refuses launchers such as ssh, srun,
sbatch, kubectl and docker, unless EVERSHARD_TEST_ALLOW lists them, as in "ssh,docker". Run it inside them instead.
ray.init() starts a private Ray, whatever address it gets. A process with a cleared environment cannot connect.
Not noticed are work that is submitted through another API, and a launcher that a shell script calls by path.

Exit status:
  0  The runs are equal. If two undisturbed runs differ in their weights, as with many GPU kernels, it says so, and
     status 0 then covers the batches, rates and counts, and the weights from which a restart repeats a step.
  1  They differ, or the script fails after a kill. It names the first difference, and the likely fix.
  2  The check could not be completed.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import traceback

from evershard._sandbox import sandbox
from evershard._sandbox.startup import evershard_test_files as files
from evershard._tools.check import servers
from evershard._tools.check.comparison import Comparison
from evershard._tools.check.starts import STOP_SIGNALS, Failed, Script
from evershard.errors import EvershardError

__all__: list[str] = []

_EQUAL, _DIFFERENT, _FAILED = 0, 1, 2


def _check(options: argparse.Namespace) -> int:
    print("The command runs on a throwaway cluster.", (sandbox.STARTUP / "limits.txt").read_text(), sep="\n")
    # The throwaway servers would take over these settings of the real ones.
    for name in ("EVERSHARD_ARCHIVE", "EVERSHARD_CHECKPOINT_PREFIXES"):
        os.environ.pop(name, None)
    script = Script(options.command, options.timeout, servers.SHARDS if options.kill_servers else 1)
    try:
        is_equal, text = Comparison(script, options.steps, options.kill_servers).run()
    finally:
        print("", *files.describe(script.files), sep="\n", flush=True)
    print(text)
    return _EQUAL if is_equal else _DIFFERENT


def _main() -> int:
    parser = argparse.ArgumentParser(
        "python -m evershard.check_resume",
        usage="%(prog)s [--kill-servers] [--steps N] [--timeout SECONDS] -- COMMAND...",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--kill-servers", action="store_true", help="also kill shard leaders under the script")
    parser.add_argument("--steps", type=int, default=50, metavar="N", help="optimizer steps to compare (default: 50)")
    parser.add_argument(
        "--timeout", type=float, default=600, metavar="SECONDS", help="the longest wait for a step (default: 600)"
    )
    parser.add_argument("command", nargs="+", metavar="COMMAND", help="starts the script, with its arguments")
    options = parser.parse_args()
    if options.steps < 2 or not options.timeout > 0:
        parser.error("--steps must be at least 2, and --timeout above 0")
    for number in STOP_SIGNALS:
        signal.signal(number, _stop)
    try:
        return _check(options)
    except (Failed, EvershardError, OSError) as error:
        print(f"The check could not be completed: {error}", file=sys.stderr)
    except Exception:
        # Python's own status would say that the runs differ.
        traceback.print_exc()
    return _FAILED


def _stop(number: int, _: object) -> None:
    """A second signal must not interrupt the cleanup."""
    for other in STOP_SIGNALS:
        signal.signal(other, signal.SIG_IGN)
    sys.exit(128 + number)


if __name__ == "__main__":
    sys.exit(_main())
