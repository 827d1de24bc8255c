"""A loop over `resume` and ``tick()`` reports its mistakes, and correct loops that resemble them pass."""

import contextlib
import warnings

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR

import evershard as es
import evershard.torch as est

BATCHES = torch.randint(64, (16, 8), generator=torch.Generator().manual_seed(0))
RESTART_AT = 4


class Bundle:
    def __init__(self, *parts):
        self.parts = parts

    def state_dict(self):
        return [one.state_dict() for one in self.parts]

    def load_state_dict(self, states):
        for one, state in zip(self.parts, states):
            one.load_state_dict(state)


def loop(cluster, directory, how, is_restart):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(64, 2), nn.Linear(2, 1))
    name = "other" if how == "renamed" and is_restart else "model"
    est.convert(model, cluster, es.SGD(lr=0.1), name=name, if_exists="replace" if how == "replaced" else "resume")
    with cluster.job("job", 1, 1 if "SSP" in how else 0).worker(0) as worker:
        trained = model[1] if how == "only the layers are scheduled" else model
        inner = torch.optim.SGD(trained.parameters(), lr=0.1, momentum=0 if how == "stateless" else 0.9)
        optimizer = est.Optimizer(model, None if how in ("no worker", "late worker") else worker, local=inner)
        scheduler = LambdaLR(inner if "scheduled" in how else optimizer, lambda step: 0.9**step)
        kept = {
            "no model": [optimizer, scheduler],
            "no optimizer": [model],
            "stateless": [model],
            "inner optimizer": [model, inner, scheduler],
            "no scheduler": [model, optimizer],
            "advanced scheduler": [model, optimizer],
            "bundle": [Bundle(model, optimizer, scheduler)],
        }.get(how, [model, optimizer, scheduler])
        first = est.resume(worker, *kept, directory=directory)
        if how == "late worker":
            optimizer.worker = worker
        if how == "advanced scheduler":
            scheduler.last_epoch = first
        for step in range(first, 12 if is_restart else RESTART_AT):
            loss = model(BATCHES[step]).pow(2).mean()
            if how == "discarded gradients":
                model.zero_grad(set_to_none=step % 2 == 0)
            loss.backward()
            if how != "tick while accumulating" or step % 2:
                optimizer.step()
                optimizer.zero_grad()
                if how not in ("no optimizer", "stateless"):
                    scheduler.step()
            if how == "discarded gradients":
                model(BATCHES[0]).sum().backward()
            if how == "early read":
                model[0].weight.norm()
            if how != "no tick under SSP" and (how != "rare ticks under SSP" or step % 2):
                worker.tick()
            model[0].weight.norm()


def warnings_of(small, name, directory, how):
    with es.connect(small.endpoints, namespace=name) as cluster, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for is_restart in (False, True):
            loop(cluster, directory, how, is_restart)
    return [one for one in caught if issubclass(one.category, es.EvershardWarning)]


@pytest.mark.parametrize(
    "how, text, clock",
    [
        ("tick while accumulating", "gradients of an earlier step", 1),
        ("no tick under SSP", "without a tick", 0),
        ("early read", r"after worker\.tick", 0),
        ("no worker", "would push outside job", 0),
        ("no model", "lose the model's local parameters", 1),
        ("no optimizer", "lose the state of the local optimizer", 1),
        ("inner optimizer", "lose the scheduled learning rates", 1),
        ("no scheduler", "LambdaLR had taken 4 steps", RESTART_AT),
        ("replaced", "are new", RESTART_AT),
        ("renamed", "are new", RESTART_AT),
    ],
)
def test_a_loop_that_a_restart_would_change_is_refused(small, name, tmp_path, how, text, clock):
    with pytest.raises(RuntimeError, match=text):
        warnings_of(small, name, tmp_path, how)
    with es.connect(small.endpoints, namespace=name) as cluster:
        assert cluster.job("job", 1, 0).describe()["workers"][0]["clock"] == clock


def test_a_table_that_is_first_trained_after_a_restart_may_be_empty(small, name, tmp_path):
    for is_restart in (False, True):
        model = nn.Sequential(nn.Embedding(64, 2, device="meta"), nn.Linear(2, 1))
        est.convert(model, small, es.SGD(lr=0.1), name=name)[0].requires_grad_(is_restart)
        with small.job(name, 1).worker(0) as worker:
            optimizer = est.Optimizer(model, worker, local=torch.optim.SGD(model.parameters(), lr=0.1))
            assert est.resume(worker, model, optimizer, directory=tmp_path) == is_restart
            model(BATCHES[0]).sum().backward()
            optimizer.step()
            worker.tick()
        assert bool(model[0].table.size()) == is_restart


@pytest.mark.parametrize(
    "how",
    [
        "as documented",
        "SSP",
        "rare ticks under SSP",
        "late worker",
        "stateless",
        "bundle",
        "advanced scheduler",
        "only the layers are scheduled",
        "all are scheduled by the inner optimizer",
        "discarded gradients",
    ],
)
def test_a_correct_loop_does_not_warn(small, name, tmp_path, how):
    assert [str(one.message) for one in warnings_of(small, name, tmp_path, how)] == []


@pytest.mark.parametrize("how", ["resume", "assign"])
def test_a_rejoin_discards_local_gradients(small, name, tmp_path, how):
    model = est.convert(nn.Sequential(nn.Embedding(64, 2), nn.Linear(2, 1)), small, es.SGD(lr=0.1), name=name)
    local, job = torch.optim.SGD(model[1].parameters(), lr=0.1), small.job(name, 1)
    with contextlib.suppress(KeyboardInterrupt), job.worker(0) as worker:
        optimizer = est.Optimizer(model, worker, local=local if how == "assign" else None)
        model(BATCHES[0]).sum().backward()
        raise KeyboardInterrupt
    with job.worker(0) as worker:
        optimizer.worker = worker
        if how == "resume":
            est.resume(worker, model, local, directory=tmp_path)
        assert [one.grad for one in model.parameters()] == [None] * 3


def late_loop(cluster, directory, how, until, crashes=True, makes_up=False, **options):
    """Changes a scheduler or a layer between a tick and the next lookup. Returns the rate and the bias."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(64, 2), nn.Linear(2, 1))
    est.convert(model, cluster, es.SGD(lr=0.1), if_exists="resume")
    with contextlib.suppress(KeyboardInterrupt), cluster.job("job", 1).worker(0) as worker:
        optimizer = est.Optimizer(model, worker, local=torch.optim.SGD(model.parameters(), lr=0.1))
        scheduler = LambdaLR(optimizer, lambda step: 0.9**step)
        first = est.resume(worker, model, optimizer, scheduler, directory=directory, **options)
        if makes_up:
            scheduler.step()
        for step in range(first, until + crashes):
            if how == "first" or (how == "first, rarely" and step % 4 == 0 and step):
                with torch.no_grad():
                    model[1].bias.mul_(0.5)
            model(BATCHES[step]).pow(2).mean().backward()
            if step == until:
                raise KeyboardInterrupt
            optimizer.step()
            optimizer.zero_grad()
            worker.tick()
            if how == "last" or (how == "last, rarely" and step % 4 == 3):
                scheduler.step()
            with torch.no_grad():
                for _ in range({"negates": 1, "swaps": 2}.get(how, 0) * (step == 3)):
                    model[1].bias.neg_()
    return optimizer.param_groups[0]["lr"], model[1].bias.item()


@pytest.mark.filterwarnings("ignore:.*between worker.tick", "ignore:.*lr_scheduler.step")
@pytest.mark.parametrize(
    "how, at, crashes, is_lost",
    [
        ("last", 3, True, True),
        ("last", 3, False, True),
        ("last, rarely", 4, True, True),
        ("last, rarely", 4, False, True),
        ("last, rarely", 5, True, False),
        ("swaps", 4, True, False),
        ("first", 3, True, False),
        ("first", 3, False, False),
        ("first, rarely", 4, True, False),
    ],
)
def test_a_start_repeats_a_change_after_the_tick_or_stops(small, name, tmp_path, how, at, crashes, is_lost):
    with es.connect(small.endpoints, namespace=f"{name}-calm") as cluster:
        expected = late_loop(cluster, tmp_path, how, 9, crashes=False)
    with es.connect(small.endpoints, namespace=name) as cluster:
        late_loop(cluster, tmp_path, how, at, crashes)
        for _ in range(2 * is_lost):
            with pytest.raises(RuntimeError, match=f"its LambdaLR after the tick of clock {at}"):
                late_loop(cluster, tmp_path, how, 9)
        assert late_loop(cluster, tmp_path, how, 9, crashes=False, makes_up=is_lost) == expected


@pytest.mark.filterwarnings("ignore:.*between worker.tick")
def test_a_start_stops_without_a_late_change_to_a_layer(small, name, tmp_path):
    with es.connect(small.endpoints, namespace=name) as cluster:
        late_loop(cluster, tmp_path, "negates", 4)
        with pytest.raises(RuntimeError, match="its parameters after the tick of clock 4"):
            late_loop(cluster, tmp_path, "negates", 9)


def test_a_script_hears_of_a_late_change_and_may_accept_its_loss(small, name, tmp_path):
    with es.connect(small.endpoints, namespace=name) as cluster:
        for until in (2, 4):
            with pytest.warns(es.LoopWarning, match="LambdaLR between worker.tick"):
                late_loop(cluster, tmp_path, "last", until, if_lost="continue")
