"""Tables whose rows come and go: convert() with rules or unbounded ids, and materialize() of the latter."""

import contextlib
import io
import pickle

import pytest
import torch
from torch import nn
from torch_models import ADAGRAD, ADMISSION, DIM, ROWS, Net, adagrad, admitted, batch, learn, repeated_ids

import evershard as es
import evershard.torch as est

pytestmark = pytest.mark.filterwarnings("error::UserWarning")
NORMAL = es.Normal(std=0.1)


def hashed(seed):
    """A batch with ids from the whole range, and the padding id."""
    return batch(seed) * -0x61C8864680B583EB


def train(model, batches):
    optimizer = est.Optimizer(model, local=adagrad(model))
    for ids in batches:
        model(ids).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("unbounded", [False, True])
def test_admission_applies_from_the_first_step_and_after_a_restart(small, name, unbounded):
    options = {"name": name, "admission": ADMISSION, "unbounded": unbounded, "initializer": NORMAL}
    for expected in ([7, 8], [4, 5, 6, 7, 8]):
        with es.connect(small.endpoints) as client:
            module = est.convert(nn.Embedding(9, DIM, padding_idx=0), client, ADAGRAD, **options)
            learn(module, module(torch.cat([repeated_ids(0), torch.zeros(9, dtype=torch.int64)])).sum())
            assert admitted(module.table) == expected
            rows = module(torch.arange(3))
            assert not rows[0].any() and 0 < rows[1:].abs().max() < 0.6
            with contextlib.nullcontext() if unbounded else pytest.raises(IndexError):
                module(torch.tensor([9]))


def test_a_restart_and_a_reader_bring_no_removed_row_back(small, name):
    options = {"name": name, "eviction": es.Eviction(steps_to_live=1000), "initializer": NORMAL}
    model = est.convert(Net(), small, ADAGRAD, **options)
    assert not torch.equal(model.user(torch.tensor([1])), model.item(torch.tensor([1])))
    before = model.user(torch.arange(ROWS))
    train(model, [batch(0)])
    model.user.table.clear()
    for optimizer, given in ((ADAGRAD, options), (None, options), (None, {"name": name})):
        with es.connect(small.endpoints) as other:
            again = est.convert(Net(), other, optimizer, **given)
            assert torch.equal(again.user(torch.arange(ROWS)), before)
            assert torch.equal(est.materialize(again).user.weight, before)
            assert again.user.table.size() == 0


def test_max_norm_admits_nothing(small, name):
    plain = nn.Embedding(9, DIM, max_norm=0.01, device="meta")
    module = est.convert(plain, small, ADAGRAD, name=name, admission=ADMISSION)
    for expected in ([7, 8], [4, 5, 6, 7, 8]):
        learn(module, module(repeated_ids(0)).sum())
        assert admitted(module.table) == expected


def test_untouched_weights_are_not_uploaded(small, name):
    model = est.convert(Net(), small, ADAGRAD, name=name, unbounded=True)
    assert model.user.num_embeddings is None and model.user.table.size() == 0


def test_other_settings_are_refused(small, name):
    class Custom(nn.Embedding):
        pass

    options = {"name": name, "admission": ADMISSION, "initializer": es.Zeros()}
    model = est.convert(Net(), small, ADAGRAD, **options)
    assert est.convert(model, small, ADAGRAD, **options) is model
    for target, changes, error, text in [
        (model, {"unbounded": True}, es.Conflict, "already converted"),
        (model, {"consistency": "any"}, es.Conflict, "already converted"),
        (Net(), {"admission": es.Admission(filter_freq=2)}, es.Conflict, "admission"),
        (Net(), {"admission": None, "initializer": None}, es.Conflict, "admission"),
        (Net(), {"admission": None}, ValueError, "initializer= needs"),
        (Net(), {"unbounded": ["user"]}, TypeError, "exclude="),
        (Custom(3, 2), {"initializer": None}, ValueError, "pass initializer="),
    ]:
        with pytest.raises(error, match=text):
            est.convert(target, small, ADAGRAD, **{**options, **changes})
    with pytest.raises(es.Conflict, match="pass the admission="):
        est.convert(Net(), small, name=name)


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_an_unbounded_model_is_materialized_with_its_ids(small, name):
    model = est.convert(Net(), small, ADAGRAD, name=name, unbounded=True, initializer=NORMAL)
    train(model, map(hashed, range(3)))
    plain, (ids, rows) = est.materialize(model), model.item.table.export()
    state = plain.state_dict()
    assert dict(zip(state["item.ids"].tolist(), state["item.rows"].tolist())) == dict(
        zip(ids.view("i8").tolist(), rows.tolist())
    )
    assert plain.item.rows is plain.history.rows and not hasattr(plain.item, "weight")
    saved = io.BytesIO()
    if hasattr(torch.jit, "script"):
        torch.jit.save(torch.jit.script(plain), saved)
        standalone = torch.jit.load(io.BytesIO(saved.getvalue()))
    else:
        torch.export.save(torch.export.export(plain, (hashed(0),)), saved)
        standalone = torch.export.load(io.BytesIO(saved.getvalue())).module()
    expected = [model(hashed(seed)) for seed in range(3)]
    model.item.table.clear()
    for copy in (plain, pickle.loads(pickle.dumps(plain)), standalone):
        torch.testing.assert_close([copy(hashed(seed)) for seed in range(3)], expected)
    assert not plain.item(torch.tensor([1, -(2**63), 2**63 - 1])).any()


@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
@pytest.mark.parametrize("stored", [[], [-5, 3, 2**40]])
def test_materialized_bags_skip_padding_and_count_unknown_ids(small, name, mode, stored):
    table = small.create_table(name, 2, ADAGRAD, es.Zeros())
    table.assign(stored, -1 - torch.arange(2.0 * len(stored)).view(-1, 2))
    bag = est.EmbeddingBag(mode=mode, padding_idx=2**64 - 1, table=table)
    inputs = (torch.tensor([3, -1, 4, 2**40, -5, -1, -1]), torch.tensor([0, 3, 3, 6]))
    torch.testing.assert_close(est.materialize(bag)(*inputs), bag(*inputs))


def test_an_empty_placeholder_converts_and_a_shared_weight_is_not_materialized(small, name):
    model = est.convert(nn.Sequential(nn.Embedding(0, DIM)), small, ADAGRAD, name=name, unbounded=True)
    assert model(torch.tensor([-7])).any()
    model.alias = model[0].weight
    with pytest.raises(ValueError, match="another order"):
        est.materialize(model)
