"""evershard.torch.Optimizer against PyTorch's training loops. torchrun runs this file for the DDP test."""

import contextlib
import datetime
import sys

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR
from torch_models import ADAGRAD, Net, adagrad, assert_same, batch, on_ranks, pair, torchrun

import evershard as es
import evershard.torch as est
from evershard._torch.ranks.distributed import device_for

STEPS = 100
CLIPS = {
    "norm": lambda model: nn.utils.clip_grad_norm_(model.parameters(), 0.5),
    "max norm": lambda model: nn.utils.clip_grad_norm_(model.parameters(), 0.1, float("inf")),
    "value": lambda model: nn.utils.clip_grad_value_(model.parameters(), 0.05),
}


def factor(step):
    """Starts at 0 and returns to 1 regularly."""
    return step % 5 / 4


@pytest.mark.parametrize("clip", CLIPS)
def test_accumulation_clipping_and_schedulers(small, name, calls, clip):
    ours, plain = pair(small, name)
    for model, optimizers in ((ours, [adagrad(ours.head), est.Optimizer(ours)]), (plain, [adagrad(plain)])):
        schedulers = [LambdaLR(optimizer, factor) for optimizer in optimizers]
        for step in range(STEPS):
            for part in range(2):
                model(batch(2 * step + part)).backward()
            CLIPS[clip](model)
            for optimizer, scheduler in zip(optimizers, schedulers):
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
    assert calls.count("push_many") == STEPS
    assert_same(ours, plain)


def test_an_overflow_skips_the_whole_step(small, name):
    ours, plain = pair(small, name)
    for model, optimizer in ((ours, est.Optimizer(ours, local=adagrad(ours))), (plain, adagrad(plain))):
        scaler = torch.amp.GradScaler("cpu", growth_interval=3)
        for step in range(STEPS):
            loss = model(batch(step))
            if step % 7 == 3:
                loss = loss + 1e38 * (model.user(batch(0)) if step % 2 else model.head.bias).sum()
            scaler.scale(loss).backward()
            if step % 3:
                scaler.unscale_(optimizer)
                CLIPS["norm"](model)
            scaler.step(optimizer)
            scaler.update()
            model.zero_grad()
    assert_same(ours, plain)


@pytest.mark.parametrize("set_to_none", [False, True])
def test_cleared_rows_are_not_pushed_again(small, name, set_to_none):
    table = small.create_table(name, 1, es.SGD(lr=1.0, momentum=0.5), es.Zeros())
    model = nn.ModuleList([est.Embedding(table=table), est.Embedding(table=table)])
    optimizer = est.Optimizer(model)
    for ids in ([1], [], [2]):
        sum(module(ids).sum() for module in model).backward()
        optimizer.step()
        model.zero_grad(set_to_none)
    assert table.pull([1, 2]).tolist() == [[-2], [-2]]


def test_a_scheduler_in_a_job_through_a_restart(small, name):
    ours, plain = pair(small, name)
    est.DenseParameters(ours, small, name, optimizer=ADAGRAD).initialize()

    def run(rank):
        for stop in (44, STEPS):
            with es.connect(small.endpoints) as cluster:
                model = est.convert(Net(), cluster, ADAGRAD, name=name, if_exists="resume")
                dense = est.DenseParameters(model, cluster, name, optimizer=ADAGRAD)
                worker = cluster.job(name, 2, aggregate="mean", lease=60).worker(rank)
                optimizer = est.Optimizer(model, worker=worker)
                scheduler = LambdaLR(optimizer, lambda _, worker=worker: factor(worker.clock))
                for step in range(worker.clock, stop):
                    dense.pull()
                    model(batch(2 * step + rank)).backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    worker.tick()
                    scheduler.step()

    on_ranks(2, run)
    optimizer = adagrad(plain)
    for step in range(STEPS):
        optimizer.param_groups[0]["lr"] = 0.1 * factor(step)
        plain(torch.cat([batch(2 * step), batch(2 * step + 1)])).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert_same(ours, plain)
    with pytest.raises(es.Conflict):
        est.convert(Net(), small, es.Adagrad(lr=0.7), name=name)


def test_a_second_optimizer_continues_with_the_tables_state(small, name):
    ours, plain = pair(small, name)
    local, theirs = adagrad(ours), adagrad(plain)
    for step in range(2):
        for model, optimizer in ((ours, est.Optimizer(ours, local=local)), (plain, theirs)):
            model(batch(step)).backward()
            optimizer.step()
            optimizer.zero_grad()
    assert_same(ours, plain)


def test_the_state_restores_rates_and_the_local_optimizer(small, name):
    ours, _ = pair(small, name)
    saved = est.Optimizer(ours, local=adagrad(ours))
    LambdaLR(saved, lambda _: 0.5)
    local = adagrad(ours)
    loaded = est.Optimizer(ours, local=local)
    loaded.load_state_dict(saved.state_dict())
    assert [group["lr"] for group in loaded.param_groups] == [0.05, 0.05]
    assert loaded.param_groups[1] is local.param_groups[0]
    with pytest.raises(RuntimeError, match="newer"):
        saved.step()


def test_misuse_is_refused(small, name):
    ours, _ = pair(small, name)
    optimizer = est.Optimizer(ours, small.job(name, 1).worker(0))
    optimizer.step()
    with pytest.raises(RuntimeError, match="tick"):
        optimizer.step()
    optimizer.worker.tick()
    optimizer.param_groups[0]["lr"] = 5.0
    with small.job(name, 1).worker(0), pytest.raises(es.Fenced):
        optimizer.step()
    with es.connect(small.endpoints) as other, pytest.raises(KeyError, match="create_table"):
        LambdaLR(est.Optimizer(est.Embedding(table=f"{name}.user", cluster=other)), factor)


@pytest.mark.parametrize(
    ("rule", "kind", "options"),
    [(es.Adam(lr=0.01), "Adam", {}), (es.SGD(lr=0.01, momentum=0.9), "SGD", {"momentum": 0.9})],
)
@pytest.mark.parametrize("has_local", [False, True])
def test_one_cycle_changes_rate_and_momentum(small, name, rule, kind, options, has_local):
    def make():
        return nn.Sequential(nn.Embedding(3, 2), nn.Linear(2, 1) if has_local else nn.Identity())

    ours, plain = pair(small, name, make, rule)
    local, theirs = (getattr(torch.optim, kind)(model.parameters(), lr=0.01, **options) for model in (ours, plain))
    for model, optimizer in ((ours, est.Optimizer(ours, local=local if has_local else None)), (plain, theirs)):
        scheduler = OneCycleLR(optimizer, 0.1, total_steps=10)
        for _ in range(8):
            model(torch.arange(3)).sin().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
    assert_same(ours, plain)
    with es.connect(small.endpoints) as restarted:
        est.convert(make(), restarted, rule, name=name, if_exists="resume")


def test_group_options_apply_or_raise(small, name):
    ours, _ = pair(small, name, optimizer=es.SGD(lr=0.1))
    OneCycleLR(est.Optimizer(ours, local=torch.optim.Adam(ours.parameters())), 0.1, total_steps=10)
    for option in ("maximize", "momentum"):
        optimizer = est.Optimizer(ours)
        optimizer.param_groups[0][option] = 0.5
        with pytest.raises(ValueError, match=option):
            optimizer.step()
    groups = [{"params": ours.user.parameters(), "lr": 0.5}, {"params": ours.head.parameters()}]
    optimizer = est.Optimizer(ours, local=torch.optim.SGD(groups, lr=0.1))
    with pytest.raises(ValueError, match=r"a group with lr=0\.5, but its update rule has 0\.1"):
        optimizer.step()
    optimizer.table_groups[0]["lr"] = 0.5
    optimizer.step()


def test_the_schedule_reaches_a_local_optimizer_that_loaded_its_state(small, name):
    ours, _ = pair(small, name)
    local = adagrad(ours)
    optimizer = est.Optimizer(ours, local=local)
    scheduler = LambdaLR(optimizer, lambda step: 0.5**step)
    local.load_state_dict(local.state_dict())
    optimizer.step()
    scheduler.step()
    assert local.param_groups[0]["lr"] == 0.05


@pytest.mark.parametrize(
    ("backends", "weights", "expected"),
    [
        ("cuda:nccl", "cuda:3", "cuda:3"),
        ("cuda:nccl", "cpu", "cuda"),
        ("nccl", "cuda:1", "cuda:1"),
        ("cpu:gloo,cuda:nccl", "cuda:1", "cpu"),
        ("gloo", "cuda:1", "cpu"),
    ],
)
def test_collectives_use_a_device_of_the_backend(monkeypatch, backends, weights, expected):
    monkeypatch.setattr(dist, "get_backend_config", lambda _: backends, raising=False)
    assert device_for(None, torch.device(weights)) == torch.device(expected)


def test_ddp_averages_over_ranks(small, name, tmp_path):
    assert torchrun(tmp_path, 0, __file__, small.endpoints[0], name).count("matches") == 6


def compare_under_ddp(cluster, name, aggregate):
    rank = dist.get_rank()
    worker = aggregate and cluster.job(name, 2, aggregate=aggregate).worker(rank)
    ours, plain = map(nn.parallel.DistributedDataParallel, pair(cluster, name))
    sparse = est.Optimizer(ours.module if aggregate == "sum" else ours, worker, local=adagrad(ours))
    runs = ((ours, sparse), (plain, adagrad(plain)))
    for step in range(25):
        for model, optimizer in runs:
            for part, context in enumerate((model.no_sync(), contextlib.nullcontext())):
                with context:
                    model(batch(4 * step + 2 * part + rank)).backward()
            CLIPS["norm"](model)
            optimizer.step()
            optimizer.zero_grad()
        if worker:
            worker.tick()
    assert_same(ours.module, plain.module)
    print("matches", flush=True)


if __name__ == "__main__":
    dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=60))
    for mode in (None, "sum", "mean"):
        compare_under_ddp(es.connect(sys.argv[1]), f"{sys.argv[2]}-{mode}", mode)
    dist.destroy_process_group()
