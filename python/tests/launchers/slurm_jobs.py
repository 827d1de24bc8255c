"""The manual's batch script with paced_training.py, and the fixtures of the tests under Slurm."""

import re
import shlex
import sys
from pathlib import Path

import isolation
import pytest
from slurm_cluster import Cluster, Job

ROOT = Path(__file__).parents[3]
TRAIN = [sys.executable, str(Path(__file__).with_name("paced_training.py"))]
WEIGHTS = r"weights \w+ after 150 steps on 3 ranks"
#: A kill repeats the span in training and the one in its commit. Each lasts a second, or more on a busy machine.
REPEATED_STEPS_MAX = 6
#: It ends at once in a job's second start.
WAIT_ONCE = ["sh", "-c", 'echo waiting; [ "$SLURM_RESTART_COUNT" ] || exec sleep 900']


@pytest.fixture(scope="module")
def running(binary, tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("slurm"), nodes=6)
    yield cluster
    cluster.close()


@pytest.fixture
def slurm(running):
    running.reset()
    return running


def submit(folder, sbatch_options, *options, command=TRAIN, **variables):
    """Submits the batch script of the manual, with another command, and without the resources that no node here has."""
    page = (ROOT / "docs/guide/slurm.md").read_text()
    head = re.search(r"```sh\n(#!.*?exec python -m evershard.slurm) ", page, re.DOTALL)[1]
    head = re.sub(r"#SBATCH --cpus-per-task.*\n", "", head)
    (folder / "job.sh").write_text(f"{head} {shlex.join(['--dir=data', *options, '--', *command])}\n")
    return Job.submit(folder, *sbatch_options.split(), "job.sh", **variables)


@pytest.fixture(scope="module")
def undisturbed(running, tmp_path_factory):
    folder = tmp_path_factory.mktemp("undisturbed")
    (folder / "hurry").touch()
    running.reset()
    job = submit(folder, "--nodes=3")
    assert job.end() == "COMPLETED", job.output()
    return job.expect(WEIGHTS)[0]


def trained(text):
    return [int(step) for step in re.findall(r"trained (\d+)\.", text)]


def next_start(job, interrupt):
    """Returns the last step before the interruption, the first one after it, and the output since."""
    offset = len(job.output())
    job.expect(r"(?s)(trained.*){3}", offset)
    interrupt()
    start = job.expect(r"evershard: start [1-9]", offset).start()
    job.expect(r"trained \d+\.", start)
    output = job.output()
    return trained(output[:start])[-1], trained(output[start:])[0], output[offset:]


def before_a_step(folder, interrupt):
    """SIGTERM commits the last step only if it finds rank 0 before ``step()``."""

    def hold_and_interrupt():
        (folder / "hold").touch()
        isolation.wait(lambda: not (folder / "hold").exists(), lambda: "rank 0 has begun no batch")
        interrupt()

    return hold_and_interrupt


def lose(slurm, node):
    slurm.switch_off(node)
    slurm.mark([node], "DOWN")
