"""Overlap: lookups get a step's result before it commits, and training keeps its bits."""

import itertools
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import test_leased_ranks as leased
import torch
import torch.distributed as dist
from test_large_jobs import metrics
from test_long_runs import node  # noqa: F401
from test_run import team  # noqa: F401
from test_torch_pipeline import batches, counter, run
from torch import nn
from torch_models import ADAGRAD, Net, Tables, adagrad, batch, on_ranks

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._step import queue
from evershard._step.hooks import Hook, Slot
from evershard._torch.device import Outputs
from evershard._torch.grad import exchange
from evershard._torch.pull import ahead
from evershard.job import step_of

ROW = torch.zeros(1, dtype=torch.long)
OPTIMIZERS = [
    es.SGD(lr=0.1, weight_decay=0.1, schedule=es.Cosine(8)),
    es.SGD(lr=0.1, momentum=0.9, nesterov=True, clip_value=0.5),
    es.Adagrad(lr=0.1, clip_norm=1.0),
    es.Adagrad(lr=0.1, rowwise=True, schedule=es.WarmUp(4)),
    es.Adam(lr=0.1),
    es.AdamW(lr=0.1),
    es.SparseAdam(lr=0.1),
    es.RMSprop(momentum=0.5, centered=True),
    es.FTRL(l1=0.01),
]
RULES = [
    {"admission": es.Admission(filter_freq=4)},
    {"admission": es.Admission(admit_probability=0.5), "dtype": "bf16"},
    {"eviction": es.Eviction(expire_seconds=3600, steps_to_live=100, max_rows=1000), "dtype": "f16"},
    {"non_finite": "skip_row"},
    {"non_finite": "clip"},
]


@pytest.fixture
def patient(monkeypatch):
    """A commit starts only after the next lookup, or when something waits for it."""
    monkeypatch.setattr(queue, "HEAD_START_SECONDS", 120)
    monkeypatch.setattr(exchange, "HALVED_FLOATS_MIN", 0)
    est.timings(reset=True)


def waits():
    return est.timings(reset=True)["wait_for_commit"]["calls"]


def add_one(module, optimizer, ids):
    rows = module(ids)
    (-rows).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    return rows.item()


def count(module, worker, steps=5, after_tick=lambda step: None):
    optimizer, seen = est.Optimizer(module, worker), []
    for step, ids in enumerate(est.pipeline(module, [ROW] * steps, overlap=True)):
        seen.append(add_one(module, optimizer, ids))
        worker.tick()
        after_tick(step)
    return seen


class BeforeSending(Hook):
    def __init__(self, worker, call):
        self.call = call
        step_of(worker).hooks.add(Slot.STATE, self)

    def before_tick(self, tick):
        tick.before_sending += [self.call] * tick.is_behind


@pytest.mark.parametrize("job", [{}, {"sums": "bf16", "aggregate": "mean"}])
def test_every_optimizer_row_type_and_rule_keeps_its_bits(small, name, patient, job):
    def train(overlap):
        kinds = [(rule, {"dtype": dtype}) for rule, dtype in itertools.product(OPTIMIZERS, ["f32", "f16", "bf16"])]
        kinds += [(es.SGD(lr=0.01), rules) for rules in RULES]
        label = f"{name}-{overlap}"
        tables = [
            small.create_table(f"{label}-{at}", 3, rule, es.Normal(std=1.0, seed=at), **rest)
            for at, (rule, rest) in enumerate(kinds)
        ]
        group, seen = Tables({str(at): est.Embedding(table=one) for at, one in enumerate(tables)}), []
        with small.job(label, 1, **job).worker(0) as worker:
            optimizer = est.Optimizer(group, worker)
            for ids in est.pipeline(group, batches()[:7], overlap=overlap):
                rows = torch.stack(list(group({str(at): ids for at in range(len(tables))}).values()))
                rows.sin().sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                # Only the sum on the servers overflows.
                for table in tables[-2:] * 2:
                    worker.push(table, ids[0, :1], torch.full((1, 3), 3e38))
                worker.tick()
                seen.append(rows.detach())
        for table in tables:
            small.drop_table(table.name)
        return torch.stack(seen).view(torch.int32)

    assert torch.equal(train(True), train(False))
    assert waits() == 1, "only the first tick waits"


@pytest.mark.parametrize("answers_early", [True, False])
def test_a_large_step_commits_after_the_early_pull_or_at_a_limit(small, name, monkeypatch, answers_early):
    monkeypatch.setattr(queue, "HEAD_START_SECONDS", 0)
    monkeypatch.setattr(queue, "PULL_SECONDS_PER_BYTE", 30)
    monkeypatch.setattr(queue, "PULL_SECONDS_MAX", 120 if answers_early else 0.01)
    # As in a model whose other lookups come much later.
    monkeypatch.setattr(ahead, "start_upcoming", lambda: None)

    def after_tick(step):
        if step and answers_early:
            assert not sent.acquire(timeout=0.1)
            with torch.no_grad():
                assert module(ROW).item() == step + 1
        assert not step or sent.acquire(timeout=60)

    module, sent = counter(small, name), threading.Semaphore(0)
    with small.job(name, 1).worker(0) as worker:
        BeforeSending(worker, sent.release)
        assert count(module, worker, 3, after_tick) == [0, 1, 2]


def test_only_lookups_see_a_step_before_it_commits(small, name, monkeypatch):
    # The other connection stands for another process.
    monkeypatch.setattr(queue, "await_exact_ticks", lambda but=(): None)

    def after_tick(step):
        if step:
            with torch.no_grad(), ThreadPoolExecutor(1) as pool:
                assert module(ROW).item() == pool.submit(module, ROW).result(60).item() == step + 1
            assert other.table(name).pull([0]).item() == step
            gate.release()

    module, gate = counter(small, name), threading.Semaphore(0)
    with es.connect(small.endpoints) as other, small.job(name, 1).worker(0) as worker:
        BeforeSending(worker, lambda: gate.acquire(timeout=60))
        assert count(module, worker, after_tick=after_tick) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_outputs_that_are_made_before_their_rows_arrive_are_filled_or_dropped(
    team,  # noqa: F811
    name,
    tmp_path,
    monkeypatch,
    patient,
    is_interrupted,
):
    class Two(nn.Module):
        def __init__(self, label):
            super().__init__()
            self.plain = nn.Embedding(6, 3)
            table = team.create_table(label, 3, es.SGD(lr=0.1))
            table.assign(torch.arange(6), torch.randn(6, 3))
            self.padded = est.Embedding(table=table, padding_idx=2)

        def forward(self, ids):
            return torch.cat([self.plain(ids), self.padded(ids)])

    def interrupt(outputs, rows):
        early.append(len(outputs._missing))
        for _, memory in outputs._missing:
            memory.fill(7)
        if is_interrupted and len(early) % 2:
            raise KeyboardInterrupt
        fill(outputs, rows)

    def train(overlap):
        torch.manual_seed(0)
        label, seen = f"{name}-{overlap}", []
        with est.Run(team, label, Two(f"{label}-2"), es.SGD(lr=0.1), overlap=overlap, directory=tmp_path) as job:
            for ids in job.batches([torch.randint(6, (9,)) for _ in range(6)]):
                try:
                    rows = job.model(ids)
                except KeyboardInterrupt:
                    rows = job.model(ids)
                rows.sin().sum().backward()
                job.optimizer.step()
                job.optimizer.zero_grad()
                seen.append(rows.detach())
        return torch.stack(seen)

    expected, early, fill = train(False), [], Outputs.fill
    monkeypatch.setattr(Outputs, "fill", interrupt)
    assert torch.equal(train(True), expected)
    assert early.count(2) >= 4


def test_rows_that_a_run_pulls_ahead_miss_no_other_write(team, name, tmp_path, patient, monkeypatch):  # noqa: F811
    monkeypatch.setattr(queue, "await_exact_ticks", lambda but=(): None)
    model, seen = nn.Embedding.from_pretrained(torch.zeros(1, 1), freeze=False), []
    with est.Run(team, name, model, es.SGD(lr=1), overlap=True, directory=tmp_path) as run, team._another() as other:
        table = other.table(run.model.table.name)
        for step, ids in enumerate(run.batches([ROW] * 6)):
            # The early pull ends meanwhile.
            time.sleep(0.05)
            if step % 2:
                table.add([0], [[10.0]])
            seen.append(add_one(run.model, run.optimizer, ids))
            time.sleep(0.02)
    assert seen == [0, 11, 12, 23, 24, 35]


def test_lookups_see_writes_between_steps(small, name, patient, monkeypatch):
    monkeypatch.setattr(queue, "await_exact_ticks", lambda but=(): None)

    def after_tick(step):
        (small if step % 2 else other).table(name).add([0], [[10.0]])

    with es.connect(small.endpoints) as other, small.job(name, 1).worker(0) as worker:
        assert count(counter(small, name), worker, after_tick=after_tick) == [0, 11, 22, 33, 44]


@pytest.mark.parametrize("read", [lambda module: module(ROW), lambda module: module.table.pull([0])])
def test_no_read_passes_a_failed_commit(small, name, read):
    def after_tick(step):
        if step:
            gate.set()
            step_of(worker).queue.thread.join(60)
            pytest.fail(f"read {read(module)}")

    module, gate = counter(small, name), threading.Event()
    with pytest.raises(ZeroDivisionError), small.job(name, 1).worker(0) as worker:
        BeforeSending(worker, lambda: gate.wait(60) / 0)
        count(module, worker, after_tick=after_tick)
    with small.job(name, 1).worker(0) as worker:
        assert count(module, worker) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("moment", ["after_step", "end", "break", "checkpoint", "exit"])
def test_a_step_is_durable_when_the_manual_says(team, name, tmp_path, patient, moment):  # noqa: F811
    def note():
        durable.append(other.job(name, 1).describe()["workers"][0]["clock"] >= job.step)

    module, durable = counter(team, name), []
    with es.connect(team.endpoints, namespace=team.namespace) as other:
        with pytest.raises(SystemExit), est.Run(team, name, module, overlap=True, directory=tmp_path) as job:
            if moment == "after_step":
                job.after_step(note)
            for ids in job.batches([ROW] * 5):
                if job.step == 3 and moment == "checkpoint":
                    team.checkpoint((tmp_path / "saved").as_uri(), "three")
                    note()
                if job.step == 3 and moment == "exit":
                    sys.exit()
                if job.step == 3 and moment == "break":
                    break
                add_one(module, job.optimizer, ids)
            note()
            sys.exit()
        note()
    assert all(durable) and job.step >= 3


def test_independent_workers_and_old_clusters_wait_for_the_commit(small, node, name, patient):  # noqa: F811
    def work(rank):
        with small.job(name, 2, on_dead_worker="wait").worker(rank) as worker:
            return count(counter(small, name), worker)

    assert on_ranks(2, work) == [[0, 2, 4, 6, 8]] * 2
    assert waits() == 10
    with es.connect(node.endpoints) as old, old.job(name, 1).worker(0) as worker:
        assert count(counter(old, name), worker) == [0, 1, 2, 3, 4]


def test_rows_on_disk_keep_their_bits(binary, patient):
    flags = ["--memory-budget=16MiB", "--flush-interval-ms=50"]
    with es.local(1, 1, durability="memory", server_args=flags) as cluster, cluster.job("j", 1).worker(0) as worker:
        module = est.Embedding(table=cluster.create_table("wide", 2048, es.SGD(lr=1), es.Zeros()))
        module.table.assign(range(6000), torch.arange(6000.0)[:, None].expand(-1, 2048))
        module.worker = worker
        for step in est.pipeline(module, range(4), overlap=True):
            ids = torch.arange(step, 6000, 100)
            worker.push(module.table, ids, torch.full((60, 2048), 0.5))
            worker.tick()
            assert (module(ids) == ids[:, None] - 0.5).all()
        counted = metrics(*cluster.endpoints)
    assert counted["early_pulls_total"] >= 3 and counted["pull_cold_rows_total"]
    assert waits() == 1


def train_ranks(cluster, home, runs):
    queue.HEAD_START_SECONDS = 120
    for label, options, fatal_step in runs:
        torch.manual_seed(0)
        model = Net()
        options = {**options, "local": lambda _, model=model: adagrad(model), "directory": home, "lease": 30}
        with est.Run(cluster, label, model, ADAGRAD, **options) as job:
            scheduler = torch.optim.lr_scheduler.StepLR(job.optimizer, 4, 0.5)
            est.timings(reset=True)
            for ids in job.batches([batch(2 * step + job.rank) for step in range(10)]):
                loss = job.model(ids)
                if (job.step, job.rank) == (fatal_step, 1):
                    os.kill(os.getpid(), signal.SIGKILL)
                loss.backward()
                job.optimizer.step()
                job.optimizer.zero_grad()
                scheduler.step()
            assert not options.get("overlap") or waits() == 1
            weights = nn.utils.parameters_to_vector(job.materialize().parameters())
        torch.save(weights, home / f"{label}-{dist.get_rank()}.pt")


def test_ranks_keep_their_bits_through_kills(small, name, tmp_path):
    def launch(*runs):
        return leased.launch(tmp_path, 2, train_ranks, small.endpoints[0], tmp_path, runs)

    ddp, sharded = (f"{name}-ddp", {"overlap": True}), (f"{name}-sharded", {"overlap": True, "distributed": "sharded"})
    assert launch((name, {"overlap": False}, None), (*ddp, 5))[1] == -signal.SIGKILL
    assert launch((*ddp, None), (*sharded, 6))[1] == -signal.SIGKILL
    assert launch((*sharded, None)) == [0, 0]
    expected, *others = map(torch.load, tmp_path.glob("*.pt"))
    assert [torch.equal(one, expected) for one in others] == [True] * 5


def test_bits_survive_server_kills_splits_and_checkpoints(binary, tmp_path):
    def disturb():
        other.checkpoint(tmp_path.as_uri(), "before")
        ctl.run(other, "shard", "split", "0")
        cluster.kill_node(other.routing()["shards"][0]["leader"] or 1)
        other.checkpoint(tmp_path.as_uri(), "after")

    def data():
        for step in itertools.count():
            if step == 3:
                disturbing.append(pool.submit(disturb))
            if step > 12 and disturbing[0].done():
                return disturbing[0].result()
            yield batch(step)

    def train(label, loader, **options):
        with cluster.job(label, 1, lease=60).worker(0) as worker:
            return run(cluster, label, loader, True, worker=worker, **options)

    disturbing = []
    with es.local(3, 2) as cluster, es.connect(cluster.endpoints, timeout=60) as other, ThreadPoolExecutor(1) as pool:
        found = train("disturbed", data(), overlap=True, read_ahead=True)
        assert found == train("calm", [batch(step) for step in range(len(found[0]))])


def test_waiting_pulls_are_bounded_and_hold_up_no_push(binary, v1, monkeypatch):
    for scope in ("NODE", "STREAM", "GROUP"):
        monkeypatch.setenv(f"EVERSHARD_{scope}_IN_FLIGHT_BYTES", str(16 << 20))
    pb = v1.parameter_pb2
    with es.local(1, 1, durability="memory") as cluster, cluster.job("j", 1).worker(0) as worker:
        table, group = cluster.create_table("t", 64, es.SGD(lr=1)), cluster.routing()["shards"][0]["group"]
        with grpc.insecure_channel(cluster.endpoints[0].removeprefix("http://")) as channel:
            (job,) = v1.job_pb2_grpc.JobServiceStub(channel).ListJobs(v1.job_pb2.ListJobsRequest(), timeout=60).jobs
            # Each asks for 1 MiB, of a step that is never announced.
            shard = {"group": group, "tables": [table.number], "counts": [4096], "keys": bytes(8 * 4096)}
            pull = {"worker": {"job": job.number, "epoch": worker.epoch}, "shards": [shard]}
            requests = [pb.ExchangeRequest(id=at, pull_after_step=pull) for at in range(1000)]
            replies = v1.parameter_pb2_grpc.ParameterServiceStub(channel).Exchange(iter(requests), timeout=60)
            worker.push(table, [1], torch.ones(1, 64))
            errors = [one.error if one.HasField("error") else one.pull_many.shards[0].error for one in replies]
        worker.tick()
    assert [one.kind for one in errors] == [pb.ERROR_KIND_EXHAUSTED] * 1000
    assert {"memory limit" in one.message for one in errors} == {False, True}
