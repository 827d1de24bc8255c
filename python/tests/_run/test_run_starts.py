"""The start of a run's ranks: their meeting, the loss of one before it has a lease, plain ``srun``, and the waits."""

import ctypes
import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
import types
from pathlib import Path

import hosts
import pytest
import torch
import torch.distributed as dist
from processes import freeze
from teams import eventually
from test_run import team, weights  # noqa: F401
from test_run_agreement import plain
from test_run_script_changes import loop, open_run, stored

import evershard as es
import evershard.torch as est
from evershard._local_state import keeper
from evershard._local_state.store import Store
from evershard._local_state.table import StateTable
from evershard._run.ranks import launch, links, meeting, processes, start_watch
from evershard._run.stored import slurm_tasks
from evershard._run.stored.channel import Channel

# ruff: noqa: F811

STEP = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_NODELIST": "127.0.0.[1-2]"}


def main(case, endpoints, namespace, home):
    hosts.drop_launchers_handlers()
    start_watch.GRACE_SECONDS = 0.1
    globals()[case](es.connect(endpoints, namespace=namespace), Path(home))


def arguments(case, team, home):
    return [__file__, case.__name__, ",".join(team.endpoints), team.namespace, home]


@pytest.fixture
def start(team, tmp_path, enter):
    def start(case, environments=None, **more):
        more.setdefault("MASTER_PORT", str(hosts.free_port()))
        environments = environments or [{"RANK": rank, "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"} for rank in "01"]
        command = arguments(case, team, tmp_path)
        return [enter(hosts.Host(tempfile.mktemp(dir=tmp_path), command, **one, **more)) for one in environments]

    return start


def assert_succeed(ranks):
    assert [rank.status() for rank in ranks] == [0] * len(ranks), "".join(rank.log for rank in ranks)


def one_freezes_before_its_loop(cluster, home):
    if "OWN_GROUP" in os.environ:
        dist.init_process_group("gloo")
    with open_run(cluster, directory=home, lease=2) as run:
        if run.rank == int(os.environ["FROZEN"]):
            os.kill(os.getpid(), signal.SIGSTOP)
        loop(run)


@pytest.mark.parametrize(("frozen", "more"), [(1, {}), (0, {"OWN_GROUP": "1"})])
def test_a_rank_that_freezes_before_its_first_loop_is_noticed(start, frozen, more):
    other = start(one_freezes_before_its_loop, FROZEN=str(frozen), **more)[1 - frozen]
    assert other.status(60) == 1 and f"because rank {frozen} on host" in other.log and "silent for 2 s" in other.log


def meets(cluster, home):
    def pause(seconds):
        Path("waits").touch()
        time.sleep(seconds)

    meeting.time = types.SimpleNamespace(monotonic=time.monotonic, sleep=pause)
    with open_run(cluster, directory=home, lease=2) as run:
        loop(run)


@pytest.fixture
def arrive(start):
    """Starts one of two ranks, with a store that outlives them as torchrun's does."""
    store = dist.TCPStore("127.0.0.1", 0, 1, is_master=True, wait_for_workers=False)

    def arrive(rank, restarts=0, port=None):
        place = {"RANK": str(rank), "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
        launcher = {"TORCHELASTIC_USE_AGENT_STORE": "True", "TORCHELASTIC_RESTART_COUNT": str(restarts)}
        return start(meets, [place], MASTER_PORT=str(port or store.port), **launcher)[0]

    return arrive


def waiting(rank):
    eventually((rank.home / "waits").exists)
    return rank


@pytest.mark.parametrize("frozen", [0, 1])
def test_a_rank_that_has_frozen_before_the_others_arrive_ends_their_first_start(arrive, frozen):
    waiting(arrive(frozen)).freeze()
    other = arrive(1 - frozen)
    assert other.status(60) == 1 and f"because rank {frozen} on host" in other.log and "silent for 2 s" in other.log


@pytest.mark.parametrize("frozen", [0, 1])
def test_a_restart_names_the_frozen_rank_and_meets_its_replacement(arrive, frozen):
    waiting(arrive(frozen)).freeze()
    other = arrive(1 - frozen, restarts=1)
    eventually(lambda: f"waits for a replacement, because rank {frozen} on host" in other.log)
    assert_succeed([other, arrive(frozen)])


@pytest.mark.parametrize("early", [0, 1])
def test_ranks_may_arrive_more_than_a_lease_apart(arrive, early):
    assert_succeed([arrive(0), arrive(1)])
    first = waiting(arrive(early))
    time.sleep(3.5)
    assert_succeed([first, arrive(1 - early)])
    assert "silent" not in first.log


def test_a_frozen_store_ends_a_first_start_and_a_restart_meets_its_replacement(arrive):
    port = hosts.free_port()
    with socket.create_server(("127.0.0.1", port)):
        first, restarted = arrive(1, port=port), arrive(1, restarts=1, port=port)
        assert first.status(30) == 1 and "the store at $MASTER_ADDR has not answered for 2 s" in first.log
        eventually(lambda: "waits for a replacement, because the store" in restarted.log)
    store = dist.TCPStore("127.0.0.1", port, 1, is_master=True, wait_for_workers=False)
    assert_succeed([restarted, arrive(0, port=store.port)])


def one_holds_the_gil(cluster, home):
    with open_run(cluster, directory=home, lease=2) as run:
        if run.rank:
            ctypes.PyDLL(None).sleep(4)
        loop(run)


def test_a_rank_that_holds_the_gil_is_not_lost(start):
    assert_succeed(start(one_holds_the_gil))


def one_needs_no_loop(cluster, home):
    with open_run(cluster, directory=home) as run:
        time.sleep(0 if run.rank else 1.5)


def test_a_rank_may_leave_before_the_first_loop(start):
    assert_succeed(start(one_needs_no_loop))


def has_a_firewall(cluster, home):
    def refuse(size):
        raise PermissionError

    links._listen = refuse
    with open_run(cluster, directory=home) as run:
        loop(run)


def test_ranks_that_cannot_link_train_and_say_so(start):
    ranks = start(has_a_firewall)
    assert_succeed(ranks)
    assert "cannot reach rank 0" in ranks[1].log


def makes_its_group_late(cluster, home):
    here = est.from_environment()
    # The early rank would read the address that the late one has left in the store.
    time.sleep(0.5 * (here.rank == here.restart_count % 2))
    est.init_process_group()
    est.init_process_group()
    total = torch.ones(1)
    dist.all_reduce(total)
    assert total == 2
    if here.restart_count < 3:
        os.kill(os.getpid(), signal.SIGKILL)


def test_a_restart_meets_no_dead_ranks(team, tmp_path, enter):
    command = hosts.torchrun(arguments(makes_its_group_late, team, tmp_path), hosts.free_port(), restarts=3)
    assert_succeed([enter(hosts.Host(tmp_path / "host", command))])


def test_without_a_launcher_there_is_no_group():
    est.init_process_group()
    assert not dist.is_initialized()


def is_a_task(cluster, home):
    slurm_tasks.WAIT_SECONDS = float(os.environ.get("WAIT", 60))
    if "TOGETHER" in os.environ:
        est.init_process_group()
    with open_run(cluster, os.environ.get("NAME", "run"), directory=home, fresh=True) as run:
        loop(run)
        if "STAYS" in os.environ:
            (home / "open").touch()
            eventually((home / "refused").exists)
    print(f"rank {run.rank} of {run.world_size}")


def tasks(**more):
    return [{**STEP, "SLURM_PROCID": task, "SLURM_LOCALID": "0", **more} for task in "01"]


def test_the_tasks_of_srun_are_refused_or_become_ranks(start, team):
    for task in start(is_a_task, tasks()):
        assert task.status() == 1 and "several tasks of this srun" in task.log, task.log
    assert not team.jobs() and not team.tables()
    ranks = start(is_a_task, tasks(TOGETHER="1"))
    assert_succeed(ranks)
    assert "rank 1 of 2" in ranks[1].log


def test_a_refused_task_does_not_bring_back_the_table_that_another_has_dropped(team, monkeypatch):
    monkeypatch.setattr(os, "environ", tasks()[1])
    table = StateTable(team, "run")
    table.create()
    clock = types.SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: team.drop_table(table.name))
    monkeypatch.setattr(slurm_tasks, "time", clock)
    with pytest.raises(es.InvalidArgument, match="several tasks of this srun"):
        slurm_tasks.require_only_task(table, "run", list)
    assert not team.tables()


def test_a_late_task_is_refused_and_a_sweep_is_not(start, team, tmp_path):
    first, second = tasks(WAIT="0.1")
    staying = start(is_a_task, [{**first, "STAYS": "1"}])
    eventually((tmp_path / "open").exists)
    assert_succeed(start(is_a_task, [{**second, "NAME": "other"}]))
    for _ in range(2):
        (late,) = start(is_a_task, [second])
        assert late.status() == 1 and "several tasks of this srun" in late.log, late.log
    (tmp_path / "refused").touch()
    assert_succeed(staying)
    assert_succeed(start(is_a_task, [second]))
    torch.testing.assert_close(stored(team), weights(plain(2)))


@pytest.mark.parametrize(
    ("nodes", "first"), [("n1", "n1"), ("a,b", "a"), ("gpu[07-09,12],big3", "gpu07"), ("r[1,3]-n[10-11]", "r1-n10")]
)
def test_rank_0_is_on_the_first_node_of_a_step(monkeypatch, nodes, first):
    monkeypatch.setattr(os, "environ", {**tasks()[1], "SLURM_STEP_NODELIST": nodes})
    launch._rank_slurm_task()
    assert (os.environ["MASTER_ADDR"], *est.from_environment()) == (first, 1, 2, 0, 0)


def test_only_the_recorded_process_is_killed_and_only_if_it_is_stopped(monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    monkeypatch.setenv("GROUP_RANK", "0")
    process = subprocess.Popen(["sleep", "120"])
    try:
        pid, identity = processes.identify(process.pid)
        processes.kill_stopped([(pid, identity)])
        freeze(pid)
        words = identity.split()
        processes.kill_stopped((pid, " ".join([*words[:at], "1", *words[at + 1 :]])) for at in range(len(words)))
        processes.kill_stopped([(pid, "")])
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.2)
        processes.kill_stopped([(pid, identity)])
        assert process.wait(60) == -signal.SIGKILL
    finally:
        process.kill()
        process.wait()


def test_a_start_changes_the_lease_or_keeps_it(team, tmp_path):
    found = []
    for options in ({}, {"lease": 4}, {}, {"lease": 30}, {"fresh": True}):
        with open_run(team, directory=tmp_path, **options) as run:
            loop(run)
        found.append(team.jobs()[0]["lease"])
    assert found == [10, 4, 4, 30, 10]


@pytest.mark.parametrize(("arrives_until", "waited"), [(0, 1), (5, 6), (1000, 51)])
def test_a_rank_waits_only_for_an_upload_that_arrives(team, tmp_path, monkeypatch, arrives_until, waited):
    class Clock:
        now = 0.0

        def monotonic(self):
            return self.now

        def sleep(self, seconds):
            self.now += seconds

    with open_run(team, directory=tmp_path) as run:
        loop(run)
        second = run._parts.watchdog.keeper
        with monkeypatch.context() as patch:
            patch.setattr(keeper, "time", clock := Clock())
            patch.setattr(Store, "is_receiving", lambda _: clock.now < arrives_until)
            patch.setattr(second, "_turn", 1)
            patch.setattr(second, "_wanted", lambda *_: {("run", 2): 1_000_000_000})
            second._await_turn(second._store, 0)
    assert clock.now == pytest.approx(waited, abs=0.15)


def test_a_channel_takes_any_bytes():
    generator = random.Random(0)
    pieces = [b"\n", b'{"a": 1}\n', b'{"b": [2]', b"}\n", b"[1]\n", b"\xff", b"[" * 5000, b"x" * 30_000]
    for _ in range(300):
        ours, theirs = socket.socketpair()
        with ours, theirs:
            channel = Channel(ours)
            sent = generator.choices(pieces, [9, 9, 2, 2, 1, 1, 1, 1], k=generator.randrange(5))
            for piece in sent:
                theirs.sendall(piece)
                channel.receive()
            try:
                lines = [dict(json.loads(line).items()) for line in b"".join(sent).split(b"\n")[:-1] if line]
            except (ValueError, AttributeError, RecursionError):
                assert channel.has_ended
            else:
                assert channel.heard == {key: value for line in lines for key, value in line.items()}
                assert not channel.has_ended or sent.count(pieces[-1]) >= 2


def test_a_connection_without_the_token_is_no_rank(monkeypatch):
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    first = links.Links(0, 2, 60)
    with socket.create_connection(("127.0.0.1", first.port), 60) as stranger:
        stranger.sendall(b'{"rank": 1, "token": "of an earlier start"}\n')
        stranger.setblocking(False)
        channel = Channel(stranger)
        eventually(lambda: (first.wait(0.01), channel.receive()) and channel.has_ended)
    assert not first.by_rank and first.find_loss() is None
    first.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
