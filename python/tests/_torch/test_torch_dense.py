"""DenseParameters: buffers, initial values, devices and saving."""

import copy
import pickle

import pytest
import torch
from torch import nn
from torch_models import ADAGRAD, adagrad, assert_same, batch, learn, on_ranks

import evershard as es
import evershard.torch as est


def make(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 1))


def backward(model, seed):
    model(batch(seed) / 10).square().mean().backward()


def test_a_reader_gets_the_trained_weights_and_buffers(small, name):
    ours, plain, reader = make(), make(), make(1)
    dense, optimizer = est.DenseParameters(ours, small, name, optimizer=ADAGRAD), adagrad(plain)
    optimizers = [optimizer, est.Optimizer(ours)]
    for step in range(5):
        for seed in (step, step + 10):
            dense.pull()
            backward(ours, seed)
            backward(plain, seed)
        for each in optimizers:
            each.step()
            each.zero_grad()
    est.DenseParameters(reader, small, name, optimizer=ADAGRAD).pull()
    for state in (reader.state_dict(), ours.state_dict(), dense.state_dict()):
        torch.testing.assert_close(dict(state), dict(plain.state_dict()))


@pytest.mark.parametrize("aggregate", ["sum", "mean"])
def test_a_repeated_step_changes_buffers_once(small, name, aggregate):
    job, models, plain = small.job(name, 2, aggregate=aggregate), [make(), make()], [make(), make()]

    def run(rank):
        dense = est.DenseParameters(models[rank], small, name, optimizer=ADAGRAD)
        optimizer = est.Optimizer(models[rank])
        for _ in range(2):
            optimizer.worker = job.worker(rank)
            dense.pull()
            backward(models[rank], rank)
            optimizer.step()
        dense.worker.tick()
        dense.worker.leave()
        backward(plain[rank], rank)
        return dense.state_dict()

    state = on_ranks(2, run)[0]
    assert state["0.num_batches_tracked"] == 1
    torch.testing.assert_close(
        state["0.running_var"], (plain[0][0].running_var + plain[1][0].running_var) / 2
    )


def test_weights_follow_to(small, name):
    layer = nn.Linear(2, 2)
    dense = est.DenseParameters(layer, small, name, optimizer=ADAGRAD)
    layer.to("meta", torch.float64)
    dense.pull()
    assert layer.weight.is_meta and layer.weight.dtype == torch.float64


def test_saving_and_loading(small, name):
    ours = make()
    dense = est.DenseParameters(ours, small, name, optimizer=ADAGRAD)
    dense.pull()
    state = copy.deepcopy(ours.state_dict())
    learn(ours, ours(batch(0) / 10).square().mean())
    with pytest.raises(RuntimeError, match=r"DenseParameters\.load_state_dict"):
        ours.load_state_dict(state)
    dense.load_state_dict(state)
    for save in (copy.deepcopy, pickle.dumps):
        with pytest.raises(TypeError, match="materialize"):
            save(ours)
    assert_same(ours, make())
    assert b"evershard" not in pickle.dumps(est.materialize(ours))


def test_a_model_stored_without_buffers_opens(small, name):
    for key, value in make().named_parameters():
        small.create_tensor(f"{name}.{key}", value.shape, optimizer=ADAGRAD).assign(value)
    with pytest.raises(es.UnknownTable, match=r"would be untrained.*optimizer="):
        est.DenseParameters(make(1), small, name).pull()
    assert_same(est.DenseParameters(make(1), small, name, optimizer=ADAGRAD).module, make())


class Summing(nn.Linear):
    """Float32 holds neither of its buffers, once `total` has changed."""

    def __init__(self, first):
        torch.manual_seed(0)
        super().__init__(3, 1)
        self.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
        self.register_buffer("total", torch.tensor(first, dtype=torch.float64))

    def forward(self, values):
        self.total += 0.1 * self.training
        return super().forward(values)


@pytest.mark.filterwarnings("ignore:.*each process has its own")
@pytest.mark.parametrize("first", [0.0, 0.1])
def test_a_buffer_that_does_not_fit_is_constant_or_kept(small, name, tmp_path, first):
    def start(job, steps, resumes=True, trains=True):
        model = Summing(first).train(trains)
        est.DenseParameters(model, small, job, optimizer=ADAGRAD)
        with small.job(job, 1).worker(0) as worker:
            optimizer = est.Optimizer(model, worker)
            for step in range(est.resume(worker, model, optimizer, directory=tmp_path) if resumes else 0, steps):
                model.mask = model.mask.clone()
                backward(model, step)
                optimizer.step()
                optimizer.zero_grad()
                worker.tick()
        return float(model.total)

    with pytest.raises(RuntimeError, match=r"total has changed.*resume\(\)"):
        start(f"{name}-lost", 2, resumes=False)
    assert start(f"{name}-constant", 2, resumes=False, trains=False) == first
    assert [start(name, steps) for steps in (2, 4)] == pytest.approx([first + 0.2, first + 0.4])


@pytest.mark.filterwarnings("ignore::evershard.StateWarning")
@pytest.mark.parametrize("first", [0.0, 0.1])
def test_the_reader_of_a_run_gets_a_buffer_that_does_not_fit(small, name, tmp_path, first):
    def build():
        return nn.Sequential(nn.Embedding(64, 3), Summing(first))

    with est.Run(small, name, build(), ADAGRAD, dense=ADAGRAD, staleness=None, directory=tmp_path) as run:
        for ids in run.batches([torch.arange(4)] * 2):
            run.model(ids).sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
    reader = est.load(small, name, build()).eval()
    reader(torch.arange(4))
    for model in (reader, est.materialize(reader)):
        assert float(model[1].total) == pytest.approx(first + 0.2)
