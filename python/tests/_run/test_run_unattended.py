"""Ranks of a run that would hang exit instead. Each case is a function that runs in a process for each rank."""

import contextlib
import ctypes
import os
import signal
import socket
import sys
import threading
import time
from pathlib import Path

import forks
import pytest
import torch
import torch.distributed as dist
from teams import eventually
from test_run import IDS, team, weights  # noqa: F401
from test_run_agreement import plain
from test_run_script_changes import loop, open_run, stored

import evershard as es
from evershard._run.ranks import agreement, backstop, launch, peers, watchdog
from evershard._step import queue
from evershard._torch.compat import private

# ruff: noqa: F811


def main(case, endpoints, namespace, home):
    rank, home = int(os.environ["RANK"]), Path(home)
    socket.gethostname = lambda: f"host-{rank}"
    peers.POLL_SECONDS = watchdog.GRACE_SECONDS = agreement.STALL_SECONDS = 0.1
    if "MASTER_PORT" not in os.environ and os.environ["WORLD_SIZE"] != "1":
        dist.init_process_group("gloo", f"file://{home}/store", rank=rank, world_size=2)
    cluster = es.connect(endpoints, namespace=namespace)
    globals()[case](lambda **options: open_run(cluster, directory=home / str(rank), **options), home)


@pytest.fixture
def start(team, tmp_path):
    def start(case, ranks="01", size="2", **more):
        environments = [{"GLOO_SOCKET_IFNAME": "lo", "RANK": rank, "WORLD_SIZE": size, **more} for rank in ranks]
        arguments = [__file__, case.__name__, ",".join(team.endpoints), team.namespace, tmp_path]
        return forks.run_together(arguments, environments, 90)

    return start


def batches(fault):
    """Calls `fault` once two steps are committed."""
    yield from (IDS, IDS)
    fault()
    yield IDS


def the_first_freezes(new_run, home):
    def freeze():
        if not run.rank:
            os.kill(os.getpid(), signal.SIGSTOP), time.sleep(90)

    def wake_at_exit(code, end=os._exit):
        os.kill(pids[0], signal.SIGCONT), end(code)

    pids, os._exit = [0, 0], wake_at_exit
    dist.all_gather_object(pids, os.getpid())
    with new_run(lease=3, mirror=False, overlap=False) as run:
        loop(run, batches(freeze))


def test_a_frozen_rank_is_named_and_exits_too_when_it_wakes(start, team):
    for done in start(the_first_freezes):
        assert done.returncode == 1 and "because rank 0 on host host-0 has lost its lease" in done.stderr, done.stderr
    torch.testing.assert_close(stored(team), weights(plain(2)))


def the_second_is_cut_off(new_run, home):
    def cut_off():
        if run.rank:
            run._parts.member.silence_seconds, peers.workers_of = 0.5, lambda *_: time.sleep(90)
        dist.recv(torch.zeros(1), 1 - run.rank)

    with new_run() as run:
        loop(run, batches(cut_off))


def test_a_rank_that_reaches_nobody_exits(start):
    done = start(the_second_is_cut_off)[1]
    assert done.returncode == 1 and "the servers have not answered" in done.stderr, done.stderr


def the_first_works_on_alone(new_run, home):
    with new_run(lease=3) as run:
        loop(run)
        if run.rank:
            sys.exit()
        eventually(lambda: run._parts.peers.lost), time.sleep(1)


def test_a_rank_may_outlast_one_that_has_exited_on_purpose(start):
    done = start(the_first_works_on_alone)
    assert [one.returncode for one in done] == [0, 0], done


def the_second_never_sends_its_tick(new_run, home):
    def batches():
        yield IDS
        queue.HEAD_START_SECONDS = 90 * run.rank
        yield from (IDS, IDS)

    with new_run(lease=3, overlap=True) as run:
        for ids in run.batches(batches()):
            if run.step == 2 and run.rank:
                run._parts.peers.stop(SystemExit()), os._exit(0)
            if run.step == 2:
                break
            run.model(ids).sum().backward(), run.optimizer.step(), run.optimizer.zero_grad()


def test_a_rank_does_not_wait_for_an_overlapped_step_that_cannot_commit(start):
    done = start(the_second_never_sends_its_tick)[0]
    assert done.returncode == 1 and "rank 1 on host host-1" in done.stderr, done.stderr


def the_second_bypasses_ddp_and_stays(new_run, home):
    def note_exit(code, end=os._exit):
        (home / "exited").touch(), end(code)

    os._exit = note_exit
    with pytest.raises(RuntimeError, match="has bypassed DDP"), new_run(lease=3) as run:
        loop(run, batches(lambda: run.rank and setattr(run, "model", run.module)))
    eventually((home / "exited").exists)


def test_a_rank_does_not_wait_for_one_that_has_raised(start):
    first, second = start(the_second_bypasses_ddp_and_stays)
    assert (first.returncode, second.returncode) == (1, 0) and "rank 1 on host host-1" in first.stderr, (first, second)


def the_loader_hangs(new_run, home):
    def stuck_in_the_loader():
        run._parts.watchdog._step_timeout = 0.5
        threading.Event().wait(90)

    # The limit is short only where a busy machine cannot change the outcome.
    with new_run(step_timeout=60, mirror=False) as run:
        loop(run)
        time.sleep(0.5)
        run._parts.watchdog._step_timeout = 0.5
        time.sleep(1)
        run._parts.watchdog._step_timeout = 60
        loop(run, batches(stuck_in_the_loader))


def test_step_timeout_prints_the_stack_and_saves_the_state(start, team):
    (done,) = start(the_loader_hangs, "0", "1")
    assert done.returncode == 1 and "step_timeout=" in done.stderr and "stuck_in_the_loader" in done.stderr, done.stderr
    torch.testing.assert_close(stored(team), weights(plain(4)))


def native_code_holds_the_gil(new_run, home):
    def shorten():
        # Only the backstop gets the short limit.
        watchdog.BACKSTOP_SECONDS = 0.5 - 60

    def stuck_with_the_gil():
        yield ctypes.PyDLL(None).sleep(60)

    with new_run(step_timeout=60) as run:
        loop(run)
        assert not backstop._limits, "code between loops is not timed"
        shorten(), loop(run, stuck_with_the_gil())


def test_step_timeout_ends_a_hang_that_holds_the_gil(start, team, tmp_path):
    (done,) = start(native_code_holds_the_gil, "0", "1")
    assert done.returncode == 1 and "Timeout" in done.stderr and "stuck_with_the_gil" in done.stderr, done.stderr
    with open_run(team, directory=tmp_path / "0") as run:
        loop(run), loop(run)
    torch.testing.assert_close(stored(team), weights(plain(4)))


def trains_epochs(new_run, home):
    launch.ALONE_SECONDS, keys = 0.5, []
    with new_run(fresh=True, launch_id="job") as run:
        for _ in run.epochs(int(os.environ["EPOCHS"])):
            loop(run)
            keys.append(private.default_store().num_keys())
    assert run.rank or not keys or keys[-1] == keys[0], "the ranks' store does not grow"
    torch.testing.assert_close(weights(run.materialize()), weights(plain(6)))


def test_a_rank_that_restarts_after_the_end_finishes_alone(start, team):
    with contextlib.closing(socket.create_server(("127.0.0.1", 0))) as spare:
        store = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(spare.getsockname()[1])}
    for started in ("01", "0", "1"):
        done = start(trains_epochs, started, EPOCHS="3", **store)
        assert not any(one.returncode for one in done), done
    assert [one["state"] for one in team.jobs()[0]["workers"]] == ["done", "done"]
    assert "start all ranks" in start(trains_epochs, "0", EPOCHS="4", **store)[0].stderr
    torch.testing.assert_close(stored(team), weights(plain(6)))


if __name__ == "__main__":
    main(*sys.argv[1:])
