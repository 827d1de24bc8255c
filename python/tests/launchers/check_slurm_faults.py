"""Faults that must cost a Slurm job no commit, no data and no person."""

import http.client
import itertools
import os
import random
import re
import signal
import ssl
import subprocess
import sys
import time

import isolation
import pytest
from slurm_cluster import LOCAL_DISK, Job, call
from slurm_jobs import (  # noqa: F401
    REPEATED_STEPS_MAX,
    TRAIN,
    WAIT_ONCE,
    WEIGHTS,
    before_a_step,
    lose,
    next_start,
    running,
    slurm,
    submit,
    trained,
    undisturbed,
)

# ruff: noqa: F811

SERVER = rb"evershard\0server\0"
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=1", "--max-restarts=100", TRAIN[1]]


def await_steps(job, count=3):
    offset = len(job.output())
    for _ in range(count):
        offset = job.expect("trained", offset).end()


def ctl(folder, words):
    line = f". data/env && evershardctl {words}"
    return subprocess.run(["sh", "-c", line], cwd=folder, capture_output=True, text=True)


def await_health(job, folder):
    isolation.wait(lambda: not ctl(folder, "health").returncode, lambda: job.output() + ctl(folder, "status").stdout)


def server_nodes(job):
    return re.findall(r"//(\w+):", re.findall(r"serves at (\S+)", job.output())[-1])


def finish(job, folder, undisturbed):
    """The job must have repeated only the steps since a recent commit."""
    (folder / "hurry").touch()
    assert job.expect(WEIGHTS)[0] == undisturbed
    pairs = itertools.pairwise(trained(job.output()))
    assert all(last - resumed < REPEATED_STEPS_MAX for last, resumed in pairs), job.output()
    assert job.end() == "COMPLETED", job.output()


def test_a_frozen_start_ends_when_it_thaws_and_spares_the_data(undisturbed, slurm, tmp_path):
    job = submit(tmp_path, "--nodes=3", RESTART_HERE="1")
    await_steps(job)
    old = job["BatchHost"]
    slurm.freeze(old)
    slurm.mark([old], "DOWN")
    job.expect(r"(?s)start 1.*trained")
    # It stays cut off, so Slurm cannot end its processes.
    slurm.send(old, signal.SIGCONT)
    isolation.wait(lambda: not slurm.processes(old, rb"evershard[.\0]|paced_training"), job.output, 120)
    assert "a later start has taken" in job.output()
    slurm.switch_off(old)
    next_start(job, lambda: call("scontrol", "requeue", job.id))
    await_health(job, tmp_path)
    finish(job, tmp_path, undisturbed)


def test_the_last_node_leaves_the_state(undisturbed, slurm, tmp_path):
    def lose_two_nodes():
        lost = job.nodes()[1:]
        for node in lost:
            slurm.switch_off(node)
        slurm.mark(lost, "DOWN")
        isolation.wait(lambda: job["JobState"] == "PENDING" or "start 1" in job.output(), job.output)

    job = submit(tmp_path, "--nodes=3")
    job.expect("trained")
    first = job["BatchHost"]
    slurm.mark([first], "DRAIN")
    next_start(job, lose_two_nodes)
    assert first not in job.nodes()
    finish(job, tmp_path, undisturbed)


@pytest.mark.parametrize("seed", range(int(os.environ.get("EVERSHARD_TEST_SEEDS", 1))))
def test_a_job_continues_after_a_power_failure_of_all_its_nodes(undisturbed, slurm, tmp_path, seed):
    job = submit(tmp_path, "--nodes=3")
    job.expect(r"trained 2\.")
    time.sleep(random.Random(seed).uniform(0, 5))
    nodes = job.nodes()
    for action in (slurm.freeze, slurm.switch_off):
        for node in nodes:
            action(node)
    slurm.mark(nodes, "DOWN")
    job.expect(r"(?s)start 1.*trained")
    finish(job, tmp_path, undisturbed)


def test_three_servers_on_two_nodes_are_named_and_no_commit_is_lost(undisturbed, slurm, tmp_path):
    assert submit(tmp_path, "--nodes=3", command=["true"]).end() == "COMPLETED"
    job = submit(tmp_path, "--nodes=2 --ntasks=3 --ntasks-per-node=2")
    weak = job.expect(r"(\w+) has two of the three servers")[1]
    slurm.mark(job.nodes(), "DRAIN")
    next_start(job, lambda: lose(slurm, weak))
    finish(job, tmp_path, undisturbed)


def test_a_job_leaves_a_broken_node_but_not_a_broken_script(slurm, tmp_path):
    job = submit(tmp_path, "--nodes=1")
    await_steps(job)
    broken = job["BatchHost"]
    slurm.mark([broken], "DRAIN")
    next_start(job, (tmp_path / f"broken-{broken}").touch)
    for node in slurm.nodes:
        (tmp_path / f"broken-{node}").touch()
    assert job.end() == "FAILED" and (job["ExitCode"], job["Restarts"]) == ("1:0", "4"), job.output()


def test_a_signal_for_the_steps_requeues_unless_it_is_sigterm(slurm, tmp_path):
    job = submit(tmp_path, "--nodes=1")
    job.expect("trained")
    warn = before_a_step(tmp_path, lambda: call("scancel", "--signal=USR1", job.id))
    last, resumed, output = next_start(job, warn)
    assert resumed == last + 1, output
    call("scancel", "--signal=TERM", job.id)
    assert job.end() == "FAILED" and job["Restarts"] == "1", job.output()


def test_a_requeued_job_waits_for_its_directory(slurm, tmp_path):
    job = submit(tmp_path, "--nodes=1", command=WAIT_ONCE)
    job.expect("waiting")
    assert not ctl(tmp_path, "health").returncode
    (certs,) = tmp_path.glob("data/certs-*")
    host, port = job.expect(r"dashboard at (\w+):(\d+)").groups()
    page = http.client.HTTPSConnection(host, int(port), context=ssl.create_default_context(cafile=certs / "ca.crt"))
    page.request("GET", "/", headers={"authorization": f"Bearer {(certs / 'admin.token').read_text().strip()}"})
    assert page.getresponse().status == 200
    call("scontrol", "requeuehold", job.id)
    reader = submit(tmp_path, "--nodes=1", command=["sh", "-c", "echo reading; until [ -e read ]; do sleep 1; done"])
    reader.expect("reading")
    isolation.wait(lambda: job["JobState"] == "PENDING", job.output)
    call("scontrol", "release", job.id)
    job.expect(f"waits, because job {reader.id} is using")
    (tmp_path / "read").touch()
    assert (reader.end(), job.end()) == ("COMPLETED", "COMPLETED")


def test_rank_0_may_work_on_alone(slurm, tmp_path):
    job = submit(tmp_path, "--nodes=2", command=["sh", "-c", '[ "$RANK" = 1 ] || { sleep 12; echo exported; }'])
    assert job.end() == "COMPLETED" and "exported" in job.output(), job.output()


def test_a_lost_local_disk_keeps_a_rewind(slurm, tmp_path):
    def await_checkpoint():
        seen = set(tmp_path.glob("data/checkpoints/**/cluster-*"))
        isolation.wait(lambda: set(tmp_path.glob("data/checkpoints/**/cluster-*")) - seen, job.output)

    job = submit(tmp_path, "--nodes=1", f"--local-disk={LOCAL_DISK}", "--checkpoint-minutes=0.2", STEPS="1000")
    await_steps(job)
    await_checkpoint()
    await_steps(job)
    spike = trained(job.output())[-1]
    await_checkpoint()
    await_steps(job)
    # The ranks cannot react, and the node is lost at once.
    slurm.send(job["BatchHost"], signal.SIGSTOP, rb"paced_training|evershard\.slurm")
    assert not ctl(tmp_path, f"run rewind paced --before-step {spike} --yes").returncode
    lose(slurm, job["BatchHost"])
    start = job.expect("evershard: start 1").start()
    assert int(job.expect(r"trained (\d+)", start)[1]) < spike, job.output()


@pytest.mark.parametrize("command", [TRAIN, TORCHRUN], ids=["plain", "torchrun"])
def test_spares_take_over_ranks_and_servers(undisturbed, slurm, tmp_path, command):
    job = submit(tmp_path, "--nodes=5 --no-kill", "--spares=2", command=command)
    await_steps(job)
    for server in (1, 2):
        silent = server_nodes(job)[server]
        slurm.switch_off(silent)
        job.expect(f"moves server {server + 1} from {silent}")
        await_steps(job)
        await_health(job, tmp_path)
        slurm.mark([silent], "DOWN")
        await_steps(job)
    finish(job, tmp_path, undisturbed)
    assert job["Restarts"] == "0"


def test_a_job_with_spares_is_requeued_when_it_loses_its_batch_script(undisturbed, slurm, tmp_path):
    job = submit(tmp_path, "--nodes=4 --no-kill", "--spares=1")
    job.expect("trained")
    next_start(job, lambda: lose(slurm, job["BatchHost"]))
    next_start(job, lambda: call("scancel", "--batch", "--signal=USR1", job.id))
    finish(job, tmp_path, undisturbed)


def test_a_script_that_always_fails_ends_a_job_with_spares(slurm, tmp_path):
    job = submit(tmp_path, "--nodes=2 --no-kill", "--spares=1", command=["sh", "-c", "echo the error; exit 3"])
    assert job.end() == "FAILED" and job["Restarts"] == "0" and "the error" in job.output(), job.output()


class Faults:
    """Each method returns once the job has had its fault."""

    def __init__(self, slurm, job, folder, draw):
        self.slurm, self.job, self.folder, self.draw = slurm, job, folder, draw

    def other_node(self):
        return self.draw.choice([one for one in self.job.nodes() if one != self.job["BatchHost"]])

    def requeue(self, cause):
        restarts = self.job["Restarts"]
        offset = len(self.job.output())
        cause()
        self.job.expect(f"evershard: start {int(restarts) + 1}", offset)

    def kill_a_server(self):
        self.slurm.send(self.draw.choice(server_nodes(self.job)), signal.SIGKILL, SERVER)

    def kill_the_ranks_of_a_node(self):
        self.slurm.send(self.other_node(), signal.SIGKILL, rb"^[^\0]*\0(-u\0)?[^\0]*paced_training")

    def preempt(self):
        self.requeue(lambda: call("scontrol", "requeue", self.job.id))

    def warn(self):
        self.requeue(lambda: call("scancel", "--batch", "--signal=USR1", self.job.id))

    def silence_a_node(self):
        node = self.other_node()
        self.slurm.switch_off(node)
        await_steps(self.job, 5)
        await_health(self.job, self.folder)
        self.slurm.mark([node], "DOWN")
        # This brings a new spare.
        self.preempt()
        self.slurm.restart(node)

    def freeze_the_first_node(self):
        node = self.job["BatchHost"]
        self.slurm.freeze(node)
        self.requeue(lambda: self.slurm.mark([node], "DOWN"))
        await_steps(self.job)
        self.slurm.send(node, signal.SIGCONT)
        isolation.wait(lambda: not self.slurm.processes(node, SERVER), self.job.output)
        self.slurm.restart(node)

    def submit_it_twice(self):
        second = Job.submit(self.folder, "--nodes=2", "job.sh")
        assert second.end() == "FAILED" and "is using" in second.output(), second.output()


@pytest.mark.parametrize("seed", range(int(os.environ.get("EVERSHARD_TEST_SEEDS", 1))))
def test_seeded_faults(undisturbed, slurm, tmp_path, seed):
    draw = random.Random(seed)
    job = submit(tmp_path, "--nodes=4 --no-kill", "--spares=1", command=TORCHRUN, STEP_SECONDS="1")
    faults = Faults(slurm, job, tmp_path, draw)
    names = ["kill_a_server", "kill_the_ranks_of_a_node", "preempt", "warn", "silence_a_node"]
    names += ["freeze_the_first_node", "submit_it_twice"]
    for name in draw.sample(names, len(names)):
        await_steps(job)
        await_health(job, tmp_path)
        print(name, flush=True)
        getattr(faults, name)()
    await_steps(job)
    finish(job, tmp_path, undisturbed)
