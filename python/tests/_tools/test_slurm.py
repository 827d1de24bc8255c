"""``python -m evershard.slurm`` with stand-ins for Slurm's commands. launchers/check_slurm.py has the real ones."""

import contextlib
import json
import os
import random
import shutil
import subprocess
import sys
import types

import pytest
from test_interrupted_data import unpack

import evershard as es
from evershard._tools.slurm.directory import Directory
from evershard._tools.slurm.job import Start, State, parse_state
from evershard._tools.slurm.requeues import Cause, Ending, Tally, TallyFile
from evershard._tools.slurm.servers import place, settings_for

JOB = """JobId=7 JobName=x JobState=TIMEOUT Requeue=0
   JobState=RUNNING Reason=None Dependency=(null)
   Requeue=1 Restarts=0 BatchFlag=1 Reboot=0 ExitCode=0:0
   RunTime=00:00:05 TimeLimit=2-01:00:00 TimeMin=N/A
   PreemptEligibleTime=2030-01-01T00:00:00 PreemptTime=None
   Comment=PreemptTime=2030 Reason=TimeLimit
"""
PROGRAMS = {
    "scontrol": """case "$1 $2" in
        "show hostnames") echo "$3" | tr , ' ' ;;
        "show node") echo NodeAddr=127.0.0.1 ;;
        "show job") cat job ;;
        requeue*) echo "$2" >> requeued ;;
    esac""",
    "srun": """while [ "${1#-}" != "$1" ]; do name=${1#--job-name=}; shift; done
        echo "$$ $name" >> steps
        SLURM_PROCID=0 SLURM_LOCALID=0 SLURM_STEP_NUM_TASKS=1 exec "$@" """,
    "squeue": "cat steps",
    "scancel": 'kill "$2"',
}
COUNT = """
import os, evershard as es
table = es.connect(os.environ["EVERSHARD_ENDPOINTS"]).create_table("count", 1, es.SGD(lr=1.0))
table.push([0], [[-1.0]])
print("count", table.pull([0])[0, 0], "of rank", os.environ["RANK"], flush=True)
"""


@pytest.fixture
def submit(binary, tmp_path):
    (tmp_path / "bin").mkdir()
    for name, text in PROGRAMS.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)

    def submit(*options, then="", nodes="a", job=JOB, **variables):
        (tmp_path / "job").write_text(job)
        variables.update(PATH=f"{tmp_path}/bin:{os.environ['PATH']}", SLURM_JOB_ID="7", SLURM_JOB_NODELIST=nodes)
        command = [sys.executable, "-m", "evershard.slurm", *options, "--", sys.executable, "-c", COUNT + then]
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run(command, cwd=tmp_path, env={**os.environ, **variables}, timeout=300, **streams)
        done.requeued = (tmp_path / "requeued").read_text().split() if (tmp_path / "requeued").exists() else []
        (tmp_path / "requeued").unlink(missing_ok=True)
        return done

    return submit


def test_a_job_stops_before_its_limit_and_the_next_continues(submit):
    stop = "import signal, time; os.kill(os.getppid(), signal.SIGUSR1); time.sleep(200)"
    done = submit("--dir=data", then=stop, SLURM_ARRAY_JOB_ID="7", SLURM_ARRAY_TASK_ID="2")
    assert (done.returncode, done.requeued) == (143, ["7_2"]) and "count 1.0 of rank 0" in done.stdout, done.stdout
    done = submit("--dir=data", then="exit(5)", nodes="a,b,c")
    assert (done.returncode, done.requeued) == (5, []) and "count 2.0" in done.stdout, done.stdout


@pytest.mark.parametrize(
    ("old", "new", "requeued"),
    [
        ("RunTime=00:00:05", "RunTime=2-00:59:00", ["7"]),
        ("PreemptTime=None", "PreemptTime=2030-01-01T00:00:00", ["7"]),
        ("RUNNING Reason=None", "COMPLETING Reason=TimeLimit", ["7"]),
        ("RUNNING Reason=None", "COMPLETING Reason=None", []),
    ],
)
def test_what_requeues_a_job(submit, small, old, new, requeued):
    then = "import time; time.sleep(200)" if "RunTime" in old else "exit(1)"
    done = submit(f"--endpoints={small.endpoints[0]}", then=then, job=JOB.replace(old, new))
    assert done.returncode and done.requeued == requeued, done.stdout


@pytest.mark.parametrize(
    ("name", "state", "requeued"),
    [("TERM", "RUNNING", ["7"]), ("USR2", "RUNNING", ["7"]), ("TERM", "COMPLETING", []), ("INT", "RUNNING", [])],
)
def test_a_warning_for_the_batch_script_requeues_the_job(submit, small, name, state, requeued):
    """A cancelled job is no longer running, and Slurm itself ends its command."""
    then = f"import signal, time; os.kill(os.getppid(), signal.SIG{name}); time.sleep({200 * (state == 'RUNNING')})"
    done = submit(f"--endpoints={small.endpoints[0]}", then=then, job=JOB.replace("RUNNING", state))
    assert done.requeued == requeued and done.returncode == 143 * (state == "RUNNING"), done.stdout


def test_the_extra_start_after_a_preempted_jobs_success_runs_nothing(submit, small, tmp_path):
    def runs(restarts, job=JOB, then=""):
        variables = {"SLURM_RESTART_COUNT": str(restarts), "HOME": str(tmp_path)}
        done = submit(f"--endpoints={small.endpoints[0]}", then=then, job=job, **variables)
        assert done.returncode == 0, done.stdout
        return "of rank 0" in done.stdout

    assert runs(0, JOB.replace("PreemptTime=None", "PreemptTime=2030-01-01T00:00:00"))
    assert runs(1) and runs(1, then="print('a second command')")
    assert not runs(2) and not runs(2, then="print('a second command')")
    # The batch script has requeued the job itself.
    assert runs(3) and not list(tmp_path.rglob("jobs/*"))


def test_three_servers_continue_on_one_node_and_notice_lost_data(submit, tmp_path):
    assert "count 1.0" in submit("--dir=data", nodes="a,b,c").stdout
    shutil.rmtree(tmp_path / "data/server-1")
    done = submit("--dir=data")
    assert "count 2.0" in done.stdout and done.stdout.count("https://") == 3, done.stdout
    for server in (2, 3):
        shutil.rmtree(tmp_path / f"data/server-{server}")
    done = submit("--dir=data")
    assert done.returncode == 2 and "has lost the data of the servers" in done.stdout, done.stdout


def test_local_disks_continue_from_the_last_checkpoint(submit, tmp_path):
    for count in range(1, 6):
        done = submit("--dir=data", "--local-disk=disk")
        assert f"count {count}.0" in done.stdout and "lost" not in done.stdout, done.stdout
    assert not list((tmp_path / "disk").iterdir())
    assert "count 6.0" in submit("--dir=data", "--local-disk=disk", then="os.kill(os.getppid(), 9)").stdout
    done = submit("--dir=data", "--local-disk=disk")
    assert "count 6.0" in done.stdout and "is lost: returns to checkpoint" in done.stdout, done.stdout
    shutil.rmtree(tmp_path / "data/checkpoints")
    done = submit("--dir=data", "--local-disk=disk")
    assert done.returncode == 2 and "has no intact checkpoint" in done.stdout, done.stdout


def test_each_start_on_local_disks_proposes_the_same_key_for_text(submit):
    seal = """
from evershard._run.values.sealing import Sealer
print("sealed", Sealer(es.connect(os.environ["EVERSHARD_ENDPOINTS"], namespace="team")).seal(b"text").hex())
"""
    outputs = [submit("--dir=data", "--local-disk=disk", then=seal).stdout for _ in range(2)]
    first, second = (output.partition("sealed ")[2].split()[:1] for output in outputs)
    assert first and first == second, outputs


def test_a_jobs_schedule_continues_in_the_next_starts_cluster(submit, tmp_path):
    script = """
import sys, time
cluster = es.connect(os.environ["EVERSHARD_ENDPOINTS"], namespace="team")
every = None if cluster.jobs() else es.CheckpointEvery("URL", seconds=600, steps=1, keep_last=5, keep_daily=2)
with cluster.job("ml", 1, checkpoints=every).worker(0) as worker:
    worker.tick()
    deadline = time.monotonic() + 60
    while not any(one["steps"] == {"ml": worker.clock} for one in cluster.checkpoints("URL")):
        assert time.monotonic() < deadline
        time.sleep(0.1)
print(es.ctl.run(cluster, "job", "show", "ml")["checkpoints"])
""".replace("URL", (tmp_path / "own").as_uri())
    for _ in range(2):
        done = submit("--dir=data", "--local-disk=disk", then=script)
        assert done.returncode == 0, done.stdout
        for rule in ("'every_ms': 600000", "'keep_last': 5", "'keep_daily': 2"):
            assert rule in done.stdout


def test_the_data_of_a_single_plain_server_continues(submit, tmp_path):
    with es.local(1, 1, str(tmp_path / "old")) as old:
        old.create_table("count", 1, es.SGD(lr=1.0)).push([0], [[-41.0]])
    for count in (42, 43):
        done = submit("--dir=old/node-1/data", nodes="a,b,c")
        assert f"count {count}.0" in done.stdout, done.stdout


def test_an_old_cluster_goes_to_the_newest_version(submit, small, tmp_path):
    unpack("idle-12-single", tmp_path)
    then = 'print("version", es.connect(os.environ["EVERSHARD_ENDPOINTS"]).routing()["cluster_version"])'
    done = submit("--dir=data", then=then)
    newest = small.routing()["cluster_version"]
    assert "count 42.0" in done.stdout and f"version {newest}\n" in done.stdout, done.stdout


def test_a_server_that_cannot_start_ends_the_job(submit):
    done = submit("--dir=data", EVERSHARD_MEMORY_BUDGET="plenty")
    assert (done.returncode, done.requeued) == (2, []) and "plenty" in done.stdout, done.stdout


def job(id="7", task=None, restarts=0):
    return types.SimpleNamespace(id=id, task=task, nodes=["a"], start=Start("", id, restarts))


def test_a_directory_says_why_a_job_cannot_use_it(tmp_path, monkeypatch):
    monkeypatch.setattr("evershard._tools.slurm.directory.state_of", {"7": "RUNNING"}.get)
    (tmp_path / "data").mkdir(mode=0o777)
    with Directory(tmp_path / "data", job(task="0"), False), pytest.raises(es.Conflict, match="job 7 is using"):
        Directory(tmp_path / "data", job("8"), False)
    assert (tmp_path / "data").stat().st_mode & 0o777 == 0o700
    with pytest.raises(es.Conflict, match="belongs to array task 0"):
        Directory(tmp_path / "data", job(task="1"), False)
    with pytest.raises(es.Conflict, match="without --local-disk"):
        Directory(tmp_path / "data", job(), True)
    with pytest.raises(es.InvalidArgument, match="has other files"):
        Directory(tmp_path, job(), False)
    record = tmp_path / "data/slurm.json"
    intact = record.read_text()
    for text in (intact[:-5], "[]", "{}", "null", json.dumps({**json.loads(intact), "servers": 0})):
        record.write_text(text)
        with pytest.raises(es.Corrupt, match="cannot read"):
            Directory(tmp_path / "data", job(), False)
    record.unlink()
    (tmp_path / "data/server-1").mkdir()
    with pytest.raises(es.Corrupt, match=r"has lost slurm\.json"):
        Directory(tmp_path / "data", job(), False)


def test_the_state_ignores_the_users_text_and_survives_garbage():
    assert parse_state(JOB) == State(True, False, False, True, 5, 49 * 3600)
    assert parse_state(JOB.replace("2-01:00:00", "UNLIMITED")).limit_seconds is None
    draw = random.Random(0)
    for _ in range(2000):
        start, end = sorted(draw.sample(range(len(JOB)), 2))
        with contextlib.suppress(es.Unavailable):
            state = parse_state(JOB[:start] + "".join(draw.choices("0-:= \n", k=3)) + JOB[end:])
            assert state.run_seconds >= 0


RUN = """
import torch, evershard.torch as est
name, until = os.environ.get("NAME", "run"), int(os.environ["UNTIL"])
cluster = es.connect(os.environ["EVERSHARD_ENDPOINTS"])
with est.Run(cluster, name, torch.nn.Embedding(9, 1), es.SGD(lr=1.0)) as run:
    for ids in run.batches(torch.arange(9)[:, None]):
        if run.step == until:
            exit(5)
        run.model(ids).sum().backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
"""


@pytest.mark.parametrize("is_shared", [False, True], ids=["dir", "endpoints"])
def test_a_failing_job_is_requeued_while_it_commits(submit, small, tmp_path, is_shared):
    """The last start but one repeats its predecessor's steps under a new name."""
    where = f"--endpoints={small.endpoints[0]}" if is_shared else "--dir=data"
    starts = [("a", 2), ("a", 2), ("a", 4), ("a", 4), ("b", 4), ("b", 4)]
    for restarts, (name, until) in enumerate(starts):
        variables = {"NAME": name, "UNTIL": str(until), "SLURM_RESTART_COUNT": str(restarts), "HOME": str(tmp_path)}
        done = submit(where, then=RUN, EVERSHARD_NAMESPACE="requeues", **variables)
        assert (done.returncode, done.requeued) == (5, ["7"] * (restarts < 5)), done.stdout
    assert "3 starts in a row" in done.stdout and not list(tmp_path.rglob("jobs/*"))


def test_the_rule_for_requeues():
    def requeues(*endings):
        tally = Tally()
        return [tally.count(Ending(*one)) for one in endings]

    failure, stop, turn = (Cause.FAILURE, []), (Cause.STOP, []), (Cause.TURN, [])
    assert requeues(failure) == [False]
    assert requeues(stop, turn, turn, stop, stop) == [True] * 4 + [False]
    assert requeues(stop, stop, (Cause.FAILURE, [3]), failure, stop, failure) == [True] * 5 + [False]
    assert requeues(*[(Cause.FAILURE, [3])] * 4) == [True] * 3 + [False]
    assert all(requeues(*[(Cause.STOP, [], True)] * 9))


def test_a_commit_counts_even_if_its_start_is_lost(tmp_path):
    first = TallyFile(tmp_path / "tally", is_first_start=True)
    first.tally.fruitless = 2
    first.note_commit()
    assert TallyFile(tmp_path / "tally", is_first_start=False).tally == Tally(has_committed=True)
    assert TallyFile(tmp_path / "tally", is_first_start=True).tally == Tally()
    for text in ("", "[]", '{"fruitless": "2"}', '{"other": 1}'):
        (tmp_path / "tally").write_text(text)
        assert TallyFile(tmp_path / "tally", is_first_start=False).tally == Tally()


def test_a_start_that_slurm_has_replaced_does_not_requeue_the_next(submit, small):
    job = JOB.replace("Restarts=0", "Restarts=1").replace("PreemptTime=None", "PreemptTime=2030-01-01T00:00:00")
    assert submit(f"--endpoints={small.endpoints[0]}", then="exit(1)", job=job).requeued == []


def test_corrupt_data_ends_the_job_with_the_reason(submit, tmp_path):
    assert submit("--dir=data").returncode == 0
    with open(min(tmp_path.glob("data/server-1/log/*.log")), "r+b") as segment:
        segment.seek(1000)
        segment.write(bytes(range(256)) * 4)
    done = submit("--dir=data")
    assert (done.returncode, done.requeued) == (2, []) and "their data is corrupt" in done.stdout, done.stdout


def test_a_start_removes_what_a_lost_one_has_left_on_a_local_disk(submit, tmp_path):
    submit("--dir=data", "--local-disk=disk", then="os.kill(os.getppid(), 9)")
    submit("--dir=other", "--local-disk=disk", then="os.kill(os.getppid(), 9)")
    assert len(list((tmp_path / "disk").iterdir())) == 2
    assert submit("--dir=data", "--local-disk=disk").returncode == 0
    assert len(list((tmp_path / "disk").iterdir())) == 1


def test_spares_must_leave_a_node(submit):
    done = submit("--dir=data", "--spares=2", nodes="a,b")
    assert done.returncode == 2 and "leaves none of the job's 2 nodes" in done.stdout


def test_servers_are_far_apart_and_elect_as_fast_as_the_storage_allows(monkeypatch):
    assert place(list("abcdefghi"), 3) == list("aei") and place(list("ab"), 3) == list("aba")
    assert [settings_for(ms)["EVERSHARD_ELECTION_MIN_MS"] for ms in (1, 50, 900)] == ["250", "500", "1000"]
    monkeypatch.setenv("EVERSHARD_HEARTBEAT_MS", "300")
    assert settings_for(1)["EVERSHARD_ELECTION_MIN_MS"] == "1000"
