"""Ids that are on the accelerator: consecutive lookups share a wait, and each has the rows of its own moment."""

import copy
import ctypes

import pytest
import torch
from check_resident import learn, long_spans  # noqa: F401
from check_steps import assert_equal, batches, counted, weights_of, write_and_keep_version, write_to_storage
from on_device import DEVICE, traffic
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch_models import ADAGRAD, DIM, ROWS

import evershard as es
import evershard.torch as est
from evershard._evershard import plan_sums

pytestmark = pytest.mark.filterwarnings("ignore::evershard.errors.OptimizerWarning")
TABLES = 3


class Fields(nn.Module):
    """`between` gets the outputs so far and the ids, after the first lookup."""

    def __init__(self, computes=False):
        super().__init__()
        torch.manual_seed(0)
        self.bag = nn.EmbeddingBag(ROWS, DIM, mode="sum")
        self.tables = nn.ModuleList(nn.Embedding(ROWS, DIM, padding_idx=0) for _ in range(TABLES))
        self.head = nn.Linear(DIM * (TABLES + 1), 1)
        self.computes = computes

    def hashed(self, ids):
        return (ids * ids + 3) % ROWS if self.computes else ids

    def forward(self, ids, between=None):
        rows = [self.bag(self.hashed(ids))]
        if between is not None:
            between(self, rows, ids)
        rows += [table(self.hashed(ids[:, at])) for at, table in enumerate(self.tables)]
        return self.head(torch.cat(rows, 1)).square().mean()


@counted
@pytest.mark.usefixtures("long_spans")
@pytest.mark.parametrize("computes", [False, True])
def test_ids_on_the_device_take_one_wait_for_all_tables(small, name, computes):
    def train(title, place):
        model, totals = Fields(computes), []
        with est.Run(small, title, model, ADAGRAD, local=torch.optim.Adam, device=DEVICE, harmless=["totals"]) as run:
            for ids in run.batches(batches(TABLES)):
                given = ids.to(place)
                before = traffic["waits"]
                loss = run.model(given)
                totals.append(traffic["waits"] - before)
                loss.backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
        return weights_of(model), totals

    weights, waits = train(name, DEVICE)
    assert waits[2:] == [1, 1, 1]
    assert_equal(weights, train(f"{name}-host", "cpu")[0])


class Reversed(torch.autograd.Function):
    @staticmethod
    def forward(ctx, values):
        return values.view_as(values)

    @staticmethod
    def backward(ctx, grad):
        return -grad


def replacing(change):
    def between(model, rows, ids):
        rows[0] = change(rows[0])

    return between


def on_ids(write):
    return lambda model, rows, ids: write(ids)


def write_to_address(ids):
    """On the simulated device, a function of the C library is a custom kernel."""
    ctypes.memset(ids.data_ptr(), 0, ids.nbytes) if traffic is not None or ids.is_cpu else ids.zero_()


def read_address(model, rows, ids):
    copied = torch.empty(len(ids), DIM, device=ids.device)
    if traffic is not None or ids.is_cpu:
        ctypes.memmove(copied.data_ptr(), rows[0].data_ptr(), copied.nbytes)
        rows[0] = rows[0] + copied


def write_weight(model, rows, ids):
    model.bag.weight.data.mul_(0.5)


def look_up_without_gradients(model, rows, ids):
    with torch.no_grad():
        frozen = model.tables[0](ids[:, 1])
    rows[0] = rows[0] + frozen


def look_up_on_host(model, rows, ids):
    more = model.bag(torch.arange(len(ids)).view(-1, 1))
    rows[0] = rows[0] + more


def use_without_gradients(model, rows, ids):
    with torch.no_grad():
        rows[0].norm()


def without_torch_functions(model, rows, ids):
    """As in the ``__torch_function__`` of another tensor's class."""
    with torch._C.DisableTorchFunction():
        product = rows[0] * rows[0]
    rows[0] = product + rows[0].mul(2)


BETWEEN = {
    "data": on_ids(lambda ids: ids.data.add_(1)),
    "storage": on_ids(write_to_storage),
    "version": on_ids(write_and_keep_version),
    "kernel writes": on_ids(write_to_address),
    "kernel reads": read_address,
    "in place": replacing(torch.relu_),
    "function": replacing(Reversed.apply),
    "function and use": replacing(lambda rows: Reversed.apply(rows) + 3 * rows),
    "dispatch alone": without_torch_functions,
    "checkpoint": replacing(lambda rows: checkpoint(torch.sin, rows, use_reentrant=False)),
    "weight": write_weight,
    "no_grad lookup": look_up_without_gradients,
    "no_grad use": use_without_gradients,
    "host lookup": look_up_on_host,
}


@pytest.mark.parametrize("kind", BETWEEN)
def test_any_code_may_begin_to_run_between_two_lookups(small, name, kind):
    plain = Fields()
    ours = est.convert(copy.deepcopy(plain), small, es.SGD(lr=0.1), name=name).to(DEVICE)
    # PyTorch would read the changed ids in its backward pass.
    plain.bag.register_forward_pre_hook(lambda _, given: given[0].clone())
    optimizers = est.Optimizer(ours), torch.optim.SGD([*plain.bag.parameters(), *plain.tables.parameters()], 0.1)
    for step, ids in enumerate(batches(TABLES)[:4]):
        losses = []
        for model, device, optimizer in zip((ours, plain), (DEVICE, "cpu"), optimizers):
            losses.append(model((ids // 2).to(device), BETWEEN[kind] if step > 1 else None))
            losses[-1].backward()
            optimizer.step()
            optimizer.zero_grad()
        torch.testing.assert_close(*losses, check_device=False)
    torch.testing.assert_close(weights_of(ours), torch.cat([one.detach().flatten() for one in plain.parameters()]))


def deferring(cluster, name, between=None):
    """A model after its first calls, and ids for it."""
    model = est.convert(Fields(), cluster, ADAGRAD, name=name).to(DEVICE)
    ids = batches(TABLES)[0].to(DEVICE)
    for _ in range(2):
        model(ids, between)
    return model, ids


def test_an_output_is_a_plain_tensor_after_the_last_lookup(small, name):
    seen = []
    model, ids = deferring(small, name)
    model(ids, lambda _, rows, ids: seen.extend([type(rows[0]), rows[0]]))
    assert seen[0] is not torch.Tensor
    assert type(seen[1]) is torch.Tensor


@pytest.mark.parametrize("kind", ["native", "compiled"])
def test_code_that_needs_the_memory_of_an_output_gets_a_plain_tensor(small, name, kind):
    compiled = torch.compile(torch.sin, fullgraph=True, backend="eager")
    seen = []

    def between(model, rows, ids):
        seen.append(type(rows[0]))
        # Any native function of a library other than PyTorch and NumPy could read the tensor.
        compiled(rows[0]) if kind == "compiled" else plan_sums([])

    deferring(small, name, between)
    assert seen == [torch.Tensor] * 2


@counted
def test_a_stream_that_begins_to_wait_between_two_lookups_gets_the_first_output(small, name):
    from simulated import checking_streams

    streams, kept = torch.get_device_module(DEVICE), []
    side = streams.Stream()

    def between(model, rows, ids):
        side.wait_stream(streams.current_stream())
        kept.append(rows[0])

    model, ids = deferring(small, name)
    with checking_streams() as races:
        model(ids, between)
        with streams.stream(side):
            kept[0].neg()
        assert races == []


def test_an_id_out_of_range_raises_in_its_call(small, name):
    kept = []
    model, ids = deferring(small, name)
    expected = model(ids)
    with pytest.raises(IndexError, match="out of range"):
        model(ids + ROWS, lambda _, rows, ids: kept.extend(rows))
    with pytest.raises(RuntimeError, match="has no values"):
        kept[0].sum()
    assert_equal(model(ids), expected)


def test_a_new_write_to_a_table_between_two_lookups_raises_once(small, name):
    def assign(model, rows, ids):
        model.bag.table.assign([1], torch.ones(1, DIM))

    model, ids = deferring(small, name)
    with pytest.raises(RuntimeError, match="has changed before the output"):
        model(ids, assign)
    assert_equal(model(ids, assign), model(ids.cpu()))


def test_a_checkpointed_model_defers_nothing(small, name):
    def train(title, place):
        model = est.convert(Fields(), small, ADAGRAD, name=title).to(DEVICE)
        optimizer = est.Optimizer(model)
        scale = torch.ones(2, device=DEVICE, requires_grad=True)
        for ids in batches(TABLES)[:2]:
            checkpoint(model, ids.to(place), lambda *_: scale.exp(), use_reentrant=False).backward()
            optimizer.step()
        return weights_of(model)

    assert_equal(train(name, DEVICE), train(f"{name}-host", "cpu"))


def train_with_head(cluster, name, prepare):
    """`prepare` gets the model on the device. Each step commits, so the run's threads use the device meanwhile."""
    model = Fields()
    model.head = nn.Sequential(model.head, nn.Tanh(), nn.Linear(1, 1))
    with est.Run(cluster, name, model, ADAGRAD, local=torch.optim.Adam, device=DEVICE, harmless=["*"]) as run:
        prepare(model)
        for ids in run.batches([*batches(TABLES), *batches(TABLES, 1)]):
            learn(run, ids.to(DEVICE))
        vars(model.head).pop("forward", None)
    return weights_of(model)


@pytest.fixture
def frequent_commits(monkeypatch):
    monkeypatch.setattr("evershard._step.spans.Spans.is_due", lambda spans, steps: True)


@pytest.mark.usefixtures("frequent_commits")
@pytest.mark.parametrize("part", ["head", "model"])
def test_the_layers_after_the_lookups_compile_as_one_graph(small, name, part):
    calls = []

    def backend(graph, _):
        linears = [node.target for node in graph.graph.nodes].count(nn.functional.linear)
        return lambda *inputs: calls.append(linears) or graph(*inputs)

    def prepare(model):
        torch.compiler.reset()
        (model.head if part == "head" else model).compile(fullgraph=part == "head", backend=backend)

    weights = train_with_head(small, name, prepare)
    assert [count for count in calls if count] == [2] * 10
    assert_equal(weights, train_with_head(small, f"{name}-plain", lambda _: None))


def capture(model):
    torch.cuda.make_graphed_callables(model.head, (torch.zeros(8, DIM * (TABLES + 1), device=DEVICE).requires_grad_(),))


GRAPHS = {
    "make_graphed_callables": capture,
    "cudagraphs": lambda model: model.head.compile(fullgraph=True, backend="cudagraphs"),
    "reduce-overhead": lambda model: model.head.compile(fullgraph=True, mode="reduce-overhead"),
}


@pytest.mark.skipif(DEVICE.type != "cuda", reason="only CUDA has graphs")
@pytest.mark.usefixtures("frequent_commits")
@pytest.mark.parametrize("way", GRAPHS)
def test_the_layers_after_the_lookups_replay_as_cuda_graphs(small, name, way, monkeypatch):
    replays = []

    def replay(graph, original=torch.cuda.CUDAGraph.replay):
        replays.append(None)
        original(graph)

    torch.compiler.reset()
    monkeypatch.setattr(torch.cuda.CUDAGraph, "replay", replay)
    weights = train_with_head(small, name, GRAPHS[way])
    # The compiler runs the first of the ten steps without graphs.
    assert len(replays) >= 2 * 7
    assert_equal(weights, train_with_head(small, f"{name}-plain", lambda _: None))
