"""A script whose own streams are right in plain PyTorch has no race with a run's copies."""

import contextlib
import gc

import pytest
import torch
from check_pools import leave_free
from check_resident import long_spans  # noqa: F401
from check_steps import Bags, batches, counted
from on_device import DEVICE
from torch import nn
from torch_models import ADAGRAD, DIM, ROWS

import evershard.torch as est
from evershard._step.spans import Spans

pytestmark = counted
STREAMS = torch.get_device_module(DEVICE)


@pytest.fixture
def races():
    from simulated import checking_streams

    with checking_streams() as found:
        yield found


def test_the_simulation_finds_each_kind_of_race(races):
    side = STREAMS.Stream()
    values = torch.ones(2, device=DEVICE)
    with STREAMS.stream(side):
        values.neg()
    values.add_(1)
    side.wait_stream(STREAMS.current_stream())
    with STREAMS.stream(side):
        values.neg()
    del values
    assert [race.partition(" before")[0].split()[-1] for race in races] == ["read", "write", "reused"]


@pytest.mark.parametrize("first_is_aside", [False, True])
def test_a_lookup_waits_for_rows_and_offsets_that_another_stream_has_sent(small, name, races, first_is_aside):
    class Towers(Bags):
        def forward(self, ids, offsets, weights):
            outputs = []
            for at, bag in enumerate(self.bags):
                with STREAMS.stream(side) if bool(at) != first_is_aside else contextlib.nullcontext():
                    outputs.append(bag(ids[at], offsets[at], weights[at]))
            return outputs

    side, model = STREAMS.Stream(), est.convert(Towers(2), small, ADAGRAD, name=name).to(DEVICE)
    est.Optimizer(model)
    for ids in batches(2)[:3]:
        model(ids.T, torch.tensor([[0, 3], [0, 5]]), torch.rand(2, 8))
    gc.collect()
    assert races == []


def test_the_gradients_leave_after_the_stream_that_computes_them(small, name, races):
    """On a GPU, autograd selects a node's stream by itself."""
    default, side = STREAMS.current_stream(), STREAMS.Stream()
    model = est.convert(nn.Embedding(ROWS, DIM), small, ADAGRAD, name=name).to(DEVICE)
    est.Optimizer(model)
    with STREAMS.stream(side):
        output = model(batches(1)[0])
    default.wait_stream(side)
    output.record_stream(default)

    def enter(grads):
        side.wait_stream(default)
        STREAMS.set_stream(side)
        grads[0].record_stream(side)

    output.grad_fn.register_prehook(enter)
    output.grad_fn.next_functions[0][0].register_hook(lambda *_: STREAMS.set_stream(default))
    output.square().sum().backward()
    assert races == []


@contextlib.contextmanager
def unseen(stream):
    """As ``with torch.Stream():``, which no wrapper sees."""
    before = STREAMS.current_stream()
    type(STREAMS).set_stream(STREAMS, stream)
    yield
    type(STREAMS).set_stream(STREAMS, before)


@pytest.mark.usefixtures("long_spans")
@pytest.mark.parametrize("options", [{"resident": True}, {"resident": False}, {"overlap": True}], ids=str)
@pytest.mark.parametrize("select", ["stream", "unseen"])
def test_a_tick_is_ordered_with_streams_that_join_after_the_loop(small, name, tmp_path, races, options, select):
    default, stepping, averaging = STREAMS.current_stream(), STREAMS.Stream(), STREAMS.Stream()
    model = nn.Sequential(nn.Embedding(ROWS, DIM), nn.Linear(DIM, 1))
    # The simulated streams are Python objects, which the run would try to keep.
    options = {"harmless": ["default", "stepping", "averaging", "races"], **options}
    options = {"local": torch.optim.Adam, "device": DEVICE, "directory": tmp_path, **options}
    with est.Run(small, name, model, ADAGRAD, **options) as run:
        average = torch.zeros(1, device=DEVICE)
        stepping.wait_stream(default)
        for ids in run.batches(batches(1)):
            stepping.wait_stream(averaging)
            with unseen(stepping) if select == "unseen" else STREAMS.stream(stepping):
                # The pass keeps the stream only on this thread. A table's gradient would make the host wait.
                with torch.autograd.set_multithreading_enabled(False):
                    model[1](model[0](ids).detach()).sum().backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
            if select == "stream":
                averaging.wait_stream(stepping)
                with STREAMS.stream(averaging):
                    average.lerp_(model[1].bias.detach(), 0.1)
        found = races.copy()
        default.wait_stream(stepping)
        default.wait_stream(averaging)
    assert found == []


@pytest.mark.parametrize("free", [1 << 30, 2000], ids=["room", "no room"])
def test_new_rows_and_snapshots_are_ordered_with_the_updates(small, name, tmp_path, races, monkeypatch, free):
    leave_free(monkeypatch, free)
    monkeypatch.setattr(Spans, "is_due", lambda spans, steps: True)
    model = nn.Sequential(nn.Embedding(ROWS, DIM), nn.Linear(DIM, 1))
    options = {"local": torch.optim.Adam, "device": DEVICE, "directory": tmp_path, "harmless": ["races"]}
    with est.Run(small, name, model, ADAGRAD, resident=True, **options) as run:
        for ids in run.batches([*batches(1), *batches(2)]):
            run.model(ids).sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
    gc.collect()
    assert races == []
