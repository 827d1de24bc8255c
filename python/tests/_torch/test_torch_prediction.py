"""Which ids are predicted, what that costs, and that a prediction never changes a row."""

import copy
import inspect
import itertools
import pickle
import types
import weakref
from collections import UserDict

import numpy as np
import pytest
import torch
from torch import nn
from torch_models import pair, train

import evershard as es
import evershard.torch as est
from evershard._torch.device.inputs import Inputs
from evershard._torch.layers.lookahead import Lookahead
from evershard._torch.pull import prediction
from evershard._torch.pull import selection as selections
from evershard._torch.pull.selection import Index, find_selection

ROWS = 300


def ids(*shape):
    return torch.randint(ROWS, shape)


def padded(samples, length):
    return ids(samples, length) * (torch.arange(length) >= torch.randint(3, length, (samples, 1)))


#: Inputs of `n` samples and a sequence length of `s`, and the ids of a lookup.
SELECTIONS = {
    "column": (lambda n, s: ids(n, 5), lambda x: x[:, 3]),
    "range": (lambda n, s: ids(n, 9), lambda x: x[:, 2:5]),
    "picked": (lambda n, s: ids(n, 9), lambda x: x[:, [7, 0, 1, 4]]),
    "row": (lambda n, s: ids(2, n), lambda x: x[1]),
    "middle axis": (lambda n, s: ids(n, 3, s), lambda x: x[:, 1]),
    "last axis": (lambda n, s: ids(n, s, 3), lambda x: x[..., 1]),
    "block": (lambda n, s: ids(n, 4, 3), lambda x: x[:, 1:3, :2]),
    "all but the last": (padded, lambda x: x[:, :-1]),
    "all but the first": (padded, lambda x: x[:, 1:]),
    "last": (padded, lambda x: x[:, -1]),
    "transposed": (lambda n, s: ids(n, s), lambda x: x.T),
    "stacked": (lambda n, s: [ids(n), ids(n), ids(n)], lambda x: torch.stack([x[2], x[0]], 1)),
    "joined": (lambda n, s: [ids(n), ids(n, s)], lambda x: torch.cat([x[0], x[1].flatten()])),
    "appended": (lambda n, s: [ids(n), ids(n, s)], lambda x: torch.cat([x[1], x[0][:, None]], 1)),
    "repeated": (lambda n, s: ids(n), lambda x: x.repeat_interleave(3)),
    "floats": (lambda n, s: torch.cat([torch.rand(n, 2), ids(n, 4)], 1), lambda x: x[:, 3:].long()),
    "array": (lambda n, s: ids(n, 4).numpy().astype(np.uint16)[:, ::2], lambda x: torch.tensor(x[:, 1].tolist())),
    "offsets": (lambda n, s: [ids(n) // 2, ids(n) // 2], lambda x: torch.stack(x, 1) + torch.tensor([0, ROWS // 2])),
    "hashed": (lambda n, s: ids(n, s) * 1234567, lambda x: (x + 1) % ROWS),
}
TABLE = types.SimpleNamespace(num_embeddings=ROWS)


@pytest.mark.parametrize("kind", SELECTIONS)
@pytest.mark.parametrize("is_indexed", [False, True])
def test_a_selection_holds_for_other_sizes(kind, is_indexed):
    make, select = SELECTIONS[kind]
    torch.manual_seed(0)
    first = make(16, 10)
    wanted, index = select(first).numpy().ravel(), Index(Inputs(first))
    if is_indexed:
        assert find_selection(TABLE, ids(len(wanted)).numpy(), index) is None
    selection = find_selection(TABLE, wanted, index)

    def take(value):
        inputs = Inputs(value)
        inputs.read(selection.paths)
        return selection.take(inputs)

    for other in (make(16, 10), make(5, 10), make(40, 7)):
        assert take(other).ravel().tolist() == select(other).flatten().tolist()
    for other in (None, [], torch.tensor(3), {"x": first}, [ids(3), ids(4), ids(5)], ids(0, 0)):
        assert take(other) is None or take(other).dtype == np.int64


@pytest.mark.parametrize("is_hashed", [False, True])
@pytest.mark.parametrize("padding", [0, 16])
def test_searches_visit_each_of_many_features_only_a_few_times(monkeypatch, is_hashed, padding):
    torch.manual_seed(0)
    features = [np.pad(ids(30 + at % 5).numpy(), (padding, 0)) for at in range(100)]
    visits, runs = [], selections._runs
    monkeypatch.setattr(selections, "_runs", lambda *args: visits.append(1) or runs(*args))
    expected, module = prediction.Prediction(features, prediction.Plan()), nn.Embedding(ROWS, 1)
    for one in features:
        assert expected.learn(prediction.key_of(module, one * 7 % ROWS if is_hashed else one)) != is_hashed
    assert len(features) <= len(visits) <= 2 * len(features)


class Slotted:
    __slots__ = ("__item", "unset")

    def __init__(self, item):
        self.__item = item

    def __getitem__(self, name):
        return self.__item


class Guarded:
    """Its own code must not run, and it refers to itself and to a large dataset."""

    def __init__(self, item):
        vars(self).update(dataset=[[0] * 100] * 100_000, parent=self, fields={"item": item})

    def __getattr__(self, name):
        raise AssertionError(name)

    def __getitem__(self, name):
        return self.fields[name]


@pytest.mark.parametrize("container", [Slotted, Guarded, lambda item: UserDict(item=item)])
def test_ids_are_found_in_any_container(small, name, calls, container):
    module = est.convert(nn.Embedding(ROWS, 2), small, es.SGD(), name=name)
    for batch in est.pipeline(module, [container(ids(8)) for _ in range(6)]):
        module(batch["item"])
    assert calls.count("pull_many") == 2


def test_a_jagged_batch_is_read_without_a_change():
    class KeyedJaggedTensor(types.SimpleNamespace):
        def offsets(self):
            self.kept = torch.tensor([0, 2, 3, 3, 5])
            return self.kept

    features = KeyedJaggedTensor(values=lambda: torch.arange(5), keys=lambda: "ab", stride_per_key=lambda: [2, 2])
    found = {path: array.tolist() for path, array in Inputs([features]).arrays().items()}
    assert found == {(0, "a"): [0, 1, 2], (0, "b"): [3, 4]} and not hasattr(features, "kept")


class Ranker(nn.Module):
    def __init__(self):
        super().__init__()
        self.user, self.item, self.position = (nn.Embedding(ROWS, 2) for _ in range(3))

    def forward(self, user, item):
        return (self.user(user) * self.item(item) + self.position(torch.arange(len(user)))).sum(1)

    @torch.enable_grad()
    def loss(self, batch):
        return (self.item(batch["other"]).sum(1) - self(batch["user"], batch.pop("item"))).sigmoid().mean()

    def rows(self, user, item, between):
        first = self.user(user)
        between()
        return first, self.item(item)

    def fit(self, loader, between):
        return [(self.user(x), between(), self.item(y)) for x, y in est.pipeline(self, loader)]


def batches(count):
    torch.manual_seed(0)
    return [{key: ids(8) for key in ("user", "item", "other")} for _ in range(count)]


@pytest.mark.parametrize("is_previewed", [True, False])
def test_a_method_takes_one_round_trip(small, name, is_previewed):
    ours, plain = pair(small, name, Ranker)
    loaders = {ours: iter(est.pipeline(ours, batches(8) if is_previewed else (one for one in batches(8))))}
    loaders[plain], trips = iter(batches(8)), []

    def loss_of(model, step):
        est.timings(reset=True)
        loss = model.loss(next(loaders[model]))
        # Waiting for the preview's background work counts as a pull too.
        trips.extend([est.timings()["pull"]["calls"] - is_previewed] * (model is ours))
        return loss

    train(ours, plain, loss_of, 8)
    loaders[ours].close()
    assert trips[4:] == [1] * 4


def test_each_call_of_a_method_sees_other_clients_writes_and_pulls_only_its_rows(small, name):
    model = est.convert(Ranker(), small, es.SGD(), name=name)
    with es.connect(small.endpoints) as other:
        table, pulled = other.table(model.item.table.name), []
        for step, batch in enumerate(est.pipeline(model, (torch.randperm(ROWS)[:32].view(4, 8) for _ in range(6)))):
            before = small.stats()["rows_pulled"]
            for half, (user, item) in enumerate(batch.chunk(2)):
                table.assign(range(ROWS), np.full((ROWS, 2), 2 * step + half))
                assert (model.rows(user, item, lambda: None)[1] == 2 * step + half).all()
            pulled.append(small.stats()["rows_pulled"] - before)
        assert pulled[-1] == 32

        def write():
            pulled.append(len(pulled))
            table.assign(range(ROWS), np.full((ROWS, 2), pulled[-1]))
            return pulled[-1]

        # Inside another pipeline, the method that runs the loop is itself wrapped.
        for _ in itertools.chain([0], est.pipeline(model, [0])):
            assert all((rows == value).all() for _, value, rows in model.fit(ids(6, 2, 8), write))


@pytest.mark.parametrize("change", ["assign", "step", "tick", "other rank"])
def test_a_method_sees_changes_between_its_lookups(small, name, change, monkeypatch):
    model = est.convert(Ranker(), small, es.SGD(lr=1), name=name)
    nn.init.zeros_(model.item.weight)
    table, everything = model.item.table, np.ones((ROWS, 2), np.float32)
    with es.connect(small.endpoints) as other, small.job(name, 1).worker(0) as worker:
        optimizer = est.Optimizer(model, worker if change == "tick" else None)
        if change == "other rank":
            once = lambda _: other.table(table.name).push(range(ROWS), -everything)  # noqa: E731
            monkeypatch.setattr(optimizer, "table_ranks", lambda: types.SimpleNamespace(once=once, on_all=bool))
        between = {
            "assign": lambda: table.assign(range(ROWS), everything * (step + 1)),
            "step": optimizer.step,
            "tick": worker.tick,
            "other rank": lambda: model.item.weight.data.add_(1),
        }[change]
        for step, (user, item) in enumerate(est.pipeline(model, ids(6, 2, 8))):
            model.item.weight.grad = -torch.from_numpy(everything)
            if change == "tick":
                worker.push(table, range(ROWS), -everything)
            assert (model.rows(user, item, between)[1] == step + 1).all()


def test_the_wrappers_of_methods_stay_out_of_copies_and_end_with_the_loop(small, name):
    model = est.convert(Ranker(), small, es.SGD(), name=name)
    before = set(vars(model))
    for _ in est.pipeline(model, ids(2, 8)):
        assert "rows" in vars(model) and list(inspect.signature(model.rows).parameters) == ["user", "item", "between"]
        copies = [copy.copy(model), copy.deepcopy(model), pickle.loads(pickle.dumps(model)), est.materialize(model)]
        model.loss = print
        break
    assert all(set(vars(one)) <= before for one in copies)
    assert set(vars(model)) == {*before, "loss"} and model.loss is print


def test_a_finished_method_keeps_no_activations(small, name):
    model = est.convert(Ranker(), small, es.SGD(), name=name)
    for user, item in est.pipeline(model, ids(5, 2, 8)):
        local = lambda: None  # noqa: E731
        model.rows(user, item, local)
        local = weakref.ref(local)
        assert local() is None


def test_ids_that_are_not_found_are_logged_and_rarely_searched_for(small, name, calls, caplog, monkeypatch):
    caplog.set_level("INFO", "evershard")
    searches = []
    monkeypatch.setattr(prediction, "find_selection", lambda *args: searches.append(1) or find_selection(*args))
    model = est.convert(Ranker(), small, es.SGD(), name=name)
    for step, batch in enumerate(est.pipeline(model, batches(40))):
        calls.clear()
        model.user(batch["user" if step < 30 else "other"]), model.position(torch.arange(5)), model.item(ids(8))
        assert len(calls) == 1 or step < 3 or 30 <= step < 34
    assert len(searches) < 25
    (message,) = caplog.messages
    assert f"['{name}.item']" in message and "inputs=" in message


def test_older_pickles_learn_their_own_plan(small, name, calls):
    model = est.convert(Ranker(), small, es.SGD(), name=name)
    older = Lookahead.__new__(Lookahead)
    older.__setstate__({"module": model, "plan": [(model.user, (0,), None)]})
    for forward in (model, older):
        for _ in range(3):
            calls.clear()
            forward(ids(8), ids(8))
        assert calls == ["pull_many"]
