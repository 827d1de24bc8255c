"""Exports are imported again with their ids and optimizer state."""

import numpy as np
import pytest
from table_files import FORMATS, IDS, VECTORS, Ctl, by_id, offered

import evershard as es

# An optimizer and a tensor's shape, or None for a sparse table. The matrix ends in a partial block.
TABLES = {
    "sgd": (es.SGD(lr=0.1), None),
    "momentum": (es.SGD(lr=0.1, momentum=0.9), None),
    "adagrad": (es.Adagrad(lr=0.1), None),
    "rowwise": (es.Adagrad(lr=0.1, rowwise=True), None),
    "adam": (es.Adam(lr=0.1), None),
    "rmsprop": (es.RMSprop(lr=0.1, momentum=0.5, centered=True), None),
    "ftrl": (es.FTRL(lr=0.1), None),
    "net.weight": (es.AdamW(lr=0.1), (131, 257)),
    "net.bias": (es.Adagrad(lr=0.1), (6,)),
    "scale": (es.Adam(lr=0.1), ()),
}


def train(cluster, name, like, steps):
    """Creates the table if necessary, and returns its weights after the steps. Rows get different step counts."""
    optimizer, shape = TABLES[like]
    if shape is None:
        table = cluster.create_table(name, dim=4, optimizer=optimizer)
        for step in steps:
            table.push(IDS[step % 3 :], np.sin(VECTORS + step)[step % 3 :])
        return by_id(*table.export())
    tensor = cluster.create_tensor(name, shape, optimizer=optimizer)
    for step in steps:
        tensor.push(np.random.default_rng(step).normal(size=shape).astype(np.float32))
    return tensor.pull().tobytes()


@pytest.fixture(scope="module")
def model(binary, tmp_path_factory):
    """A cluster, a directory of exports after three steps, and the weights after three and six steps."""
    root = tmp_path_factory.mktemp("state")
    with es.local(1, 2, str(root / "cluster"), durability="memory") as cluster:
        ctl, url = Ctl(binary, cluster), f"file://{root}/checkpoints"
        saved = {name: train(cluster, name, name, range(3)) for name in TABLES}
        cluster.checkpoint(url, "a")
        for form in FORMATS:
            ctl.export(url, "a", root / form, form, "--with-slots")
            ctl.export(url, "a", root / f"one-{form}", form, "--table", "adam")
        ctl.export(url, "a", root / "split", "safetensors", "--with-slots", "--file-bytes", "100")
        yield cluster, root, saved, {name: train(cluster, name, name, range(3, 6)) for name in TABLES}


@pytest.mark.parametrize("form", [*FORMATS, "split"])
@pytest.mark.parametrize("source", TABLES)
def test_training_continues_with_the_same_bits(binary, model, name, source, form):
    cluster, root, _, later = model
    train(cluster, name, source, [9])
    assert Ctl(binary, cluster, name).load(root / form, "--array", source)["optimizer_state"]
    assert train(cluster, name, source, range(3, 6)) == later[source]


@pytest.mark.parametrize("form", FORMATS)
def test_an_export_keeps_its_ids_under_another_name(binary, model, name, form):
    cluster, root, saved, _ = model
    Ctl(binary, cluster, name).load(*(root / f"one-{form}").iterdir(), "--optimizer", "sgd")
    assert by_id(*cluster.table(name).export()) == saved["adam"]


@pytest.mark.parametrize("form", ["npz", "parquet"])
def test_every_offered_table_is_accepted(binary, model, name, form):
    cluster, root, saved, _ = model
    ctl = Ctl(binary, cluster, name)
    choices = offered(ctl.refuses(root / form))
    assert len(choices) > 1
    for choice in choices:
        source = choice.removesuffix(".vectors")
        ctl.name = f"{name}-{source}"
        train(cluster, ctl.name, source, [])
        ctl.load(root / form, "--array", choice)
        assert train(cluster, ctl.name, source, []) == saved[source]


@pytest.mark.parametrize("form", ["npz", "parquet"])
@pytest.mark.parametrize("options", ["adam --weights-only", "adagrad", "sgd"])
def test_state_that_is_left_out_is_reported(binary, model, name, form, options):
    cluster, root, saved, _ = model
    report = Ctl(binary, cluster, name).load(root / form, "--array", "adam", "--optimizer", *options.split())
    assert not report["optimizer_state"] and "not imported" in str(report["notes"])
    assert by_id(*cluster.table(name).export()) == saved["adam"]
