"""A run on resident rows with its layers on an accelerator. Only its commits move the layers to the host."""

import copy
import shutil

import pytest
import resident_programs as programs
import torch
from on_device import DEVICE, traffic

import evershard as es
import evershard.torch as est
from evershard._local_state import devices
from evershard._local_state.device_copy import DeviceCopy
from evershard._step.spans import Spans

pytestmark = pytest.mark.filterwarnings("ignore::evershard.errors.OptimizerWarning")


@pytest.fixture(params=["room", "no room"])
def room(request, monkeypatch):
    """Without room for a copy on the device, each tick moves the layers."""
    if request.param == "no room":
        monkeypatch.setattr(devices, "_FREE_SHARE", 0)


@pytest.fixture
def long_spans(monkeypatch):
    monkeypatch.setattr(Spans, "is_due", lambda spans, steps: False)
    monkeypatch.setattr(Spans, "is_overdue", lambda spans: False)


def open_run(cluster, name, width=4096, **options):
    torch.manual_seed(0)
    model = programs.Net(width).to(DEVICE)
    return est.Run(cluster, name, model, es.Adagrad(lr=0.1), local=torch.optim.Adam, **options)


def learn(run, ids):
    run.model(ids).backward()
    run.optimizer.step()
    run.optimizer.zero_grad()


def test_a_program_has_the_losses_of_a_stepwise_run(small, name, room):
    _, expected, *steps = programs.train(small, name, 0, place=DEVICE).split()
    _, total, *own_steps = programs.train(small, name, 0, place=DEVICE, fresh=True, resident=True).split()
    assert (float(total), own_steps) == (pytest.approx(float(expected), rel=1e-5), steps)


def test_a_commit_inside_a_batch_has_the_layers_of_the_last_step(small, name, tmp_path, room, long_spans):
    with open_run(small, name, resident=True) as run:
        for ids in run.batches(programs.batches(6)):
            learn(run, ids)
        expected = programs.digest(run.module)

    options = {"resident": True, "directory": tmp_path}
    with pytest.raises(ZeroDivisionError), open_run(small, name, fresh=True, **options) as run:
        for ids in run.batches(programs.batches(6)):
            if run.step == 4:
                # No version counter shows this write.
                run.module.layers[0].weight.data[7, 1] += 1
                run.module.user.table.size()
                raise ZeroDivisionError
            learn(run, ids)
    shutil.rmtree(tmp_path)
    with open_run(small, name, **options) as run:
        for ids in run.batches(programs.batches(6)):
            assert run.step >= 4
            learn(run, ids)
        assert programs.digest(run.module) == expected


@pytest.mark.skipif(traffic is None, reason="only the simulated device counts its copies")
def test_a_step_moves_only_its_check_to_the_host(small, name, long_spans):
    totals = []
    with open_run(small, name, resident=True) as run:
        for ids in run.batches(programs.batches(6)):
            totals.append(copy.copy(traffic))
            learn(run, ids)
    step = totals[-1] - totals[-2]
    # The model's own copy of its labels waits too.
    assert (step["down"], step["waits"]) == (1, 2)


@pytest.mark.parametrize("is_declared", [False, True])
def test_a_tick_keeps_a_scaler_without_a_wait(small, name, tmp_path, long_spans, is_declared):
    def train(title, stop=None):
        waits, counts = [], {} if traffic is None else traffic
        with open_run(small, title, 8, resident=True, directory=tmp_path, harmless=["waits", "counts"]) as run:
            scaler = torch.amp.GradScaler(DEVICE.type, 4.0, growth_interval=3)
            if is_declared:
                run.keep(scaler)
            for ids in run.batches(programs.batches(8)):
                waits.append(counts.pop("waits", 0))
                if run.step == stop:
                    raise InterruptedError
                scaler.scale(run.model(ids)).backward()
                scaler.step(run.optimizer)
                scaler.update()
                run.optimizer.zero_grad()
                counts.clear()
            return scaler.state_dict(), programs.digest(run.module), waits

    *expected, waits = train(f"{name}-whole")
    assert waits[-3:] == [0, 0, 0]
    with pytest.raises(InterruptedError):
        train(name, 4)
    state, digest, waits = train(name)
    assert [state, digest, len(waits)] == [*expected, 4] and type(state["scale"]) is float


def test_an_overwritten_copy_is_not_fetched():
    kept = DeviceCopy()
    for value in (1, 2):
        parts = [torch.full((4,), value, dtype=torch.uint8).to(DEVICE)]
        assert kept.take(parts) == [0]
    with pytest.raises(RuntimeError, match="overwritten"):
        kept.fetch(kept.number - 1)
    kept.fetch(kept.number)
    assert parts[0].tolist() == [2] * 4
