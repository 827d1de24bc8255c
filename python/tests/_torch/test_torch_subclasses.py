"""``convert(subclasses=True)`` and ``convert(initializer=...)``, which move what a port could not."""

import copy
import io
import pickle

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch_models import ADAGRAD, DIM, ROWS, adagrad, assert_same, batch, learn, train

import evershard as es
import evershard.torch as est

pytestmark = pytest.mark.filterwarnings("error::UserWarning:evershard")


class Scaled(nn.Embedding):
    def __init__(self, device=None):
        super().__init__(ROWS, DIM, padding_idx=0, device=device)
        self.register_buffer("factor", torch.tensor(3.0), persistent=False)

    def reset_parameters(self):
        super().reset_parameters()
        with torch.no_grad():
            self.weight.mul_(0.5)

    def forward(self, ids):
        return super().forward(ids) * self.factor.to(self.weight.dtype)


class Shifted(nn.Embedding):
    """It changes its ids, has a second parameter, and indexes its weight itself."""

    def __init__(self):
        super().__init__(ROWS + 2, DIM)
        self.bias = nn.Parameter(torch.ones(DIM))

    def forward(self, ids):
        return functional.embedding(ids + 2, self.weight) + super().forward(ids + 1) + self.bias


class Pooled(nn.EmbeddingBag):
    def __init__(self):
        super().__init__(ROWS, DIM)

    def forward(self, ids):
        return super().forward(ids).tanh()[:, None]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.parts = nn.ModuleList([Scaled(), Shifted(), Pooled(), nn.Embedding(ROWS, DIM)])
        self.parts[3].weight = self.parts[0].weight

    def forward(self, ids):
        return sum(part(ids) for part in self.parts).sin().mean()


def test_subclasses_train_as_in_pytorch(small, name):
    ours = est.convert(Model(), small, ADAGRAD, name=name, subclasses=True, max_pull_bytes=0)
    plain = Model()
    assert all(isinstance(one, type(other)) and one.table for one, other in zip(ours.parts, plain.parts))
    assert [key for key, _ in ours.named_parameters()] == [key for key, _ in plain.named_parameters()]
    train(ours, plain, lambda model, step: model(batch(step)))
    assert list(map(type, est.materialize(ours).parts)) == list(map(type, plain.parts))
    copies = [copy.deepcopy(ours), pickle.loads(pickle.dumps(ours))]
    for model in (*copies, pickle.loads(pickle.dumps(est.materialize(ours)))):
        torch.testing.assert_close(model(batch(9)), plain(batch(9)))


class Small(nn.Embedding):
    """It moves without ``subclasses=True``."""

    def __init__(self):
        super().__init__(ROWS, DIM)

    def reset_parameters(self):
        super().reset_parameters()
        nn.init.constant_(self.weight, 0.5)


def test_a_saved_model_loads_with_only_its_own_classes(small, name):
    kinds = [Scaled, Shifted, Pooled, Small]
    model = est.convert(nn.ModuleList(kind() for kind in kinds), small, ADAGRAD, name=name, subclasses=True)
    file = io.BytesIO()
    torch.save(model, file)
    with torch.serialization.safe_globals([nn.ModuleList, *kinds]):
        loaded = torch.load(io.BytesIO(file.getvalue()))
    assert list(map(type, loaded)) == list(map(type, copy.deepcopy(model))) == kinds
    for plain, converted in zip(loaded, model):
        assert converted.__class__ is type(converted)
        assert torch.equal(plain(batch(0)), converted(batch(0)))


def test_a_subclass_that_only_initializes_resets_and_may_be_unbounded(small, name):
    module = est.convert(Small(), small, ADAGRAD, name=name)
    learn(module, module(batch(0)).sum())
    module.reset_parameters()
    assert module.weight.unique().tolist() == [0.5]
    module = est.convert(Small(), small, ADAGRAD, name=f"{name}b", unbounded=True, initializer=es.Constant(1.0))
    ids = torch.tensor([1 << 40])
    learn(module, module(ids).sum())
    assert torch.equal(est.materialize(module)(ids), module(ids))


def test_a_subclass_resets_and_loads_its_rows(small, name):
    ours = est.convert(Scaled(), small, ADAGRAD, name=name, subclasses=True)
    plain = Scaled()
    for module in (ours, plain):
        torch.manual_seed(1)
        module.reset_parameters()
    assert_same(ours, plain)
    plain.reset_parameters()
    ours.load_state_dict(plain.state_dict())
    assert_same(ours, plain)


@pytest.mark.parametrize("overlap", [None, False, True])
def test_a_run_of_subclasses_restarts_and_loads(small, name, tmp_path, overlap):
    plain = Model()
    optimizer = adagrad(plain)
    batches = [batch(step) for step in range(6)]
    for ids in batches:
        plain(ids).backward()
        optimizer.step()
        optimizer.zero_grad()

    def local(parameters):
        return torch.optim.Adagrad(parameters, lr=0.1, initial_accumulator_value=0.1)

    def start(last):
        options = {"local": local, "overlap": overlap, "directory": tmp_path, "convert": {"subclasses": True}}
        with est.Run(small, name, Model(), ADAGRAD, **options) as run:
            for ids in run.batches(batches):
                if ids is last:
                    raise KeyError
                run.model(ids).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
        return run

    with pytest.raises(KeyError):
        start(batches[3])
    assert_same(start(None).materialize(), plain)
    torch.testing.assert_close(est.load(small, name, Model())(batches[0]), plain(batches[0]))


def test_a_subclass_that_stays_local_says_why(small, name):
    with pytest.warns(es.ModelWarning, match="stays local.*subclasses=True") as caught:
        model = est.convert(Model(), small, ADAGRAD, name=name)
    assert len(caught) == 4 and not any(hasattr(one, "table") for one in model.parts)
    clashing = Scaled()
    clashing.lr = 0.5
    with pytest.warns(es.ModelWarning, match=r"uses the names \['lr'\]"):
        assert type(est.convert(clashing, small, ADAGRAD, name=name, subclasses=True)) is Scaled
    computed = nn.utils.parametrize.register_parametrization(Scaled(), "weight", nn.Tanh())
    with pytest.warns(es.ModelWarning, match="computed weight.*this warning$"):
        est.convert(computed, small, ADAGRAD, name=name, subclasses=True)


def test_nothing_skips_the_forward_of_a_subclass(small, name):
    options = {"name": name, "subclasses": True, "unbounded": True, "initializer": es.Normal()}
    module = est.convert(Scaled(), small, ADAGRAD, **options)
    with pytest.raises(ValueError, match="custom forward"):
        est.materialize(module)


def large(device="meta", rows=10**9):
    return nn.ModuleList([nn.Embedding(rows, 8, padding_idx=0, device=device) for _ in range(2)])


def test_a_meta_table_takes_an_initializer(small, name):
    options = {"name": name, "initializer": es.Normal(std=0.02)}
    model = large().append(nn.Embedding.from_pretrained(torch.ones(3, 8)))
    est.convert(model, small, ADAGRAD, **options)
    ids = torch.arange(2000)
    first, second = (module(ids).detach() for module in model[:2])
    assert abs(first.std() / 0.02 - 1) < 0.05 and not first[0].any() and not torch.equal(first, second)
    assert model[2](ids[:3]).eq(1).all()
    with pytest.raises(IndexError):
        model[0](torch.tensor([10**9]))
    assert est.convert(model, small, ADAGRAD, **options) is model
    assert torch.equal(est.convert(large(), small, name=name)[0](ids), first)
    for target in (model, large()):
        with pytest.raises(es.Conflict, match=r"already converted|initializer"):
            est.convert(target, small, ADAGRAD, name=name, initializer=es.Normal(std=0.1))


def test_a_model_with_weights_continues_on_a_table_with_an_initializer(small, name):
    options = {"name": name, "initializer": es.Uniform(), "if_exists": "resume"}
    with pytest.raises(ValueError, match="initializer= needs weights on the meta device"):
        est.convert(large("cpu", ROWS), small, ADAGRAD, **options)
    model = est.convert(large(rows=ROWS), small, ADAGRAD, **options)
    learn(model, sum(module(batch(0)).sum() for module in model))
    assert_same(est.convert(large("cpu", ROWS), small, ADAGRAD, **options), est.materialize(model))


def test_a_run_starts_a_meta_subclass_from_zeros(small, name):
    options = {"initializer": es.Zeros(), "subclasses": True}
    with est.Run(small, name, nn.Sequential(Scaled("meta")), es.SGD(lr=1.0), convert=options) as run:
        for ids in run.batches([torch.tensor([1])]):
            run.model(ids).sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
    rows = est.load(small, name, nn.Sequential(Scaled("meta")))(torch.arange(ROWS))
    assert rows[1].eq(-9).all() and rows.count_nonzero() == DIM
