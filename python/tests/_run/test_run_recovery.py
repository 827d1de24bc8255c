"""Recovery points: a stepwise run without any option goes back to one by itself, and when it must not."""

import contextlib
import os
import random
import signal
import sys
import threading
import warnings
from pathlib import Path

import forks
import pytest
import torch
import torch.distributed as dist
from conftest import CALM
from teams import eventually
from test_run import APART, IDS, RULE, Crash, weights
from test_run_script_changes import new_model, open_run
from test_torch_resume import crash

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._local_state import call

STEPS = 6
NO_MIRROR = "--mirror-bytes=0"


@pytest.fixture(autouse=True)
def no_handover(monkeypatch):
    for name in ("HANDOVER_SECONDS", "LIVE_HANDOVER_SECONDS"):
        monkeypatch.setattr(call, name, 0)


@pytest.fixture(scope="module")
def servers(binary, tmp_path_factory):
    """They refuse all mirrors, so the loss of a host stands for that of every machine."""
    home = tmp_path_factory.mktemp("recovery")
    with es.local(1, 2, str(home), durability="memory", server_args=[*CALM, NO_MIRROR]) as cluster:
        yield cluster


@pytest.fixture
def team(servers, name):
    with es.connect(servers.endpoints, namespace=name) as cluster, warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        yield cluster


def train(cluster, host, dies_at=None, at_top=lambda step: None, **options):
    """Returns the steps that it has trained, and the weights."""
    steps = []
    options = {"local": torch.optim.Adam, "directory": host, "harmless": ["steps"], "resident": False, **options}
    with contextlib.suppress(Crash), open_run(cluster, **options) as run:
        for step in run.batches(range(STEPS)):
            if run.step == 3 and dies_at and "checkpoints" in options:
                eventually(lambda: cluster.checkpoints(options["checkpoints"].url))
            at_top(run.step)
            if run.step == dies_at:
                cluster.tables()  # This waits for an overlapped commit.
                crash(run.optimizer.worker)
                raise Crash
            (run.model(IDS[step:]) - torch.rand(())).pow(2).mean().backward()
            run.optimizer.step(), run.optimizer.zero_grad()
            steps.append(step)
        return steps, weights(run.materialize()).tolist()


def points(cluster):
    return {one["name"]: one["step"] for one in ctl.run(cluster, "run", "list")["recovery_points"]}


@pytest.mark.parametrize("options", [{}, {"overlap": True}, {**APART, "staleness": 0, "distributed": False}])
def test_a_run_goes_back_by_itself(team, tmp_path, capsys, options):
    expected = train(team, tmp_path / "calm", name="calm", **options)[1]
    train(team, tmp_path / "a", 4, **options)
    train(team, tmp_path / "b", 5, **options)
    assert "so it repeats 3 steps" in capsys.readouterr().err
    assert train(team, tmp_path / "c", **options) == ([1, 2, 3, 4, 5], expected)


def test_a_host_with_the_state_and_an_explicit_error_keep_the_steps(team, tmp_path):
    train(team, tmp_path / "a", 4)
    with pytest.raises(es.LocalStateLost, match="neither its hosts nor the cluster"):
        train(team, tmp_path / "b", if_lost="error")
    assert train(team, tmp_path / "a")[0] == [4, 5]


@pytest.mark.parametrize("write", ["assign", "remove", "clear"])
def test_a_run_does_not_go_back_over_another_clients_write(team, tmp_path, write):
    def write_after_the_point(step):
        if step == 3:
            with es.connect(team.endpoints, namespace=team.namespace) as other:
                table = other.table("run.0")
                arguments = {"assign": ([0], [[7.0] * table.dim]), "remove": ([0],), "clear": ()}[write]
                getattr(table, write)(*arguments)

    train(team, tmp_path / "a", 3, write_after_the_point)
    before = team.table("run.0").pull([0, 1], return_exists=True)
    with pytest.raises(es.LocalStateLost, match=r"another client has written to table .run\.0"):
        train(team, tmp_path / "b")
    after = team.table("run.0").pull([0, 1], return_exists=True)
    assert [one.tolist() for one in after] == [one.tolist() for one in before]
    assert train(team, tmp_path / "b", if_lost="restore")[0] == [1, 2, 3, 4, 5]


def test_a_run_goes_back_over_its_own_writes_and_keeps_earlier_ones_of_others(team, tmp_path):
    def start(host, dies_at=None, name="run"):
        def write(step):
            with es.connect(team.endpoints, namespace=team.namespace) as other:
                table = (other if step == 0 else team).table(f"{name}.0")
                table.assign([step], [[step + 7.0] * table.dim])

        return train(team, tmp_path / host, dies_at, write, name=name)

    expected = start("calm", name="calm")[1]
    start("a", 4)
    assert start("b") == ([1, 2, 3, 4, 5], expected)


def test_tables_of_the_script_go_back_once_the_run_trains_them(team, tmp_path):
    def start(host, *arguments, name="run"):
        model = est.convert(new_model(), team, RULE, name=f"of-{name}", if_exists="resume")
        return train(team, tmp_path / host, *arguments, name=name, model=model, rule=None)

    expected = start("calm", name="calm")[1]
    start("a", 4)
    assert start("b") == ([1, 2, 3, 4, 5], expected)


def test_a_new_stage_has_its_own_point_and_skips_no_step(team, tmp_path):
    train(team, tmp_path / "calm", name="calm")
    expected = train(team, tmp_path / "calm", name="calm", stage="next")[1]
    train(team, tmp_path / "a", 4)
    with pytest.raises(es.LocalStateLost, match="would skip the steps"):
        train(team, tmp_path / "b", stage="next")
    train(team, tmp_path / "b"), train(team, tmp_path / "b", STEPS + 3, stage="next")
    assert train(team, tmp_path / "c", stage="next") == ([1, 2, 3, 4, 5], expected)


def test_a_stage_does_not_train_the_restored_tables_of_an_earlier_model(team, tmp_path):
    def start(host, dies_at=None, **options):
        return train(team, tmp_path / host, dies_at, if_lost="restore", checkpoints=schedule, **options)

    def of_stage():
        return [one["name"] for one in team.checkpoints(schedule.url) if one["steps"]["run"] > 4]

    def delete_checkpoint_of_stage(step):
        if step == STEPS - 1:
            eventually(of_stage)
            team.delete_checkpoint(schedule.url, *of_stage())

    schedule, later = es.CheckpointEvery((tmp_path / "saved").as_uri(), steps=2), {"rule": es.Adagrad(lr=0.1)}
    start("a", 4)
    schedule = es.CheckpointEvery(schedule.url, steps=1000)
    start("a", STEPS, stage="next", at_top=delete_checkpoint_of_stage, **later)
    with pytest.raises(es.LocalStateLost, match="from before stage 'next' changed its tables"):
        start("b", stage="next", **later)
    assert start("b", stage="next", **later)[0] == list(range(STEPS))
    assert ctl.run(team, "table", "show", "run.0")["optimizer"]["kind"] == "adagrad"


@pytest.mark.parametrize("tables", [(), ["run.0"]])
def test_an_operators_restore_is_undone_only_on_request(team, tmp_path, tables):
    url = (tmp_path / "saved").as_uri()
    options = {"checkpoints": es.CheckpointEvery(url, steps=3), "lease": 1}
    train(team, tmp_path / "a", 4, **options)
    # As after a point-in-time restore, the job lacks its local state.
    assert team.checkpoint(url, "dead")["incomplete"] == ["run"]
    tables or team.remove_job("run")
    team.restore(url, "dead", tables=tables)
    with pytest.raises(es.LocalStateLost, match=r"if_lost='continue'.*an operator has restored"):
        train(team, tmp_path / "b", **options)
    assert train(team, tmp_path / "b", if_lost="restore", **options)[0] == [3, 4, 5]


def test_a_rewind_needs_no_schedule_and_the_points_go_with_the_run(team, servers, tmp_path):
    def folders():
        return {*(servers.dir / "recovery-points").glob("run-*")}

    before = folders()
    expected = train(team, tmp_path)[1]
    (own,) = folders() - before
    assert points(team) == {"run": 1} and team.rewind("run", before_step=3)["to"]["step"] == 1
    assert train(team, tmp_path) == ([1, 2, 3, 4, 5], expected)
    ctl.run(team, "run", "remove", "run", "--yes")
    eventually(lambda: not own.exists())


def test_a_discarded_run_keeps_its_points(team, tmp_path):
    expected = train(team, tmp_path / "calm", name="calm")[1]
    train(team, tmp_path / "a", 4, lease=1), train(team, tmp_path / "a", fresh=True)
    team.bring_back("run")
    assert train(team, tmp_path / "a") == ([1, 2, 3, 4, 5], expected)


def test_a_discarded_run_keeps_its_points_from_a_restored_copy(team, tmp_path):
    url = (tmp_path / "saved").as_uri()
    expected = [train(team, tmp_path / "calm", name="calm", stage=day)[1] for day in ("one", "two")][1]
    train(team, tmp_path / "a", stage="one")
    team.checkpoint(url, "one")
    train(team, tmp_path / "a", STEPS + 4, stage="two", lease=1)
    train(team, tmp_path / "b", stage="one", fresh=True)
    team.restore(url, "one")
    with open_run(team, local=torch.optim.Adam, directory=tmp_path / "b", stage="two", resident=False) as copy:
        for _ in copy.batches(range(2)):
            copy.model(IDS).sum().backward(), copy.optimizer.step(), copy.optimizer.zero_grad()
    team.bring_back("run")
    assert train(team, tmp_path / "c", stage="two") == ([1, 2, 3, 4, 5], expected)


def test_the_points_return_when_a_schedule_ends(team, servers, tmp_path):
    every = es.CheckpointEvery((tmp_path / "saved").as_uri(), steps=2)
    folders = f"recovery-points/run-*/evershard-namespaces/{team.namespace}"
    with open_run(team, directory=tmp_path, resident=False, checkpoints=every) as run:
        for _ in run.batches(range(4)):
            if run.step == 3:
                eventually(lambda: team.checkpoints(every.url) and not [*servers.dir.glob(folders)])
                ctl.run(team, "job", "schedule", "run", "--off")
                eventually(lambda: points(team) == {"run": 3})
            run.model(IDS).sum().backward(), run.optimizer.step(), run.optimizer.zero_grad()


@pytest.mark.parametrize("resident", [False, True])
def test_a_schedule_saves_a_new_stage_at_once_if_the_run_can_lose_it(team, tmp_path, resident):
    def stage(label):
        with open_run(team, directory=tmp_path, resident=resident, checkpoints=every, stage=label) as run:
            for _ in run.batches(range(STEPS)):
                if run.step == STEPS + 1 and not resident:
                    eventually(lambda: len(team.checkpoints(every.url)) == 2)
                run.model(IDS).sum().backward(), run.optimizer.step(), run.optimizer.zero_grad()

    every = es.CheckpointEvery((tmp_path / "saved").as_uri(), steps=STEPS)
    stage("one")
    eventually(lambda: team.checkpoints(every.url))
    stage("two")
    eventually(lambda: len(team.checkpoints(every.url)) == (2 if resident else 3))


def test_an_independent_worker_gets_a_point_without_waiting_for_it(team, tmp_path):
    with open_run(team, directory=tmp_path, **APART) as run:
        for _ in run.batches(range(100_000)):
            run.model(IDS).sum().backward(), run.optimizer.step(), run.optimizer.zero_grad()
            if run.step % 10 == 0 and points(team):
                break
    assert run.step < 100_000


def test_a_run_without_recovery_points_is_refused_at_its_start(binary, tmp_path):
    flags = [NO_MIRROR, "--checkpoint-target=none"]
    with es.local(1, 1, str(tmp_path / "cluster"), durability="memory", server_args=flags) as cluster:
        with pytest.raises(es.InvalidArgument, match=r"has resident=False.*checkpoint_target.*mirror=True"):
            train(cluster, tmp_path / "a")
        assert cluster.jobs()[0]["workers"][0]["clock"] == 0
        every = es.CheckpointEvery((tmp_path / "saved").as_uri(), steps=100)
        assert train(cluster, tmp_path / "a", name="scheduled", checkpoints=every)
        train(cluster, tmp_path / "a", 3, mirror=False)
        with pytest.raises(es.LocalStateLost, match=r"cannot go back by itself.*no recovery point"):
            train(cluster, tmp_path / "b", mirror=False)
    with es.local(1, 1, durability="memory", server_args=[NO_MIRROR]) as temporary:
        assert train(es.connect(temporary.endpoints), tmp_path / "a")


def test_a_loss_before_the_first_point_begins_again_only_with_the_runs_own_tables(binary, tmp_path, capsys):
    def start(host, *arguments, **options):
        return train(cluster, tmp_path / host, *arguments, mirror=False, **options)

    def is_stranded(name):
        with pytest.raises(es.LocalStateLost, match="cannot go back by itself"):
            start("b", name=name)
        return cluster.job(name, 1).describe()["workers"][0]["clock"] == 3

    (tmp_path / "file").touch()
    flags = [NO_MIRROR, f"--checkpoint-target={(tmp_path / 'file').as_uri()}"]
    with es.local(1, 1, str(tmp_path / "cluster"), durability="memory", server_args=flags) as cluster:
        with pytest.raises(es.Unavailable, match="first recovery point has failed"):
            train(cluster, tmp_path / "a", name="unprotected")
        expected = start("calm", name="calm")
        assert "lacks a current recovery point" in capsys.readouterr().err
        start("a", 3)
        with pytest.raises(es.LocalStateLost, match="was set aside: start it again"):
            start("b")
        assert start("b") == expected
        with es.connect(cluster.endpoints) as other:
            est.convert(new_model(), other, RULE, name="imported")
        start("a", 3, name="imported")
        start("a", 2, name="restarted"), start("a", 3, name="restarted")
        start("a", 3, name="calm", fresh=True)
        assert is_stranded("imported") and is_stranded("restarted") and is_stranded("calm")


def main(endpoints, host, name, overlap, victims, dies_at, delay):
    """With `victims`, rank 0 kills those processes and all ranks, `delay` seconds after step `dies_at` has begun."""

    def cut_power():
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in processes:
                os.kill(pid, number)
        os.kill(os.getpid(), signal.SIGKILL)

    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    warnings.simplefilter("error", UserWarning)
    call.HANDOVER_SECONDS = call.LIVE_HANDOVER_SECONDS = 0
    dist.init_process_group("gloo", f"file://{host}.store", rank=rank, world_size=ranks)
    dist.all_gather_object(others := [None] * ranks, os.getpid())
    processes = [*map(int, victims.split()), *others[1:]]
    timer = threading.Timer(float(delay), cut_power)
    options = {"local": torch.optim.Adam, "overlap": overlap == "True", "directory": Path(host)}
    with open_run(es.connect(endpoints), name, **options) as run:
        torch.manual_seed(rank)
        for step in run.batches(range(2 * STEPS)):
            if victims and not rank and step >= int(dies_at) and timer.ident is None:
                timer.start()
            if step == 2 * STEPS - 1 and timer.ident is not None:
                timer.join()
            (run.model(IDS[step + rank :]) - torch.rand(())).pow(2).mean().backward()
            run.optimizer.step(), run.optimizer.zero_grad()
    print(weights(run.materialize()).tolist())


def survives_power_failures(home, seed):
    def start(name, boot, is_cut):
        with es.local(nodes, 2, str(home / "cluster"), server_args=CALM * (nodes > 1)) as cluster:
            victims = [cluster.process.pid, *map(cluster.pid, range(1, nodes + 1))] * is_cut
            cut = [" ".join(map(str, victims)), rng.randrange(2 * STEPS), rng.uniform(0, 0.03)]
            arguments = [__file__, ",".join(cluster.endpoints), home / f"{name}-{boot}", name, overlap, *cut]
            common = {"GLOO_SOCKET_IFNAME": "lo", "WORLD_SIZE": str(ranks)}
            done = forks.run_together(arguments, [{**common, "RANK": str(at)} for at in range(ranks)], 120)
        first = done[0]
        if "start it again to train from the beginning" in first.stderr:
            return start(name, f"{boot}-again", is_cut)
        assert first.returncode == (-signal.SIGKILL if is_cut else 0), [one.stderr for one in done]
        return first.stdout

    rng = random.Random(seed)
    ranks, overlap, nodes = 1 + seed % 2, seed % 4 > 1, 3 if seed % 5 == 4 else 1
    expected = start("calm", 0, False)
    for boot in range(1 + seed % 3):
        start("run", boot, True)
    assert start("run", "last", False) == expected


def test_a_run_survives_a_power_failure_of_everything(binary, tmp_path):
    survives_power_failures(tmp_path, 3)


@pytest.mark.parametrize("seed", [0, 1, 2, 4, 5, 7, 9, 11])
def test_runs_survive_power_failures_at_random_times(binary, tmp_path, seed):
    survives_power_failures(tmp_path, seed)


if __name__ == "__main__":
    main(*sys.argv[1:])
