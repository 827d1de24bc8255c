"""``torchrun --rdzv-backend evershard`` on hosts that cannot train: ranks that do not die, and wrong addresses."""

import contextlib
import os
import signal
import socket
from pathlib import Path

import pytest
from launches import Launch
from teams import eventually
from test_run import team  # noqa: F401

from evershard import _seat
from evershard._launch.launcher import master
from evershard._run.ranks import links

# ruff: noqa: F811

FREEZER = Path("/sys/fs/cgroup/freezer")
#: The ranks end at once on a spare. Each has a child in another session, as `restart_here` has.
RANK = """[ -z "$IS_SPARE" ] || exit 0
setsid sleep 600 & echo $! > child-$RANK
trap 'touch uploaded-$RANK; exit 1' TERM
echo $BASHPID > new-$RANK && mv new-$RANK rank-$RANK
wait"""


@contextlib.contextmanager
def wedged(pid):
    """Like a GPU's driver, the freezer of cgroup v1 keeps a process from acting on SIGKILL."""
    group = FREEZER / f"evershard-test-{pid}"
    group.mkdir()
    try:
        (group / "cgroup.procs").write_text(str(pid))
        (group / "freezer.state").write_text("FROZEN")
        eventually(lambda: (group / "freezer.state").read_text().strip() == "FROZEN")
        os.kill(pid, signal.SIGKILL)
        yield
    finally:
        (group / "freezer.state").write_text("THAWED")
        eventually(lambda: not (group / "cgroup.procs").read_text())
        group.rmdir()


@pytest.mark.skipif(not os.access(FREEZER, os.W_OK), reason="it needs root and cgroup v1")
@pytest.mark.parametrize("survivor", ["rank", "child"])
def test_a_host_whose_process_survives_sigkill_leaves_its_seat_to_a_spare(team, tmp_path, enter, survivor):
    """torchrun sees nothing wrong with that rank. The child's rank does die, and would be started again."""
    job = enter(Launch(team, tmp_path, ["--no-python", "bash", "-c", RANK], seats=1, ranks=2, conf="lease=600"))
    broken = job.add()
    job.wait(lambda: len(list(broken.home.glob("rank-*"))) == 2)
    spare = job.add_spare(IS_SPARE="1")
    pids = {name: int((broken.home / f"{name}-0").read_text()) for name in ("rank", "child")}
    if survivor == "child":
        # The launcher looks for its ranks' children once a second.
        spare.launcher.join(3)
    with wedged(pids[survivor]):
        os.kill(pids["rank"], signal.SIGKILL)
        job.assert_exit(0, spare)
        job.wait(lambda: broken.launcher.pid not in broken.processes())
    assert broken.status() == 1 and f"gives up its seat, because process {pids[survivor]}" in broken.log
    assert (broken.home / "uploaded-1").exists() and "round 2" not in broken.log


def test_a_host_that_cannot_reach_seat_0_ends_the_launch_with_the_remedy(team, tmp_path, enter):
    job = enter(Launch(team, tmp_path, ["--no-python", "sleep", "600"], conf="timeout=1"))
    # A link-local address without its interface: the kernel refuses it, and sends nothing.
    first = job.add("--local-addr=fe80::1")
    job.wait(lambda: "waits for 1 more host" in first.log)
    job.add()
    job.assert_exit(1)
    assert all("cannot reach the host of seat 0 at fe80::1" in host.log for host in job.hosts), job.logs
    assert "--local-addr" in first.log


def test_a_host_beside_the_servers_is_reached_at_their_address(monkeypatch):
    """Here 127.0.0.2 stands for the address under which the other hosts know that machine."""
    monkeypatch.setattr(master, "_is_loopback", lambda host: host == "127.0.0.1")
    own = master.Master(None, ["http://127.0.0.2:7400"])
    with socket.create_server(("127.0.0.2", 0)) as store:
        port = store.getsockname()[1]
        assert own.reach(f"127.0.0.1:{port}") == f"127.0.0.2:{port}"
    assert own.reach(f"127.0.0.1:{port}") is None


@pytest.mark.parametrize("seats", [1, 2])
def test_rank_0_listens_beyond_loopback_only_for_other_seats(monkeypatch, seats):
    monkeypatch.setattr(_seat, "current", object)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv("GROUP_WORLD_SIZE", str(seats))
    with links._listen(2) as listener, socket.socket() as other:
        assert (other.connect_ex(("127.0.0.2", listener.getsockname()[1])) == 0) == (seats > 1)
