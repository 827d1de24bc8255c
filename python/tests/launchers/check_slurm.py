"""``python -m evershard.slurm`` and the example under a real Slurm."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import isolation
import pytest
from slurm_cluster import LOCAL_DISK, Job, call
from slurm_jobs import (  # noqa: F401
    REPEATED_STEPS_MAX,
    ROOT,
    WAIT_ONCE,
    WEIGHTS,
    before_a_step,
    lose,
    next_start,
    running,
    slurm,
    submit,
    undisturbed,
)

import evershard as es

# ruff: noqa: F811


def test_a_job_survives_everything_without_losing_a_commit(undisturbed, slurm, tmp_path):
    """Slow: five starts, two minutes of waiting for the silent node's server, and one for the lost first node."""

    def preempt_and_move():
        old = job.nodes()
        Job.submit(tmp_path, "--partition=urgent", "--exclusive", f"--nodelist={old[0]}", "--wrap=true")
        isolation.wait(lambda: job["JobState"] != "RUNNING", job.output)
        slurm.mark(old, "DRAIN")

    def lose_a_node_silently():
        offset = len(job.output())
        node = job.nodes()[-1]
        slurm.mark([one for one in slurm.nodes if one not in job.nodes()], "RESUME")
        slurm.switch_off(node)
        job.expect("Exited with exit code 1", offset)
        # This srun would wait until Slurm notices the loss. The job must also continue if srun ends before that.
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (process / "cmdline").read_bytes().startswith(b"srun\0--kill-on-bad-exit"):
                    os.kill(int(process.name), signal.SIGKILL)
        job.expect("because one of its nodes does not answer", offset)
        slurm.mark([node], "DOWN")

    def reach_the_time_limit():
        call("scontrol", "update", f"JobId={job.id}", "EndTime=now+1")
        isolation.wait(lambda: job["Restarts"] == "4", job.output)
        call("scontrol", "update", f"JobId={job.id}", "TimeLimit=1-0")

    job = submit(tmp_path, "--nodes=3")
    job.expect("trained")
    first = job.nodes()
    preempt = before_a_step(tmp_path, preempt_and_move)
    for interrupt, repeated_max in (
        (preempt, 0),
        (lose_a_node_silently, REPEATED_STEPS_MAX),
        (lambda: lose(slurm, job["BatchHost"]), REPEATED_STEPS_MAX),
        (before_a_step(tmp_path, reach_the_time_limit), 0),
    ):
        last, resumed, output = next_start(job, interrupt)
        assert 0 <= last + 1 - resumed <= repeated_max, output
        assert interrupt is not preempt or not set(first) & set(job.nodes())
    (tmp_path / "hurry").touch()
    assert job.end() == "COMPLETED" and job.expect(WEIGHTS)[0] == undisturbed and job["Restarts"] == "4"


def test_local_disks_return_to_a_checkpoint_only_after_a_loss(undisturbed, slurm, tmp_path):
    def lose_the_first_node():
        isolation.wait(lambda: set(tmp_path.glob("data/checkpoints/**/cluster-*")) - before, job.output)
        lose(slurm, job["BatchHost"])

    job = submit(tmp_path, "--nodes=3", f"--local-disk={LOCAL_DISK}", "--checkpoint-minutes=0.2")
    warn = before_a_step(tmp_path, lambda: call("scancel", "--batch", "--signal=USR1", job.id))
    stopped, resumed, output = next_start(job, warn)
    assert resumed == stopped + 1 and "from the end of the previous start" in output, output
    before = set(tmp_path.glob("data/checkpoints/**/cluster-*"))
    last, resumed, output = next_start(job, lose_the_first_node)
    assert stopped <= resumed <= last + 1, output
    assert re.search(rf"is lost: returns to checkpoint cluster-\d+ \(run 'paced' at step {resumed}\)", output), output
    (tmp_path / "hurry").touch()
    assert job.end() == "COMPLETED" and job.expect(WEIGHTS)[0] == undisturbed
    assert not list(tmp_path.glob("data/server-?"))


def test_a_job_stops_ahead_of_its_time_limit(slurm, tmp_path):
    job = submit(tmp_path, "--nodes=1 --time=1", command=WAIT_ONCE)
    job.expect(r"(?s)waiting.*because its time limit is near.*start 1")
    assert job.end() == "COMPLETED" and "DUE TO TIME LIMIT" not in job.output()


@pytest.mark.parametrize("name", ["TERM", "USR2"])
def test_the_batch_scripts_warning_signal_requeues_the_job(slurm, tmp_path, name):
    """Slurm sends the signal of ``--signal=B:NAME`` in the same way, but checks the time only twice a minute."""
    job = submit(tmp_path, "--nodes=1", command=WAIT_ONCE)
    job.expect("waiting")
    call("scancel", "--batch", f"--signal={name}", job.id)
    assert job.end() == "COMPLETED" and job["Restarts"] == "1", job.output()


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        ("--gpus-per-task=1", ["0", "1"]),
        ("--gpus-per-task=2", ["0,1", "2,3"]),
        ("--gpus-per-task=1 --gpu-bind=none", ["0,1"] * 2),
        ("--gpus=8", ["0,1,2,3"] * 2),
        ("--gpus-per-node=2", ["0,1"] * 2),
        ("--gres=gpu:2", ["0,1"] * 2),
    ],
)
def test_with_spares_each_rank_has_the_gpus_of_its_task(slurm, tmp_path, request_, expected):
    command = ["sh", "-c", 'echo "rank $RANK sees $CUDA_VISIBLE_DEVICES."']
    job = submit(tmp_path, f"--nodes=2 --ntasks-per-node=2 {request_}", "--spares=1", command=command)
    assert job.end() == "COMPLETED", job.output()
    assert dict(re.findall(r"rank (\d) sees (.*)\.", job.output())) == dict(zip("01", expected)), job.output()


def test_spares_refuse_nodes_with_different_numbers_of_gpus(slurm, tmp_path):
    job = submit(tmp_path, "--nodes=2 --gpus=3", "--spares=1", command=["true"])
    assert job.end() == "FAILED" and "needs as many GPUs on each node" in job.output(), job.output()


def test_a_running_job_keeps_out_others_and_stays_cancelled(slurm, tmp_path):
    job = submit(tmp_path, "--nodes=1", command=WAIT_ONCE)
    job.expect("waiting")
    second = submit(tmp_path, "--nodes=2", command=["true"])
    assert second.end() == "FAILED" and f"job {job.id} is using" in second.output()
    call("scancel", job.id)
    assert job.end() == "CANCELLED" and job["Restarts"] == "0"


def test_others_cannot_use_the_servers_and_a_failure_is_final(slurm, tmp_path):
    command = ["sh", "-c", "echo waiting; until [ -e fail ]; do sleep 1; done; exit 7"]
    job = submit(tmp_path, "--nodes=2", "--srun=--nodes=1 --ntasks=1", command=command)
    job.expect("waiting")
    url = job.expect(r"serves at (\S+)")[1]
    (certs,) = tmp_path.glob("data/certs-*")
    assert (tmp_path / "data").stat().st_mode & 0o077 == 0
    with pytest.raises(es.AccessDenied):
        es.connect(url, tls_ca=certs / "ca.crt").tables()
    with pytest.raises(es.EvershardError):
        es.connect(url.replace("https:", "http:"), connect_timeout=2).tables()
    assert "healthy" in call("sh", "-c", ". data/env && evershardctl health", cwd=tmp_path)
    (tmp_path / "fail").touch()
    assert job.end() == "FAILED" and job["ExitCode"] == "7:0" and job["Restarts"] == "0"


@pytest.mark.parametrize(("own", "expected"), [([], "node2"), (["MASTER_ADDR=own"], "own")])
def test_a_step_without_the_first_node_meets_at_its_rank_0(slurm, tmp_path, own, expected):
    command = ["sh", "-c", 'echo "rank $RANK on $(hostname) meets at $MASTER_ADDR and $PET_MASTER_ADDR."']
    options = " ".join(["--nodes=3", "--nodelist=node[1-3]", ",".join(["--export=ALL", *own])])
    job = submit(tmp_path, options, "--srun=--nodes=2 --ntasks=2 --exclude=node1", command=command)
    assert job.end() == "COMPLETED" and "rank 0 on node2" in job.output(), job.output()
    assert job.output().count(f"meets at {expected} and {expected}.") == 2, job.output()


def test_only_the_stopped_task_of_an_array_is_requeued(slurm, tmp_path):
    array = submit(tmp_path, "--nodes=1 --array=0-1", command=["sh", "-c", "true"])
    tasks = [Job(tmp_path, f"{array.id}_{at}") for at in range(2)]
    # They have one directory.
    assert sorted(task.end() for task in tasks) == ["COMPLETED", "FAILED"]
    assert "$SLURM_ARRAY_TASK_ID" in tasks[0].output() + tasks[1].output()
    script = (tmp_path / "job.sh").read_text().partition(" --dir=")[0]
    (tmp_path / "job.sh").write_text(f"{script} --dir=data-$SLURM_ARRAY_TASK_ID -- {shlex.join(WAIT_ONCE)}\n")
    array = Job.submit(tmp_path, "--nodes=1", "--array=0-1", "job.sh")
    # The last task has the array's own job id.
    other, last = (Job(tmp_path, f"{array.id}_{at}") for at in range(2))
    other.expect("waiting")
    last.expect("waiting")
    call("scancel", "--batch", "--signal=USR1", last.id)
    assert last.end() == "COMPLETED" and last["Restarts"] == "1"
    assert other["JobState"] == "RUNNING" and other["Restarts"] == "0"


def test_a_later_submission_of_the_example_continues(slurm, tmp_path):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    for epochs in (1, 2):
        words = ["--nodes=2", "examples/slurm_job.sbatch", "--name=trial", f"--epochs={epochs}"]
        job = Job.submit(tmp_path, *words, RANKS_PER_NODE="1")
        assert job.end() == "COMPLETED" and f"done after {100 * epochs} steps" in job.output(), job.output()
    assert "continues at step 100" in job.output() and "epoch 0" not in job.output()


@pytest.mark.parametrize("launcher", ["srun --export=NONE touch ran", "sbatch --wait --wrap='touch ran'"])
def test_check_resume_submits_nothing(slurm, tmp_path, launcher):
    check = [sys.executable, "-m", "evershard.check_resume", "--", "sh", "-c", launcher]
    done = subprocess.run(check, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 2 and "the test does not run s" in done.stderr and not (tmp_path / "ran").exists()
