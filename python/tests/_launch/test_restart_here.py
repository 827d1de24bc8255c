"""`restart_here`: what a child inherits, how the parent ends, and what it refuses. Each case is a script."""

import atexit
import ctypes
import faulthandler
import gc
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import hosts
import pytest
import torch
import torch.distributed as dist
from teams import eventually
from test_check_resume import RELAY
from test_run import IDS, team, weights  # noqa: F401
from test_run_agreement import plain
from test_run_script_changes import loop, open_run, stored

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._launch.forking import head, head_threads, orders
from evershard._launch.forking.orders import Action, Order, Report
from evershard._run.ranks import processes

# ruff: noqa: F811


def main(case, endpoints, namespace, home):
    globals()[case](es.connect(endpoints, namespace=namespace), Path(home))


def arguments(case, team, home):
    return [__file__, case.__name__, ",".join(team.endpoints), team.namespace, str(home)]


@pytest.fixture
def start(team, tmp_path, enter):
    """Starts the ranks without a launcher, so that nothing else restarts them."""

    def start(case, size=1, **more):
        if size > 1:
            more.update(WORLD_SIZE=str(size), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(hosts.free_port()))
        ranks = [{"RANK": str(rank)} if size > 1 else {} for rank in range(size)]
        command = arguments(case, team, tmp_path)
        return [enter(hosts.Host(tempfile.mktemp(dir=tmp_path), command, **rank, **more)) for rank in ranks]

    return start


def restarts():
    return est.from_environment().restart_count


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def steps(count, faults):
    """Calls a fault before its step, in the attempt whose number is its position in the dict."""
    for step in range(count):
        if list(faults)[restarts() : restarts() + 1] == [step]:
            faults[step]()
        yield IDS


def inherits(cluster, home):
    (home / "lines").write_text("first\nsecond\nthird\n")
    with open(home / "lines", "rb", buffering=0) as lines, open(home / "log", "w") as log:
        lines.readline()
        log.write("head\n")
        random.seed(5)
        faulthandler.register(signal.SIGUSR2)
        est.restart_here(cluster, "run")
        est.restart_here(cluster, "run")
        log.write(f"{lines.readline()} {random.random()}\n")
        log.flush()
        signal.raise_signal(signal.SIGUSR2)
        if not restarts():
            die()


def test_each_child_starts_as_the_head_has_ended(start, tmp_path):
    (rank,) = start(inherits)
    assert rank.status() == 0, rank.log
    assert (tmp_path / "log").read_text().splitlines() == ["head", *[f"b'second\\n' {random.Random(5).random()}"] * 2]


def is_fresh(cluster, home):
    est.restart_here(cluster, "run")
    if not restarts():
        die()
    with open_run(cluster, fresh=True, directory=home) as run:
        loop(run, steps(4, {None: None, 2: die}))


def test_fresh_discards_once_and_run_show_lists_the_restart(start, team, tmp_path):
    with open_run(team, directory=tmp_path) as run:
        loop(run, [IDS[:3]] * 7)
    (rank,) = start(is_fresh)
    assert rank.status() == 0 and re.search("continues at step [12]", rank.log), rank.log
    torch.testing.assert_close(stored(team), weights(plain(4)))
    assert team.jobs()[0]["lease"] == 4
    first, _ = eventually(lambda: ctl.run(team, "run", "show", "run")["history"], ValueError)
    assert first["cause"] == "the process was killed by SIGKILL, under restart_here()"


def ends(cluster, home):
    est.restart_here(cluster, "run")
    print("an attempt", flush=True)
    with open_run(cluster, directory=Path.cwd()) as run:
        loop(run)
    if run.rank == run.world_size - 1:
        sys.exit(int(os.environ["STATUS"]))
    time.sleep(0.3)
    print("the first rank has finished", flush=True)


def test_the_launcher_gets_the_scripts_status(start):
    first, second = start(ends, 2, STATUS="3")
    assert (first.status(), second.status()) == (0, 3), first.log + second.log
    assert second.log.count("an attempt") == 1 and "the first rank has finished" in first.log


def test_a_script_that_fails_without_progress_is_given_up(start):
    (rank,) = start(ends, STATUS="1")
    assert rank.status() == 1 and "gives up" in rank.log
    assert rank.log.count("an attempt") == 1 + orders.FRUITLESS_MAX


def waits_in_a_step(cluster, home):
    def wait():
        (home / f"waiting-{run.rank}").write_text(str(os.getpid()))
        time.sleep(120)

    est.restart_here(cluster, "run")
    with open_run(cluster, directory=Path.cwd(), mirror=False, lease=int(os.environ.get("LEASE", 60))) as run:
        loop(run, steps(3, {2: wait}))


def await_step(home, size):
    return [int(eventually((home / f"waiting-{rank}").read_text, (OSError, AssertionError))) for rank in range(size)]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1], ids=lambda one: one.name)
def test_a_preempted_job_uploads_its_state_and_does_not_restart(start, team, tmp_path, number):
    ranks = start(waits_in_a_step, 2)
    await_step(tmp_path, 2)
    for rank in ranks:
        os.kill(rank.launcher.pid, number)
    assert [rank.status() for rank in ranks] == [-number] * 2
    assert not any(rank.processes() for rank in ranks)
    torch.testing.assert_close(stored(team), weights(plain(2)))


def test_ctrl_c_interrupts_the_script_and_ends_it(start, team, tmp_path):
    (rank,) = start(waits_in_a_step)
    await_step(tmp_path, 1)
    os.kill(rank.launcher.pid, signal.SIGINT)
    assert rank.status() != 0 and rank.log.count("KeyboardInterrupt") == 1 and not rank.processes(), rank.log
    torch.testing.assert_close(stored(team), weights(plain(2)))


def test_ctrl_z_stops_the_child_too_and_a_killed_parent_takes_it_along(start, tmp_path):
    (rank,) = start(waits_in_a_step)
    (child,) = await_step(tmp_path, 1)
    os.kill(rank.launcher.pid, signal.SIGTSTP)
    eventually(lambda: processes.is_stopped(child) and processes.is_stopped(rank.launcher.pid))
    os.kill(rank.launcher.pid, signal.SIGCONT)
    eventually(lambda: not processes.is_stopped(child))
    rank.launcher.kill()
    eventually(lambda: not rank.processes())


def test_the_state_is_uploaded_while_a_lost_host_is_awaited(start, team, tmp_path):
    first, second = start(waits_in_a_step, 2)
    await_step(tmp_path, 2)
    # The second step commits while the third one begins.
    eventually(lambda: [worker["clock"] for worker in team.jobs()[0]["workers"]] == [2, 2])
    first.__exit__()
    eventually(lambda: second.processes() == [second.launcher.pid])
    assert "waits for all ranks to start again, because rank 0" in second.log
    torch.testing.assert_close(stored(team), weights(plain(2)))


def is_rewound(cluster, home):
    def save():
        cluster.checkpoint(home.as_uri(), "early")

    def rewind():
        cluster.rewind("run", before_step=3, url=home.as_uri())

    est.restart_here(cluster, "run")
    with open_run(cluster, directory=home) as run:
        loop(run, steps(2, {1: save}))
        loop(run, steps(3, {2: rewind}))


def test_a_rewind_restarts_in_place(start, team):
    (rank,) = start(is_rewound)
    assert rank.status() == 0 and "continues at step 1" in rank.log, rank.log
    torch.testing.assert_close(stored(team), weights(plain(5)))


def lists_no_objects(cluster, home):
    est.restart_here(cluster, "run")
    gc.get_objects = None
    with open_run(cluster, directory=home) as run:
        loop(run, steps(3, {2: die}))


def test_a_child_does_not_copy_the_heap_by_listing_its_objects(start):
    (rank,) = start(lists_no_objects)
    assert rank.status() == 0 and "continues at step" in rank.log, rank.log


def computes_on_threads(cluster, home):
    def compute():
        return float(torch.ones(1 << 20).mul(2).sum()), len(os.listdir("/proc/self/task"))

    torch.set_num_threads(4)
    expected, _ = compute()
    est.restart_here(cluster, "run")
    found, threads = compute()
    assert found == expected and threads >= torch.get_num_threads() == 4
    if not restarts():
        die()


def test_a_head_may_use_openmp(start):
    (rank,) = start(computes_on_threads)
    assert rank.status() == 0, rank.log


def has_gnu_openmp(cluster, home):
    def compute():
        gnu.GOMP_parallel(ctypes.CDLL(None).getpid, None, 4, 0)

    gnu = ctypes.CDLL(os.environ["LIBRARY"])
    compute()
    with pytest.MonkeyPatch.context() as patch, pytest.raises(RuntimeError, match=r"torch.set_num_threads\(1\)"):
        patch.setattr(head_threads, "stop_openmp", lambda: None)
        patch.setattr(head, "_COMPUTE_SECONDS", 1)
        patch.setattr(torch, "ones", lambda *_, **__: compute() or torch.zeros(1))
        est.restart_here(cluster, "run")
    est.restart_here(cluster, "run")
    compute()


def test_the_pool_of_gnu_openmp_is_stopped_or_else_refused(start):
    """PyPI's PyTorch has GNU's library, whose pool hangs after a fork. conda-forge's has LLVM's, which does not."""
    libraries = [*Path("/usr/lib").glob("*/libgomp.so.1"), *Path("/usr/lib64").glob("libgomp.so.1")]
    if not libraries:
        pytest.skip("this system lacks libgomp")
    (rank,) = start(has_gnu_openmp, LIBRARY=str(libraries[0]))
    assert rank.status() == 0, rank.log


def starts_too_much(cluster, home):
    def is_refused(words):
        with pytest.raises(RuntimeError, match=words):
            est.restart_here(cluster, "run")

    done = threading.Event()
    thread = threading.Thread(target=done.wait, name="uploader")
    thread.start()
    head_threads._ENDING_SECONDS = 0.1
    is_refused("threads .'uploader'.*before it starts them")
    done.set()
    thread.join()
    dist.init_process_group("gloo", f"file://{home}/store", rank=0, world_size=1)
    is_refused("before init_process_group")
    dist.destroy_process_group()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "is_initialized", lambda: True)
        is_refused("started CUDA.*pass device=")
    os.environ["SLURM_STEP_NUM_TASKS"] = "2"
    with pytest.raises(es.InvalidArgument, match="srun"):
        est.restart_here(cluster, "run")


def test_a_head_that_a_fork_would_break_is_refused(start):
    (rank,) = start(starts_too_much)
    assert rank.status() == 0, rank.log


def uses_the_device(cluster, home):
    sys.path.append(str(Path(__file__).parents[1] / "device"))
    import simulated

    simulated.break_after_fork()
    if "TOUCH" in os.environ:
        torch.zeros(1, device=simulated.DEVICE)
    est.restart_here(cluster, "run")
    with open_run(cluster, directory=home, device=simulated.DEVICE) as run:
        loop(run, (ids.to(simulated.DEVICE) for ids in steps(3, {2: die})))


def test_only_the_child_may_touch_the_device(start, team):
    if not hasattr(torch.utils.backend_registration, "_setup_privateuseone_for_python_backend"):
        pytest.skip("this PyTorch cannot simulate a device")
    (rank,) = start(uses_the_device, TOUCH="1")
    assert rank.status() == 1 and "before the script uses the device" in rank.log and not team.jobs(), rank.log
    (rank,) = start(uses_the_device)
    assert rank.status() == 0 and re.search("continues at step [12]", rank.log), rank.log
    torch.testing.assert_close(stored(team), weights(plain(3)))


def has_exit_handlers(cluster, home):
    def fail():
        threading.Thread(target=time.sleep, args=[120 * restarts()]).start()
        raise MemoryError("the fault")

    cluster = es.local(1, 1, durability="memory")
    scratch = tempfile.TemporaryDirectory(dir=home)
    atexit.register(print, "the head's handler")
    print(cluster.dir, scratch.name, sep="\n")
    gc.freeze()
    est.restart_here(cluster, "run")
    atexit.register(print, "the child's handler")
    with open_run(cluster, directory=home) as run:
        loop(run, steps(4, {1: fail, 2: fail}))
    assert os.path.exists(scratch.name)


def test_the_heads_exit_handlers_run_once_and_a_hanging_exit_is_cut_short(team, tmp_path):
    command = [sys.executable, *arguments(has_exit_handlers, team, tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    servers, scratch, *handlers = done.stdout.splitlines()
    assert done.returncode == 0 and done.stderr.count("has failed: MemoryError: the fault") == 2, done.stderr
    assert handlers == ["the child's handler", "the child's handler", "the head's handler"]
    assert not os.path.exists(servers) and not os.path.exists(scratch)


def is_checked(cluster, home):
    est.restart_here(cluster, "run")
    with open_run(cluster) as run:
        for _ in run.epochs(2):
            loop(run)


def is_checked_alone(cluster, home):
    est.restart_here(cluster, "run")
    with open_run(cluster, harmless=["seen"]) as run:
        seen = []
        for ids in run.batches([IDS, IDS]):
            assert len(seen) == run.step or "FAILS" not in os.environ
            seen.append(ids)
            run.model(ids).sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()


@pytest.mark.parametrize(
    ("more", "status", "words"),
    [({}, 0, "Equal: 2 steps"), ({"FAILS": "1"}, 1, "the restart has failed with status 1")],
    ids=["sound", "failing"],
)
def test_check_resume_judges_one_rank(team, tmp_path, enter, more, status, words):
    (tmp_path / "relay.py").write_text(RELAY)
    command = [tmp_path / "relay.py", "--", *arguments(is_checked_alone, team, tmp_path)]
    check = enter(hosts.Host(tmp_path / "check", command, **more))
    assert check.status() == status and words in check.log, check.log
    assert not check.processes() and not team.jobs()


def test_check_resume_passes(team, tmp_path, enter):
    launch = hosts.torchrun(arguments(is_checked, team, tmp_path), hosts.free_port(), restarts=0)
    command = ["-m", "evershard.check_resume", "--", sys.executable, *launch]
    # torchrun's --run-path does not add the script's directory.
    path = os.pathsep.join(filter(None, [str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH")]))
    check = enter(hosts.Host(tmp_path / "check", command, PYTHONPATH=path))
    assert check.status(900) == 0 and not check.processes() and not team.jobs(), check.log


@pytest.mark.parametrize("seed", range(3))
def test_orders_never_overlap_two_attempts(seed):
    """The parents act in any order, and each sees the others' news late."""
    generator = random.Random(seed)
    for _ in range(200):
        order = Order()
        seen = [order] * 3
        own = [Report()] * 3
        heard = list(own)
        for _ in range(2000):
            rank = generator.randrange(3)
            event = generator.choice(["order", "report", "act", "act"])
            if event == "order":
                seen[rank] = order
            elif event == "report":
                heard[rank] = own[rank]
                order = orders.decide(order, heard, lambda: generator.random() < 0.9)
            else:
                own[rank] = act(generator, rank, own[rank], seen[rank])
            assert len({one.attempt for one in own if one.status is None}) <= 1
            assert all(one.attempt == order.attempt for one in own if one.status is None)
            if order.is_last:
                break
        assert order.is_last
        assert order.action == Action.ABORT or all(one.status == 0 for one in own)


def act(generator, rank, report, order):
    if report.status is None:
        status = -signal.SIGKILL if order.action == Action.STOP else generator.choice([None] * 9 + [0] * 5 + [1, 1, 3])
        return report._replace(status=status)
    if order.attempt > report.attempt and order.action != Action.RUN:
        return Report(order.attempt)
    if order.attempt > report.attempt and (order.port or not rank):
        return Report(order.attempt, None, port=1)
    return report


if __name__ == "__main__":
    hosts.drop_launchers_handlers()
    main(*sys.argv[1:])
