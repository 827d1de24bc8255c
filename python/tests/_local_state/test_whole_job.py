"""A DDP job ends with the bits of an undisturbed run, whichever ranks, hosts and servers fail."""

import datetime
import multiprocessing
import multiprocessing.connection
import os
import random
import shutil
import signal
import threading
import time
import warnings

import pytest
import torch
import torch.distributed as dist
from torch import nn

import evershard as es
import evershard.torch as est

STEPS = 30
POINTS = ("resume", "forward", "backward", "step", "tick", "after")
SEEDS = [int(seed) for seed in os.environ.get("EVERSHARD_TEST_JOB_SEEDS", "1").split(",")]


def train(rank, ranks, endpoints, home, attempt, fault, options):
    """Each rank is a host of its own. `fault` is the step, rank, point, signal and delay of this attempt's failure."""
    warnings.simplefilter("error", UserWarning)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    store = f"file://{home}/store-{attempt}"
    dist.init_process_group("gloo", store, rank=rank, world_size=ranks, timeout=datetime.timedelta(seconds=120))

    def passes(step, point):
        if fault and step >= fault[0] and (rank, point) == fault[1:3]:
            threading.Timer(fault[4], os.kill, (os.getpid(), fault[3])).start()
            time.sleep(0 if point in ("resume", "tick") else fault[4] + 1)

    torch.manual_seed(0)
    cluster = es.connect(endpoints, timeout=120, namespace=options["namespace"])
    plain = nn.Sequential(nn.Embedding(200, 8), nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.2), nn.Linear(16, 1))
    model = nn.parallel.DistributedDataParallel(est.convert(plain, cluster, es.Adagrad(lr=0.1), if_exists="resume"))
    generators = [torch.default_generator] * options.get("generators", True)
    torch.manual_seed(1 + rank)
    with cluster.job("job", ranks, lease=options.get("lease", 60), checkpoints=options.get("schedule")).worker(
        rank
    ) as worker:
        local = torch.optim.Adam(model.parameters(), lr=0.01)
        optimizer = est.Optimizer(model, worker, local=local, distributed=options.get("distributed", "sharded"))
        scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [7, 14, 21], 0.7)
        passes(STEPS, "resume")
        places = {"directory": home / f"host-{rank}", "mirror": options.get("mirror")}
        first = est.resume(worker, model, optimizer, scheduler, *generators, **places)
        if rank == 0:
            torch.save((first, [one.detach() for one in local.param_groups[0]["params"]]), home / "start.pt")
        for step in range(first, options.get("steps", STEPS)):
            passes(step, "forward")
            ids = torch.randint(200, (32,))
            (model(ids).squeeze(1) - ids / 100).pow(2).mean().backward()
            passes(step, "backward")
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            passes(step, "step")
            passes(step, "tick")
            worker.tick()
            passes(step, "after")
            while step == options.get("awaits_checkpoint") and not (home / "saved").exists():
                time.sleep(0.01)
    if rank == 0:
        torch.save(est.materialize(plain).state_dict(), home / "final.pt")


def launch(cluster, home, ranks=2, fault=None, others=signal.SIGKILL, meanwhile=None, **options):
    """Runs the ranks as torchrun does: when one fails, the others get a signal. Returns whether all succeeded."""
    home.mkdir(exist_ok=True)
    options.setdefault("namespace", home.name)
    shared = (ranks, cluster.endpoints, home, len(list(home.glob("attempt-*"))), fault, options)
    (home / f"attempt-{shared[3]}").touch()
    context = multiprocessing.get_context("forkserver")
    running = processes = [context.Process(target=train, args=(rank, *shared)) for rank in range(ranks)]
    try:
        for process in processes:
            process.start()
        if meanwhile:
            meanwhile()
        while running and not any(process.exitcode for process in processes):
            assert multiprocessing.connection.wait([process.sentinel for process in running], 240)
            running = [process for process in running if process.is_alive()]
    finally:
        for process in (process for process in processes if process.is_alive()):
            os.kill(process.pid, others)
        for process in processes:
            process.join(120)
    return not any(process.exitcode for process in processes)


def assert_same(home, calm):
    ours, expected = (torch.load(one / "final.pt") for one in (home, calm))
    assert [key for key in expected if not torch.equal(ours[key], expected[key])] == []


def wipe(home, ranks):
    for rank in ranks:
        shutil.rmtree(home / f"host-{rank}", ignore_errors=True)


@pytest.fixture(scope="module")
def calm(small, tmp_path_factory):
    home = tmp_path_factory.mktemp("calm")
    assert launch(small, home, distributed=True)
    assert not list(home.glob("host-*/*/*")), "the copies are deleted once the cluster has the state"
    return home


@pytest.mark.parametrize("seed", SEEDS)
def test_random_kills_of_ranks_hosts_and_servers(binary, tmp_path, seed):
    rng, home, calm = random.Random(seed), tmp_path / "killed", tmp_path / "calm"
    with es.local(3, 2) as cluster:
        # The sum of two ranks' gradients would not depend on its order.
        assert launch(cluster, calm, 3)
        for step in sorted(rng.sample(range(STEPS - 6), 5)):
            fault = (step, rng.randrange(3), rng.choice(POINTS), signal.SIGKILL, rng.uniform(0, 0.02))
            node, delay = rng.randint(1, 3), rng.uniform(0, 0.6)

            def kill_server(node=node, delay=delay):
                time.sleep(delay)
                cluster.kill_node(node)

            others = rng.choice([signal.SIGKILL, signal.SIGTERM])
            launch(cluster, home, 3, fault, others, kill_server, mirror=step % 2 == 0)
            cluster.start_node(node)
            if fault[2] != "resume":
                wipe(home, rng.sample(range(3), 2))
        assert launch(cluster, home, 3)
    assert torch.load(home / "start.pt")[0] > 0
    assert_same(home, calm)


@pytest.mark.parametrize("point", ["backward", "tick"])
def test_sigterm_to_all_ranks_needs_no_host(small, calm, tmp_path, point):
    home = tmp_path / f"terminated-{point}"
    fault = (9, 1, point, signal.SIGTERM, 0.001)
    assert not launch(small, home, 2, fault, signal.SIGTERM, distributed=True, mirror=False)
    wipe(home, range(2))
    assert launch(small, home, distributed=True)
    assert torch.load(home / "start.pt")[0] >= 9
    assert_same(home, calm)


def test_a_scheduled_checkpoint_resumes_on_a_new_cluster(small, calm, tmp_path):
    home, url = tmp_path / "scheduled", (tmp_path / "checkpoints").as_uri()
    team = es.connect(small.endpoints, namespace="scheduled")

    def await_checkpoint():
        deadline = time.monotonic() + 120
        while not list(tmp_path.glob("checkpoints/**/manifests/*.json")):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        (home / "saved").touch()

    options = {"distributed": True, "schedule": es.CheckpointEvery(url, steps=10), "awaits_checkpoint": 12}
    assert launch(small, home, meanwhile=await_checkpoint, **options)
    first = team.checkpoints(url)[0]["name"]
    with es.local(1, 1, durability="memory") as new:
        new.restore(url, first, from_namespace="scheduled")
        assert launch(new, tmp_path / "moved", namespace="default", distributed=True, schedule=es.CheckpointEvery(""))
    assert 10 <= torch.load(tmp_path / "moved/start.pt")[0] <= 13
    assert_same(tmp_path / "moved", calm)


def test_another_number_of_ranks_continues_with_the_same_layers(small, tmp_path):
    home, options = tmp_path / "resized", {"generators": False, "lease": 5}
    for ranks, steps in ((2, 3), (3, 6), (1, 9)):
        before = torch.load(home / "final.pt") if steps > 3 else None
        assert launch(small, home, ranks, steps=steps, **options)
        clock, layers = torch.load(home / "start.pt")
        assert clock == steps - 3
        assert before is None or torch.equal(layers[0], before["1.weight"])
