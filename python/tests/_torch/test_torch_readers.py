"""Models that only read: the consistency of their lookups, and dense layers that follow the rows."""

import contextlib
import pickle

import pytest
import torch
from conftest import CALM
from teams import eventually
from torch import nn
from torch_models import ADAGRAD, DIM, ROWS, Net, Tables, batch, learn

import evershard as es
import evershard.torch as est


@pytest.fixture
def levels(monkeypatch):
    """The consistency arguments of each `Table.pull`."""
    seen, pull = [], es.Table.pull

    def record(*args, **kwargs):
        seen.append((kwargs.get("consistency", "leader"), kwargs.get("max_staleness_ms")))
        return pull(*args, **kwargs)

    monkeypatch.setattr(es.Table, "pull", record)
    return seen


@pytest.mark.parametrize("terms", [("linearizable", None), ("bounded", 500), ("any", None)])
def test_every_lookup_has_the_modules_consistency(small, name, terms, levels, calls):
    trainer = est.convert(Net(), small, ADAGRAD, name=name)
    options = {"consistency": terms[0], "max_staleness_ms": terms[1]}
    with es.connect(small.endpoints) as other, torch.no_grad():
        reader = est.convert(Net(), other, name=name, **options)
        reader.head = trainer.head
        modules = {"one": est.Embedding(table=reader.item.table, **options)}
        group = Tables({**modules, "bag": est.EmbeddingBag(table=reader.item.table, **options)})
        batches = [batch(seed) for seed in range(4)]
        losses, bags = [trainer(ids) for ids in batches], [trainer.history(ids) for ids in batches]
        del levels[:], calls[:]
        pulled = [other.stats()["rows_pulled"]]
        for loader in (batches, est.pipeline(reader, batches), est.pipeline(reader, batches, staleness=1)):
            assert [reader(ids) for ids in loader] == losses
            pulled.append(other.stats()["rows_pulled"])
        # The pipelines pull nothing from the leaders besides.
        assert pulled[1] - pulled[0] == pulled[2] - pulled[1] == pulled[3] - pulled[2]
        inputs = [{"one": ids, "bag": ids} for ids in batches]
        for loader in (inputs, est.pipeline(group, inputs)):
            torch.testing.assert_close([group(one)["bag"] for one in loader], bags)
        assert levels == [terms] * (4 * (3 * 3 + 2 * 2)) and not calls
        assert not hasattr(est.materialize(reader).user, "consistency")


def test_a_reader_of_any_replica_serves_without_a_quorum(binary, tmp_path):
    with es.local(3, 1, str(tmp_path), server_args=CALM) as cluster:
        trained = est.convert(nn.Embedding(ROWS, DIM), cluster, ADAGRAD)
        ids = torch.arange(ROWS)
        with es.connect(cluster.endpoints, timeout=10) as other:
            reader, rows = est.convert(nn.Embedding(ROWS, DIM), other, consistency="any"), trained(ids)
            leader = cluster.routing()["shards"][0]["leader"]
            survivor = leader % 3 + 1
            eventually(lambda: reader.table.size(consistency="any", node=survivor) == ROWS)
            for node in {1, 2, 3} - {survivor}:
                cluster.kill_node(node)
            assert torch.equal(reader(ids), rows)


def test_a_wrong_consistency_is_refused(small, name):
    for options in ({"consistency": "strong"}, {"consistency": "bounded"}, {"max_staleness_ms": 5}):
        with pytest.raises(es.InvalidArgument, match="consistency"):
            est.convert(Net(), small, ADAGRAD, name=name, **options)
        with pytest.raises(es.InvalidArgument, match="consistency"):
            est.Embedding(ROWS, DIM, table=name, cluster=small, optimizer=ADAGRAD, **options)
    assert not [table for table in small.tables() if table.partition(".")[0] == name]
    module = est.convert(nn.Embedding(ROWS, DIM), small, ADAGRAD, name=name, consistency="any")
    for staleness in (0, 2, None):
        refusal = contextlib.nullcontext() if staleness is None else pytest.raises(ValueError, match="may be older")
        with small.job(f"{name}-{staleness}", 1, staleness).worker(0) as module.worker, refusal:
            module(batch(0))


class Towers(nn.Module):
    """A layer before the lookup, and one that is called twice after it."""

    def __init__(self):
        super().__init__()
        self.bottom = nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, DIM))
        self.items = nn.EmbeddingBag(ROWS, DIM)
        self.top = nn.Linear(DIM, DIM)

    def forward(self, ids):
        return self.top(self.top(self.bottom(ids / 10) * self.items(ids)))


def towers(cluster, name, optimizer=ADAGRAD, part=""):
    model = est.convert(Towers(), cluster, optimizer, name=name, if_exists="resume")
    return model, est.DenseParameters(model.get_submodule(part), cluster, f"{name}.dense", optimizer=optimizer)


USES = {
    "call": lambda model, ids: model(ids),
    "method": lambda model, ids: model.forward(ids),
    "layer": lambda model, ids: model.top(model.items(ids)),
}


@pytest.mark.parametrize("optimizer", [None, ADAGRAD])
@pytest.mark.parametrize("mode", [contextlib.nullcontext, torch.no_grad, torch.inference_mode])
@pytest.mark.parametrize("use", USES)
def test_a_readers_layers_follow_its_rows(small, name, optimizer, mode, use):
    trainer, _ = towers(small, name)
    learn(trainer, trainer(batch(0)).mean())
    with es.connect(small.endpoints) as other:
        reader, layers = towers(other, name, optimizer)
        layers.pull()
        USES[use](reader.eval(), batch(0))
        for seed in range(3):
            learn(trainer, trainer(batch(seed)).square().mean())
            with mode():
                output = USES[use](reader, batch(9))
            torch.testing.assert_close(output, USES[use](est.materialize(trainer).eval(), batch(9)))
        assert b"evershard" not in pickle.dumps(est.materialize(reader))


def test_layers_beside_the_embeddings_follow_too(small, name):
    trainer, _ = towers(small, name, part="top")
    with es.connect(small.endpoints) as other:
        reader, _ = towers(other, name, None, "top")
        for seed in range(3):
            learn(trainer, trainer(batch(seed)).square().mean())
            torch.testing.assert_close(*(USES["layer"](one, batch(9)) for one in (reader, est.materialize(trainer))))


def test_a_reader_pulls_its_layers_once_per_call_also_after_an_error(small, name, calls):
    towers(small, name)[1].pull()
    with es.connect(small.endpoints) as other:
        reader, _ = towers(other, name, None)
        reader.eval()(batch(0))
        with pytest.raises(IndexError):
            reader(batch(0) + ROWS)
        for use in ("layer", "call"):
            del calls[:]
            USES[use](reader, batch(1))
            assert calls == ["pull_many"] * 2


def test_an_evaluation_before_the_first_step_keeps_the_gradients(small, name):
    model, layers = towers(small, name)
    layers.pull()
    before = layers.state_dict()["top.weight"]
    with torch.inference_mode():
        model(batch(0))
    learn(model, model.top.weight.sum())
    assert (layers.state_dict()["top.weight"] < before).all()


def test_a_model_without_lookups_keeps_the_values_that_it_pulled(small, name):
    layers = est.DenseParameters(nn.Linear(3, 1), small, name, optimizer=ADAGRAD)
    layers.pull()
    with es.connect(small.endpoints) as other:
        reader = nn.Linear(3, 1).eval()
        est.DenseParameters(reader, other, name).pull()
        before = reader(torch.ones(3))
        learn(layers.module, layers.module(torch.ones(3)))
        assert reader(torch.ones(3)) == before
