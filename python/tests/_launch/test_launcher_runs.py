"""A `Run` under ``torchrun --rdzv-backend evershard`` keeps its bits, whenever and however a host is lost."""

import hashlib
import itertools
import os
import random
import signal
import sys
from pathlib import Path

import forks
import hosts
import pytest
import torch
from launches import FORKED, Launch, note, pass_point, terminate
from test_run import team  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._torch.tables import upload

# ruff: noqa: F811

STEPS = 12
POINTS = ["head", "opening", "opened", "step-3", "step-8", "trained", "export"]
FAULTS = {"freeze": hosts.Host.freeze, "kill": lambda host: host.send(signal.SIGKILL), "terminate": terminate}


def new_model(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.EmbeddingBag(50, 4), nn.Dropout(0.2), nn.Linear(4, 1))


def local(parameters):
    pass_point("opening")
    if "REFUSES" in os.environ:
        raise ValueError("this start is refused")
    return torch.optim.Adam(parameters)


def main(*flags):
    hosts.drop_launchers_handlers()
    options = {"fresh": "fresh" in flags, "directory": Path.cwd(), "launch_id": os.environ.get("LAUNCH_ID")}
    if "warm" in flags:
        options["start_from"] = new_model(1).state_dict()
    model = new_model()
    data = torch.randint(50, (4, STEPS, 8, 3))
    cluster = es.connect(os.environ["ENDPOINTS"], namespace="elsewhere" if "elsewhere" in flags else None)
    if "line" in flags:
        est.restart_here(cluster, "run")
    if "warm" in flags:
        pause_between_pieces()
    note("start")
    pass_point("head")
    if "DISCARDS" in os.environ:
        cluster.remove_job("run")
    with est.Run(cluster, "run", model, es.Adagrad(lr=0.1), local=local, **options) as run:
        pass_point("opened")
        for ids in run.batches(data[run.rank]):
            note("step", step=run.step)
            pass_point(f"step-{run.step}")
            run.model(ids).square().mean().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
        if "load" in flags:
            run.module.load_state_dict(new_model(2).state_dict())
        pass_point("trained")
    pass_point("export")
    weights = b"".join(one.numpy().tobytes() for one in run.materialize().state_dict().values())
    note("end", bits=hashlib.sha256(weights).hexdigest())


def pause_between_pieces():
    assign = es.Table.assign

    def assign_piece(table, ids, rows, **options):
        assign(table, ids, rows, **options)
        if sys._getframe(1).f_code.co_name == "write_rows":
            pass_point("piece")

    upload.CHUNK_VALUES = 40
    es.Table.assign = assign_piece


@pytest.fixture
def launch(team, tmp_path, enter):
    numbers = itertools.count()

    def launch(*flags, cluster=team, **options):
        # torchrun would take the end of restart_here's child for that of a forked rank.
        script = [__file__, *flags] if "line" in flags else [*FORKED, __file__, *flags]
        return enter(Launch(cluster, tmp_path / str(next(numbers)), script, **options))

    return launch


def bits_of(job):
    (bits,) = {one["bits"] for one in job.notes("end")}
    return bits


def complete(job, count=1):
    job.assert_exit(0, *[job.add() for _ in range(count)])
    return job


@pytest.fixture
def undisturbed(launch, team):
    """Runs all ranks on one host, in another namespace."""

    def undisturbed(*flags, ranks=2):
        with es.connect(team.endpoints, namespace=f"{team.namespace}-calm") as cluster:
            return bits_of(complete(launch(*flags, cluster=cluster, seats=1, ranks=ranks)))

    return undisturbed


def first_steps(job):
    return sum((one["rank"], one["step"]) == (0, 0) for one in job.notes("step"))


def test_a_spare_continues_a_fresh_run_and_the_frozen_host_returns_as_a_spare(launch, undisturbed):
    """The load needs all ranks, although the killed rank has left their hosts with different restart counts."""
    job = launch("fresh", "load")
    job.stop_at("step-1", 1)
    job.stop_at("step-3", 0)
    job.stop_at("step-8", 0)
    job.add(), job.add()
    job.reached("step-1", 1)
    os.kill(next(one["pid"] for one in reversed(job.notes("start")) if one["rank"] == 1), signal.SIGKILL)
    first = job.reached("step-3", 0)
    spare = job.add_spare()
    first.freeze()
    assert job.reached("step-8", 0) is spare
    job.release("step-3", 0)
    first.send(signal.SIGCONT)
    job.wait(lambda: "waits as a spare" in first.log)
    job.release("step-8", 0)
    job.assert_exit(0)
    assert bits_of(job) == undisturbed("load") and first_steps(job) == 1


def test_spares_that_replace_all_hosts_do_not_discard_a_fresh_run(launch, team, undisturbed):
    job = launch("fresh", seats=1)
    job.stop_at("step-3", 0)
    first = job.add()
    job.reached("step-3", 0)
    first.send(signal.SIGKILL)
    complete(job)
    assert bits_of(job) == undisturbed(ranks=1) and first_steps(job) == 1
    assert team.job("run", 1).describe()["lease"] == 2


def test_fresh_discards_a_run_only_for_a_launch_that_is_known_to_be_new(launch):
    assert first_steps(complete(launch("fresh", seats=1))) == 1
    late = launch("fresh", seats=1, restarts=0, conf="lease=1")
    late.assert_exit(1, late.add())
    assert "fresh=True has left run 'run' unchanged" in late.logs and "--rdzv-conf launch=ID" in late.logs
    assert first_steps(complete(launch(seats=1))) == 0
    assert first_steps(complete(launch("fresh", seats=1, name="another"))) == 1
    assert [first_steps(complete(launch("fresh", seats=1, conf=f"launch={key}"))) for key in "aba"] == [1, 1, 0]


def assert_refused(job):
    job.assert_exit(1, job.add())
    assert "fresh=True has left run 'run' unchanged" in job.logs and "remove fresh=True" in job.logs


@pytest.mark.parametrize("conf", ["lease=1", "lease=1,launch=7"])
def test_fresh_refuses_another_command_after_an_unfinished_launch(launch, conf):
    first = launch("fresh", seats=1, conf=conf)
    first.stop_at("step-3", 0)
    first.add()
    terminate(first.reached("step-3", 0))
    first.assert_exit(1)
    for _ in range(2):
        assert_refused(launch("fresh", "edited", seats=1, restarts=0, conf=conf))
    assert complete(launch("edited", seats=1, conf=conf)).notes("step")[0]["step"] == 3


def test_fresh_discards_once_for_each_command_of_a_submission_but_never_at_a_requeue(launch):
    def start(*flags, requeues=0):
        variables = {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": str(requeues)}
        return launch("fresh", *flags, seats=1, restarts=0, conf="lease=1,launch=7", **variables)

    assert [first_steps(complete(start(fold))) for fold in "ab"] == [1, 1]
    requeued = complete(start("b", requeues=1))
    assert requeued.notes("end") and not requeued.notes("step")
    assert_refused(start("edited", requeues=2))


def test_fresh_spares_a_run_with_the_id_that_0_9_0_gave_its_submission(launch):
    assert first_steps(complete(launch("fresh", seats=1, name="earlier", LAUNCH_ID='["launch", "7"]'))) == 1
    later = complete(launch("fresh", seats=1, conf="launch=7"))
    assert later.notes("end") and not later.notes("step")


@pytest.mark.parametrize(
    ("point", "flags", "variable"),
    [("head", [], "JOINS"), ("head", [], "DISCARDS"), ("opening", [], "REFUSES"), ("piece", ["warm"], "COPIES")],
)
def test_a_rank_that_has_lost_its_seat_cannot_disturb_its_replacement(launch, undisturbed, point, flags, variable):
    """Its launcher stays frozen, and so cannot end it."""
    job = launch(*flags, seats=1)
    job.stop_at(point, 0)
    job.stop_at("step-8", 0)
    old = job.add(**{variable: "1"})
    job.reached(point, 0)
    os.kill(old.launcher.pid, signal.SIGSTOP)
    new = job.add()
    assert job.reached("step-8", 0) is new
    job.release(point, 0)
    job.wait(lambda: old.processes() == [old.launcher.pid])
    job.release("step-8", 0)
    job.assert_exit(0, new)
    assert [(one["host"], one["step"]) for one in job.notes("step")] == [("host-1", step) for step in range(STEPS)]
    assert bits_of(job) == undisturbed(*flags, ranks=1)
    old.send(signal.SIGCONT)
    job.assert_exit(0, old)


def test_a_run_in_another_namespace_trains_and_says_that_it_is_not_fenced(launch):
    job = complete(launch("elsewhere", "fresh", seats=1))
    assert "is in another cluster or namespace than launch 'launch'" in job.logs and len(job.notes("step")) == STEPS


@pytest.mark.parametrize("seed", range(6))
def test_hosts_are_lost_at_each_point(binary, launch, undisturbed, seed):
    """Each fault may take the meta leader along, and may be followed by another in the next start."""
    chosen = random.Random(seed)
    ranks = 1 + (seed % 3 == 2)
    with es.local(3, 2) as cluster:
        job = launch("fresh", *["line"] * (seed % 2), cluster=cluster, ranks=ranks)
        points = [*POINTS[:4], "head", *POINTS[4:]]
        stops = [(point, chosen.randrange(2 * ranks)) for point in points]
        frozen, lost = [], []
        job.stop_at(*stops[0])
        for _ in range(3):
            job.add()
        for stop, following in itertools.zip_longest(stops, stops[1:]):
            host, fault = job.reached(*stop), chosen.choice(list(FAULTS))
            print(stop, host.home.name, fault)
            if following is not None:
                job.stop_at(*following, after_round=job.round_at(*stop))
            FAULTS[fault](host)
            if chosen.random() < 0.3 and (leader := cluster.routing()["meta_leader"]):
                cluster.kill_node(leader)
                cluster.start_node(leader)
            if frozen and chosen.random() < 0.5:
                frozen.pop().send(signal.SIGCONT)
            (frozen if fault == "freeze" else lost).append(host)
            if following is not None:
                job.add()
        job.assert_exit(0, *(host for host in job.hosts if host not in frozen + lost))
        for host in frozen:
            host.send(signal.SIGCONT)
            job.assert_exit(0, host)
    assert bits_of(job) == undisturbed(ranks=2 * ranks) and first_steps(job) == 1, job.logs


def test_check_resume_reaches_no_real_cluster(team, tmp_path):
    (tmp_path / "torchrun.sh").write_text(
        f"exec {sys.executable} -m torch.distributed.run --rdzv-backend evershard --rdzv-id real --rdzv-conf lease=1 "
        f"--rdzv-endpoint {team.endpoints[0]} --start-method fork --run-path {__file__} fresh"
    )
    variables = {"ENDPOINTS": team.endpoints[0], "EVERSHARD_NAMESPACE": team.namespace, "FOLDER": str(tmp_path)}
    variables["PYTHONPATH"] = os.pathsep.join([str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH", "")])
    with Launch(team, tmp_path / "real", [__file__], name="real", conf="lease=600") as real:
        host = real.add()
        real.wait(lambda: "waits for 1 more host" in host.log)
        check = ["-m", "evershard.check_resume", "--steps", "3", "--", "sh", "torchrun.sh"]
        (done,) = forks.run_together(check, [variables], cwd=tmp_path)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "has seat" not in host.log and team.tables() == []


if __name__ == "__main__":
    main(*sys.argv[1:])
