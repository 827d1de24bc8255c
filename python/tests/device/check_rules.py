"""The device's version of each update rule, against the servers'. Both get the same gradients."""

import dataclasses

import numpy as np
import pytest
import torch
from check_resident import long_spans  # noqa: F401
from on_device import DEVICE
from resident_programs import rows_of
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._torch.device import arithmetic

pytestmark = [
    pytest.mark.filterwarnings("ignore::evershard.errors.OptimizerWarning"),
    pytest.mark.usefixtures("long_spans"),
]

ROWS, DIM = 30, 6
RULES = {
    "sgd": es.SGD(lr=0.1, weight_decay=0.01, clip_value=0.7),
    "momentum": es.SGD(lr=0.05, momentum=0.8, dampening=0.3),
    "nesterov": es.SGD(lr=0.05, momentum=0.9, nesterov=True, clip_norm=1.5),
    "adagrad": es.Adagrad(lr=0.1, initial_accumulator=0.1, weight_decay=0.02),
    "rowwise": es.Adagrad(lr=0.1, rowwise=True, schedule=es.WarmUp(steps=7)),
    "adam": es.Adam(lr=0.02, weight_decay=0.01),
    "sparse_adam": es.SparseAdam(lr=0.02, beta2=0.99),
    "adamw": es.AdamW(lr=0.02, clip_norm=0.5),
    "rmsprop": es.RMSprop(lr=0.01),
    "centered": es.RMSprop(lr=0.01, momentum=0.5, centered=True),
    "ftrl": es.FTRL(lr=0.1, l1=0.3, l2=0.1),
}
#: Its arithmetic is exact for the gradients of `train`.
EXACT = es.SGD(lr=2**-6)


def train(cluster, name, device, rule, steps=12, encoding="f32", scale=1.0, **convert):
    """Returns the ids, weights and counts. They come again after a step of the servers, which shows the state."""
    torch.manual_seed(0)
    model = nn.Embedding(ROWS, DIM)
    model.weight.data.mul_(256).round_().mul_(scale / 256)
    ids = torch.rand((steps, 16)).square().mul(ROWS).long()
    gradients = torch.randint(-100, 100, (steps, 16, DIM)) * (scale / 64)
    options = {"device": device, "resident": device != "cpu", "convert": convert, "fresh": True}
    with est.Run(cluster, name, model, rule, **options) as run:
        run.module.table = run.module.table.with_encoding(encoding)
        for own, gradient in run.batches(list(zip(ids, gradients, strict=True))):
            run.model(own).backward(gradient.to(device))
            run.optimizer.step()
            run.optimizer.zero_grad()
    trained = rows_of(model.table)
    with cluster.job(f"{name}-after-{options['resident']}", 1).worker(0) as worker:
        worker.push(model.table.with_encoding("f32"), np.arange(ROWS), np.full((ROWS, DIM), scale, np.float32))
        worker.tick()
    return [*trained, *rows_of(model.table)]


def compare(cluster, name, *args, tolerance=0, **options):
    ours = train(cluster, name, DEVICE, *args, **options)
    expected = train(cluster, name, "cpu", *args, **options)
    for one, other in zip(ours, expected, strict=True):
        np.testing.assert_allclose(one, other, rtol=tolerance, atol=tolerance)


@pytest.fixture(autouse=True)
def updates(monkeypatch):
    """Fails a test in which the device has applied nothing."""
    rules = []

    def update(pool, gradients, kernel, columns, original=arithmetic.update):
        rules.append(kernel.rule)
        original(pool, gradients, kernel, columns)

    monkeypatch.setattr(arithmetic, "update", update)
    yield
    assert rules


@pytest.mark.parametrize("kind", RULES)
def test_a_rule_is_within_1e_6_of_the_servers(small, name, kind):
    compare(small, name, RULES[kind], tolerance=1e-6)


@pytest.mark.parametrize(("dtype", "scale"), [("bf16", 1.0), ("f16", 1.0), ("f16", 2.0**-16)])
def test_16_bit_weights_round_as_on_the_servers(small, name, dtype, scale):
    compare(small, name, EXACT, table_dtype=dtype, scale=scale)


@pytest.mark.parametrize("encoding", ["bf16", "f16", "int8"])
def test_an_encoding_rounds_the_gradients_as_for_the_servers(small, name, encoding):
    compare(small, name, dataclasses.replace(EXACT, momentum=0.5), encoding=encoding, tolerance=1e-6)


@pytest.mark.parametrize(
    "rules",
    [
        {"admission": es.Admission(filter_freq=3)},
        {"admission": es.Admission(admit_probability=0.5)},
        {"eviction": es.Eviction(steps_to_live=2)},
    ],
    ids=["frequency", "probability", "expiry"],
)
def test_rows_are_admitted_and_expire_as_on_the_servers(small, name, rules):
    compare(small, name, RULES["adagrad"], tolerance=1e-6, **rules)


def test_sums_round_stochastically_after_a_million_updates():
    def extended(noise):
        sums = torch.full((len(noise), 1), 2.0**24, device=DEVICE)
        places = torch.arange(len(noise)).to(DEVICE)
        columns = arithmetic.Columns(places, places, torch.zeros(len(noise)).to(DEVICE), noise, noise, noise)
        pool = torch.cat([sums, sums], 1)
        kernel = arithmetic.Kernel((1, 2), "f32", "adagrad", [0.0], 0, 0, 0)
        arithmetic.update(pool, torch.full_like(sums, 0.5), kernel, columns)
        return pool[:, 1].double().mean().item() - 2**24

    assert extended((torch.arange(64) << 23).to(DEVICE)) == 0.25
    assert extended(torch.full((64,), -1).to(DEVICE)) == 0
