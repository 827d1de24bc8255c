"""A process freezes just before it writes initial or loaded rows, and returns when its replacement has trained."""

import json
import os
import signal
import subprocess
import sys

import pytest
import torch
from torch import nn

import evershard as es
import evershard.torch as est
from evershard import _many_tables, _seat, ctl, initialize_once

IDS = torch.arange(4)
SEAT = _seat.Seat("another cluster", "", "launch", 1, 1, 4.0, "id", False)


def new_model():
    return nn.Embedding.from_pretrained(torch.ones(4, 2), freeze=False)


def step(model, optimizer):
    model(IDS).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def uploads_rows(cluster, name):
    model = est.convert(new_model(), cluster, es.SGD(lr=1.0), name=name, if_exists="resume")
    step(model, est.Optimizer(model))


def uploads_dense_layers(cluster, name):
    layer = nn.Linear(2, 4, bias=False)
    nn.init.ones_(layer.weight)
    dense = est.DenseParameters(layer, cluster, name, optimizer=es.SGD(lr=1.0))
    dense.initialize()
    dense.tensors["weight"].push(torch.ones(4, 2))


def uploads_optimizer_state(cluster, name):
    model = new_model()
    earlier = torch.optim.Adagrad(model.parameters(), lr=0.1)
    step(model, earlier)
    model = est.convert(model, cluster, es.Adagrad(lr=0.1), name=name, if_exists="resume")
    step(model, est.Optimizer(model))


def train(run):
    for _ in run.batches(range(1)):
        step(run.model, run.optimizer)


def loads_rows(cluster, name):
    with est.Run(cluster, name, new_model(), es.SGD(lr=1.0)) as run:
        run.model.load_state_dict({"weight": torch.full((4, 2), 5.0)})
        train(run)


def starts_warm(cluster, name):
    with est.Run(cluster, name, new_model(), es.SGD(lr=1.0), start_from={"weight": torch.full((4, 2), 5.0)}) as run:
        train(run)


def freeze_in(script, endpoints, name):
    """Runs in the first process."""

    def freeze_before(owner, method, is_meant):
        original = getattr(owner, method)

        def call(*arguments, **options):
            if is_meant(*arguments):
                setattr(owner, method, original)
                os.kill(os.getpid(), signal.SIGSTOP)
            return original(*arguments, **options)

        setattr(owner, method, call)

    initialize_once.LEASE_SECONDS = 1.5
    if script is uploads_dense_layers:
        freeze_before(es.Tensor, "assign", lambda *_: True)
    elif script is uploads_optimizer_state:
        freeze_before(ctl, "_execute", lambda *_: True)
    elif script is uploads_rows:
        freeze_before(_many_tables, "assign", bool)
    else:
        freeze_before(es.Table, "assign", lambda table, _, rows: table.name == name and rows[0][0] == 5)
    try:
        script(es.connect(endpoints), name)
    except es.EvershardError as error:
        print(type(error).__name__, error)


def stored(cluster, name):
    if name in cluster.tables():
        return cluster.table(name).pull(IDS).tolist()
    return cluster.tensor(f"{name}.weight").pull().tolist()


def check(cluster, name, script, has_seat=False):
    environment = dict(os.environ)
    if has_seat:
        # A rank that an earlier start has used is joined only at the first loop, or to write.
        with est.Run(cluster, name, new_model(), es.SGD(lr=1.0)):
            pass
        environment["_EST_SEAT"] = json.dumps(SEAT._asdict())
    command = [sys.executable, __file__, script.__name__, ",".join(cluster.endpoints), name]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as first:
        try:
            assert os.WIFSTOPPED(os.waitpid(first.pid, os.WUNTRACED)[1])
            script(cluster, name)
            trained = stored(cluster, name)
            first.send_signal(signal.SIGCONT)
            said = first.communicate(timeout=60)[0]
        finally:
            first.kill()
    assert stored(cluster, name) == trained
    assert said.startswith("Fenced"), said


def test_initial_rows_do_not_replace_trained_ones(small, name):
    check(small, name, uploads_rows)
    assert stored(small, name) == [[0, 0]] * 4


@pytest.mark.parametrize(
    ("script", "has_seat"),
    [
        (uploads_dense_layers, False),
        (uploads_optimizer_state, False),
        (loads_rows, False),
        (loads_rows, True),
        (starts_warm, False),
        (starts_warm, True),
    ],
)
def test_other_late_writes_change_nothing(small, name, script, has_seat):
    check(small, name, script, has_seat)


if __name__ == "__main__":
    freeze_in(globals()[sys.argv[1]], sys.argv[2].split(","), sys.argv[3])
