"""``torchrun --rdzv-backend evershard`` with scripts that use no `Run`: seats, spares, restarts and exit statuses."""

import configparser
import itertools
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import hosts
import pytest
import torch
import torch.distributed as dist
from launches import FORKED, Launch, note, pass_point, terminate
from teams import eventually
from teams import team as secured_team
from test_run import team  # noqa: F401

import evershard as es
from evershard import _seat

# ruff: noqa: F811

ROOT = Path(__file__).parents[3]
#: No lease ends during a test, so only a launcher's own request can free its seat.
LASTING = "lease=600"


def main(*_):
    hosts.drop_launchers_handlers()
    seat = _seat.current()
    note("start", round=seat.round, launch=seat.launch_id, master=os.environ["MASTER_ADDR"])
    if "BROKEN" in os.environ:
        raise ZeroDivisionError("this host is broken")
    dist.init_process_group("gloo")
    pass_point("joined")
    total = torch.tensor([1 + dist.get_rank()])
    dist.all_reduce(total)
    dist.destroy_process_group()
    pass_point("summed")
    note("end", total=int(total), round=seat.round)


@pytest.fixture
def launch(team, tmp_path, enter):
    numbers = itertools.count()

    def launch(*arguments, cluster=team, **options):
        return enter(Launch(cluster, tmp_path / str(next(numbers)), [*FORKED, __file__, *arguments], **options))

    return launch


def held(job, point="joined", rank=0, count=2):
    """Starts `count` hosts, and returns the one whose rank waits at that point."""
    job.stop_at(point, rank)
    for _ in range(count):
        job.add()
    return job.reached(point, rank)


def other_than(job, host):
    return job.hosts[1 - job.hosts.index(host)]


def test_the_checkout_has_the_entry_point_of_the_wheel():
    checkout = configparser.ConfigParser()
    checkout.read(ROOT / "python/evershard_checkout.dist-info/entry_points.txt")
    declared = f'[project.entry-points."torchrun.handlers"]\nevershard = "{checkout["torchrun.handlers"]["evershard"]}"'
    assert declared in (ROOT / "pyproject.toml").read_text()


def test_the_entry_point_imports_nothing():
    code = """if True:
        import sys
        from importlib.metadata import distributions
        points = [one for of in distributions() for one in of.entry_points if one.group == "torchrun.handlers"]
        before = {*sys.modules, "__future__"}
        assert callable(next(one for one in points if one.name == "evershard").load()())
        print(*set(sys.modules) - before)
    """
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split() == ["_evershard_torchrun"]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"max_nodes": 4}, "refuses --nnodes 2:4.* pass --nnodes 2, and further hosts wait as spares"),
        ({"run_id": "none"}, "needs --rdzv-id"),
        ({"endpoint": ""}, "needs the servers' URLs"),
        ({"leese": "4"}, "has no --rdzv-conf leese: use lease"),
        ({"lease": "0.2"}, "must be from 1 to 3600"),
        ({"lease": "inf"}, "must be from 1 to 3600"),
        ({"lease": "4s"}, "lease=4s must be a number"),
        ({"join_timeout": "nan"}, "join_timeout=nan must be a number"),
    ],
)
def test_wrong_flags_are_refused(given, message, monkeypatch):
    from torch.distributed.elastic import rendezvous

    monkeypatch.delenv("EVERSHARD_ENDPOINTS", raising=False)
    flags = {"endpoint": "http://127.0.0.1:1", "run_id": "job", "min_nodes": 2, "max_nodes": 2, **given}
    with pytest.raises(es.InvalidArgument, match=message):
        rendezvous.rendezvous_handler_registry.create_handler(rendezvous.RendezvousParameters("evershard", **flags))


def test_hosts_number_their_ranks_and_an_idle_spare_exits_with_0(launch, team):
    job = launch(ranks=2, conf=LASTING)
    held(job)
    spare = job.add_spare()
    assert team.jobs() == []
    job.release("joined", 0)
    job.assert_exit(0)
    ends = sorted(job.notes("end"), key=lambda one: one["rank"])
    assert [(one["rank"], one["total"], one["round"]) for one in ends] == [(rank, 10, 1) for rank in range(4)]
    assert ends[0]["host"] == ends[1]["host"] != ends[2]["host"] == ends[3]["host"]
    assert "exits, because the launch has finished" in spare.log and "Traceback" not in job.logs


def test_sigterm_frees_a_seat_at_once_and_the_job_waits_for_a_new_host(launch):
    job = launch(conf=LASTING)
    first = held(job)
    survivor, spare = other_than(job, first), job.add_spare()
    terminate(spare)
    job.assert_exit(1, spare)
    terminate(first)
    job.wait(lambda: "waits for 1 more host, and has no spare" in survivor.log.partition("has seat")[2])
    job.assert_exit(0, survivor, job.add())
    assert sorted((one["rank"], one["host"]) for one in job.notes("end")) == [(0, "host-3"), (1, survivor.home.name)]


@pytest.mark.parametrize("rank", [0, 1])
def test_a_finished_host_runs_its_ranks_again_if_another_is_lost(launch, rank):
    job = launch(conf=LASTING, restarts=0)
    lost = held(job, "summed", rank)
    finished, spare = other_than(job, lost), job.add_spare()
    job.wait(lambda: job.notes("end") and finished.processes() == [finished.launcher.pid])
    terminate(lost)
    job.assert_exit(0, finished, spare)
    assert sorted((one["round"], one["total"]) for one in job.notes("end")) == [(1, 3), (2, 3), (2, 3)]


def test_a_killed_host_does_not_end_one_that_has_no_restart_left(launch):
    job = launch(restarts=0)
    lost = held(job)
    survivor, spare = other_than(job, lost), job.add_spare()
    lost.send(signal.SIGKILL)
    job.assert_exit(0, survivor, spare)


def test_a_frozen_rank_is_killed_when_its_round_ends(launch):
    job = launch(conf=LASTING, TORCH_ELASTIC_SHUTDOWN_TIMEOUT="600")
    host = held(job)
    pids = {one["rank"]: one["pid"] for one in job.notes("start")}
    os.kill(pids[0], signal.SIGSTOP)
    os.kill(pids[1], signal.SIGKILL)
    job.assert_exit(0)
    assert "stops its ranks, because another host's ranks have failed" in host.log
    assert "SIGTERM, forcefully" not in host.log


def test_a_host_that_has_used_up_its_restarts_leaves_its_seat_to_a_spare(launch):
    job = launch(restarts=1)
    job.stop_at("joined", 0)
    sound = job.add()
    job.wait(lambda: "waits for 1 more host" in sound.log)
    broken = job.add(BROKEN="1")
    job.wait(lambda: "has seat" in broken.log)
    spare = job.add_spare()
    assert job.reached("joined", 0) is sound
    job.release("joined", 0)
    job.assert_exit(0, sound, spare)
    job.assert_exit(1, broken)
    assert "this host is broken" in broken.log


def test_a_script_that_always_fails_ends_all_hosts_with_its_error(launch):
    job = launch(restarts=1, conf="lease=1", BROKEN="1")
    for _ in range(3):
        job.add()
    job.assert_exit(1)
    assert all("this host is broken" in host.log for host in job.hosts), job.logs
    again = launch()
    again.add(), again.add()
    again.assert_exit(0)
    assert len({one["launch"] for one in job.notes("start") + again.notes("start")}) == 1


def test_a_host_learns_why_another_has_ended_the_launch(launch):
    job = launch(restarts=0, conf="lease=1")
    sound, _ = job.add(), job.add(BROKEN="1")
    job.assert_exit(1)
    # If the broken rank serves the store, the sound one can fail with it before its host hears of the end.
    learnt = re.search(r"launch 'launch' has failed: rank \d on host .* exited with status 1", sound.log)
    assert learnt or "its ranks have used up --max-restarts" in sound.log, sound.log


@pytest.mark.parametrize(("arguments", "options"), [(["other"], {}), ([], {"seats": 3}), ([], {"ranks": 2})])
def test_another_job_with_the_same_id_is_refused(launch, arguments, options):
    job = launch(conf=LASTING)
    held(job)
    intruder = launch(*arguments, conf="lease=1", **options)
    intruder.assert_exit(1, intruder.add())
    assert "Conflict" in intruder.logs and not intruder.notes("start")
    job.release("joined", 0)
    job.assert_exit(0)
    assert {one["round"] for one in job.notes("start")} == {1}


def test_another_job_may_follow_killed_hosts_at_once(launch):
    job = launch(seats=1)
    held(job, count=1).send(signal.SIGKILL)
    changed = launch("other", seats=1)
    changed.assert_exit(0, changed.add())


def test_a_late_host_of_a_finished_submission_starts_nothing(launch):
    def run(key):
        job = launch(seats=1, conf=f"launch={key}")
        job.assert_exit(0, job.add())
        return [one["launch"] for one in job.notes("start")]

    first, late, second, later = run("a"), run("a"), run("b"), run("a")
    assert late == [] and first != second and later == first


def test_the_wait_for_hosts_can_be_limited(launch):
    job = launch(conf="join_timeout=0.5")
    job.assert_exit(1, job.add())
    assert "has lacked 1 of its 2 hosts for 0.5 s" in job.logs


def test_the_wait_for_the_servers_is_limited(launch):
    job = launch(conf="timeout=0.1")
    job.assert_exit(1, job.add(f"--rdzv-endpoint=http://127.0.0.1:{hosts.free_port()}"))
    assert "cannot reach its servers" in job.logs and "check --rdzv-endpoint" in job.logs


def test_nobody_loses_a_seat_while_the_servers_are_down(binary, launch):
    with es.local(3, 1) as cluster:
        job = launch(cluster=cluster, conf="lease=3")
        held(job)
        job.add_spare()
        for node in (1, 2):
            cluster.kill_node(node)
        job.wait(lambda: all("cannot reach its servers" in host.log for host in job.hosts))
        for node in (1, 2):
            cluster.start_node(node)
        eventually(lambda: cluster.create_table("back", 1))
        job.release("joined", 0)
        job.assert_exit(0)
        assert [one["round"] for one in job.notes("start")] == [1, 1]


def test_32_hosts_replace_two_at_once(team, tmp_path, enter):
    script = 'echo "$RANK $WORLD_SIZE $MASTER_PORT" > place; until [ -e "$FOLDER/end" ]; do sleep 0.5; done'
    job = enter(Launch(team, tmp_path, ["--no-python", "sh", "-c", script], seats=32, conf="lease=10"))
    for _ in range(34):
        job.add()

    def places(some):
        """By rank, once they all belong to one round."""
        paths = {host: host.home / "place" for host in some}
        found = {tuple(map(int, path.read_text().split())): host for host, path in paths.items() if path.exists()}
        is_complete = len(found) == 32 and len({place[1:] for place in found}) == 1
        return is_complete and {place[0]: host for place, host in found.items()}

    before = job.wait(lambda: places(job.hosts))
    lost = [before[0], before[17]]
    lost[0].freeze()
    lost[1].send(signal.SIGKILL)
    others = [host for host in job.hosts if host not in lost]
    after = job.wait(lambda: places(others))
    assert sorted(after) == list(range(32)) and {rank for rank in after if after[rank] is not before[rank]} == {0, 17}
    (tmp_path / "end").touch()
    job.assert_exit(0, *others)


def test_credentials_and_the_namespace_come_from_the_environment(binary, launch):
    with es.local(1, 1, tls=True) as cluster, secured_team(cluster, "red") as red:
        certs = cluster.dir / "certs"
        secrets = {"EVERSHARD_TLS_CA": str(certs / "ca.crt"), "EVERSHARD_TOKEN_FILE": str(certs / "train.token")}
        job = launch(cluster=cluster, seats=1, **secrets)
        held(job, count=1)
        reader = job.add(EVERSHARD_TOKEN_FILE=str(certs / "read.token"))
        job.assert_exit(1, reader)
        assert "AccessDenied" in reader.log
        neighbour = launch("other", cluster=red, seats=1, **secrets)
        own = neighbour.add("--local-addr=localhost", EVERSHARD_TOKEN_FILE=str(certs / "red.token"))
        neighbour.assert_exit(0, own)
        job.release("joined", 0)
        job.assert_exit(0, job.hosts[0])
    assert [one["master"] for one in job.notes("start") + neighbour.notes("start")] == ["127.0.0.1", "localhost"]


if __name__ == "__main__":
    main(*sys.argv[1:])
