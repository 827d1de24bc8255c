"""convert() and materialize() against the original model."""

import copy
import gc
import io
import pickle
import sys
import time
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch_models import ADAGRAD, DIM, ROWS, Net, assert_same, batch, learn, on_ranks, pair, train

import evershard as es
import evershard.torch as est
from evershard import _many_tables, initialize_once
from evershard._torch.tables import upload


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("Embedding", {"padding_idx": 3}),
        ("Embedding", {"sparse": True}),
        ("Embedding", {"max_norm": 1.5, "norm_type": 1.0}),
        ("Embedding", {"scale_grad_by_freq": True}),
        ("EmbeddingBag", {"mode": "max", "padding_idx": -2}),
        ("EmbeddingBag", {"mode": "sum", "max_norm": 1.0}),
    ],
)
def test_options_match(small, name, kind, options):
    torch.manual_seed(0)
    weight = torch.randn(ROWS, DIM)
    ours, plain = pair(
        small, name, lambda: getattr(nn, kind).from_pretrained(weight.clone(), False, **options)
    )
    built = getattr(est, kind).from_pretrained(
        weight, False, table=f"{name}b", cluster=small, optimizer=ADAGRAD, **options
    )
    assert isinstance(est.convert(ours, small, ADAGRAD, name=name), type(plain))
    for module in (ours, built):
        train(module, copy.deepcopy(plain), lambda model, step: model(batch(step)).sin().sum())


def test_frozen_weights_stay(small, name):
    ours, plain = pair(small, name)
    for model in (ours, plain):
        model.user.weight.requires_grad = False
        model.eval()
    train(ours, plain, lambda model, step: model(batch(step)))
    pretrained = partial(est.Embedding.from_pretrained, table=name, cluster=small)
    assert not pretrained(torch.ones(2, 2))([1]).requires_grad
    with pytest.raises(es.Conflict, match="if_exists='resume'"):
        pretrained(torch.zeros(2, 2))
    assert pretrained(torch.zeros(2, 2), if_exists="resume")([1]).tolist() == [[1, 1]]


def test_dtype_follows_to(small, name):
    ours, plain = pair(small, name)
    train(ours.double(), plain.double(), lambda model, step: model(batch(step)))
    assert (
        est.Embedding(table=ours.user.table, device="cpu", dtype=torch.bfloat16)([1]).dtype == torch.bfloat16
    )


def test_a_step_is_one_pull_and_one_push(small, name, calls):
    ours, _ = pair(small, name)
    ours(batch(0))
    calls.clear()
    learn(ours, ours(ids=batch(1)))
    assert calls == ["pull_many", "push_many"]


def test_wrong_predictions_and_failed_calls_leave_no_stale_rows(small, name):
    class Shifting(Net):
        def forward(self, ids, shift=0, first=lambda: None):
            first()
            return super().forward((ids + shift) % ROWS)

    ours, plain = pair(small, name, Shifting)
    train(ours, plain, lambda model, step: model(batch(step) + 100 * (step == 4), step % 2 * (step < 3)), 6)
    ours(batch(9))
    with pytest.raises(ZeroDivisionError):
        ours(batch(9), 0, lambda: 1 / 0)
    with es.connect(small.endpoints) as other:
        other.table(ours.user.table.name).clear()
    torch.testing.assert_close(ours(batch(9)), est.materialize(ours)(batch(9)))
    assert ours(batch(9), 0, ours.item.table.clear) == ours(batch(9))


def test_all_ranks_convert_and_a_restart_keeps_trained_rows(small, name, monkeypatch):
    monkeypatch.setattr(upload, "CHUNK_VALUES", 2 * DIM)

    def start(rank):
        with es.connect(small.endpoints) as cluster:
            model = nn.Embedding.from_pretrained(torch.full((ROWS, DIM), 100.0 * rank), freeze=False)
            est.convert(model, cluster, es.SGD(lr=1.0), name=name, if_exists="resume")
            learn(model, model(torch.arange(ROWS)).sum())

    on_ranks(4, start)
    start(9)
    assert np.unique(small.table(name).pull(np.arange(ROWS))).tolist() in ([-5], [95], [195], [295])
    assert not [job for job in small.jobs() if job["name"].startswith("evershard.")]
    grown = est.convert(nn.Embedding(ROWS + 1, DIM), small, es.SGD(lr=1.0), name=name, if_exists="resume")
    assert grown([0])[0, 0] % 100 == 95 and grown([ROWS]).any()
    with pytest.raises(es.Conflict):
        est.convert(nn.Embedding(ROWS, DIM), small, ADAGRAD, name=name)


def test_an_interrupted_initialization_is_repeated(small, name, monkeypatch):
    table, written = small.create_table(name, 1), []
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(initialize_once, "LEASE_SECONDS", 2.0)
        initialize_once.initialize_once(table, lambda: False, [lambda: 1 / 0])
    for _ in range(2):
        initialize_once.initialize_once(table, lambda: True, [lambda: written.append(1)])
    assert written == [1]


def many_tables(value, count=6):
    rows = (torch.full((ROWS, DIM), float(value)) for _ in range(count))
    return nn.ModuleList(nn.Embedding.from_pretrained(one, freeze=False) for one in rows)


def values_in(cluster, name, count=6):
    return [np.unique(cluster.table(f"{name}.{at}").pull(np.arange(ROWS))).tolist() for at in range(count)]


def test_a_model_takes_one_lock(name, monkeypatch):
    joined, join = [], es.Job.worker
    monkeypatch.setattr(es.Job, "worker", lambda job, rank: joined.append(job.name) or join(job, rank))
    # No other test may create a table between these.
    with es.local(nodes=1, shards=2) as cluster:
        for value in (1, 2):
            est.convert(many_tables(value), cluster, ADAGRAD, name=name, if_exists="resume")
        assert len(joined) == 1 and values_in(cluster, name) == [[1]] * 6


def test_workers_with_overlapping_tables_do_not_upload_over_training(small, name, monkeypatch):
    monkeypatch.setattr(upload, "CHUNK_VALUES", 2 * ROWS * DIM)
    chosen = [range(6), range(4), range(2, 6), range(3, 4)]
    for at in range(6):
        small.create_table(f"{name}.{at}", DIM, es.SGD(lr=1.0))
    assign = _many_tables.assign
    monkeypatch.setattr(_many_tables, "assign", lambda items: time.sleep(0.05) or assign(items))

    def start(rank):
        with es.connect(small.endpoints) as cluster:
            model, others = many_tables(100 * rank), [str(at) for at in range(6) if at not in chosen[rank]]
            est.convert(model, cluster, es.SGD(lr=1.0), name=name, if_exists="resume", exclude=others)
            cluster.push_many([(model[at].table, np.arange(ROWS), np.ones((ROWS, DIM))) for at in chosen[rank]])

    on_ranks(4, start)
    for at, values in enumerate(values_in(small, name)):
        users = [rank for rank in range(4) if at in chosen[rank]]
        assert values in [[100 * rank - len(users)] for rank in users]


def test_an_interrupted_upload_of_many_tables_is_completed(small, name, monkeypatch):
    assign = _many_tables.assign
    est.convert(many_tables(1, 1), small, ADAGRAD, name=name)

    def lose_a_message(items):
        assign([(table, ids[ids > 0], rows[ids > 0]) for table, ids, rows in items])
        if any(0 in ids for _, ids, _ in items):
            raise ZeroDivisionError

    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(initialize_once, "LEASE_SECONDS", 1.5)
        patch.setattr(_many_tables, "assign", lose_a_message)
        est.convert(many_tables(1), small, ADAGRAD, name=name, if_exists="resume")
    with pytest.raises(es.Conflict, match="lacks some"):
        est.convert(many_tables(1), small, name=name)
    small.table(f"{name}.0").remove([5])
    est.convert(many_tables(1), small, ADAGRAD, name=name, if_exists="resume")
    assert values_in(small, name) == [[0, 1]] + [[1]] * 5
    assert not [job for job in small.jobs() if job["name"].startswith("evershard.")]


@pytest.mark.parametrize("has_row", [False, True])
def test_an_upload_reads_only_a_table_that_has_rows(small, name, monkeypatch, has_row):
    monkeypatch.setattr(upload, "CHUNK_VALUES", 2 * DIM)
    table, pulled, pull = small.create_table(f"{name}.0", DIM, ADAGRAD), [], _many_tables.existing
    if has_row:
        table.assign([3], np.full((1, DIM), 7))
    with monkeypatch.context() as patch:
        patch.setattr(_many_tables, "existing", lambda asked: pulled.extend(asked) or pull(asked))
        est.convert(many_tables(1, 1), small, ADAGRAD, name=name, if_exists="resume")
    assert values_in(small, name, 1) == [[1, 7] if has_row else [1]]
    assert any(3 in ids for _, ids in pulled) == has_row


def test_no_start_or_refresh_looks_up_each_table(small, name, monkeypatch):
    """Each such lookup fetches the descriptions of all tables."""
    looked_up, look_up = [], es.Cluster.table
    monkeypatch.setattr(es.Cluster, "table", lambda cluster, table: looked_up.append(table) or look_up(cluster, table))
    for steps in (2, 3):
        with es.connect(small.endpoints) as cluster, est.Run(cluster, name, many_tables(1), es.SGD(lr=1.0)) as run:
            scheduler = torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.5)
            for _ in run.epochs(steps):
                for ids in run.batches([torch.arange(ROWS)]):
                    sum(table(ids).sum() for table in run.model).backward()
                    run.optimizer.step()
                    run.optimizer.zero_grad()
                    scheduler.step()
    est.load(small, name, est.load(small, name, many_tables(0)))
    assert not [table for table in looked_up if table.startswith(f"{name}.")]
    assert values_in(small, name) == [[-0.75]] * 6


def test_a_conflict_is_found_before_a_table_is_created(small, name):
    small.create_table(f"{name}.4", DIM + 1)
    with pytest.raises(es.Conflict):
        est.convert(many_tables(1), small, ADAGRAD, name=name)
    assert [table for table in small.tables() if table.startswith(f"{name}.")] == [f"{name}.4"]


def test_the_meta_device_gets_pytorchs_distribution(small, name):
    def make(device):
        return nn.ModuleList(nn.Embedding(2000, 8, padding_idx=0, device=device) for _ in range(2))

    model = est.convert(make("meta"), small, ADAGRAD, name=name).to_empty(device="cpu")
    first, second = (module.weight for module in est.materialize(model))
    assert abs(first.mean()) < 0.05 and abs(first.std() - 1) < 0.05 and abs((first * second).mean()) < 0.05
    assert not first[0].any() and model[0].table.size() == 1
    with pytest.raises(es.Conflict, match="meta device"):
        est.convert(make("cpu"), small, ADAGRAD, name=name)
    _, plain = pair(small, name)
    for optimizer in (None, ADAGRAD):
        assert_same(est.convert(Net("meta"), small, optimizer, name=name, if_exists="resume").user, plain.user)


def test_what_cannot_move_stays_local(small, name):
    class Scaled(nn.Embedding):
        def forward(self, ids):
            return 2 * super().forward(ids)

    model = nn.Sequential(nn.Embedding(3, 2), nn.Linear(2, 3), Scaled(3, 2), nn.Embedding(3, 2))
    model[1].weight = model[0].weight
    with pytest.warns(UserWarning, match="stays local") as caught:
        est.convert(model, small, ADAGRAD, name=name, exclude=["3"])
    assert len(caught) == 2 and not any(isinstance(module, est.Embedding) for module in model)


def test_what_cannot_work_names_the_alternative(small, name):
    ours, _ = pair(small, name)
    tools = [torch.fx.symbolic_trace]
    if hasattr(torch.jit, "script"):
        tools += [torch.jit.script, lambda model: torch.jit.trace(model, batch(0))]
    # A strict export, the default of PyTorch 2.6, raises the compiler's own error.
    tools.append(lambda model: torch.export.export(model, (batch(0),), strict=False))
    for tool in tools:
        with pytest.raises(RuntimeError, match="materialize"):
            tool(ours)
        tool(est.materialize(ours))


def test_compile_matches(small, name):
    ours, plain = pair(small, name)
    compiled = {ours: torch.compile(ours, backend="aot_eager"), plain: plain}
    train(ours, plain, lambda model, step: compiled[model](batch(step)))
    ours, plain = pair(small, f"{name}-whole")
    penalty = {ours: torch.compile(lambda w: (w[batch(0)] @ w.T).mean(), backend="aot_eager")}
    penalty[plain] = lambda w: (w[batch(0)] @ w.T).mean()
    train(ours, plain, lambda model, step: penalty[model](model.item.weight))


class Looping(nn.Module):
    def __init__(self):
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(ROWS, DIM) for _ in range(3))
        self.layers = nn.ModuleList([nn.Sequential(nn.Linear(3 * DIM, 3), nn.ReLU(), nn.Linear(3, 2)), nn.Linear(2, 1)])

    def forward(self, ids):
        rows = []
        for column, table in enumerate(self.tables):
            rows.append(table(ids[:, column]))
        return self.layers[1](self.layers[0](torch.cat(rows, 1))).square().mean()


def test_calls_of_the_model_do_not_free_none(small, name):
    """Before Python 3.12, None counts its references, and the interpreter aborts when they reach 0."""
    ours, _ = pair(small, name)
    counts = []
    for _ in range(3):
        with torch.no_grad():
            for _ in range(100):
                ours(batch(0))
        gc.collect()
        counts.append(sys.getrefcount(None))
    assert counts[2] > counts[1] - 50


def test_lookups_in_a_loop_leave_the_layers_compiled(small, name):
    (ours, plain), nodes = pair(small, name, Looping), []
    compiled = {ours: torch.compile(ours, backend=lambda graph, _: nodes.extend(graph.graph.nodes) or graph.forward)}
    train(ours, plain, lambda model, step: compiled.get(model, model)(batch(step)))
    assert sum(node.target is nn.functional.linear for node in nodes) == 3
    # A copy has its own layers.
    copied = est.materialize(ours)
    nn.init.zeros_(ours.layers[1].weight)
    torch.testing.assert_close(copied(batch(0)), plain(batch(0)))


def wrappers():
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    found = {"module": nn.DataParallel, "_checkpoint_wrapped_module": checkpoint_wrapper}
    return {**found, "_orig_mod": partial(torch.compile, backend="eager")}


def tables_of(cluster, name):
    return {table.removeprefix(f"{name}.") for table in cluster.tables() if table.startswith(f"{name}.")}


def test_wrappers_do_not_rename_tables(small, name):
    expected = {"module.0", "module.1.weight", "module.1.bias", "module.1.running_mean", "module.1.running_var"}
    for wrap in (lambda module: module, *wrappers().values()):
        inner = nn.Sequential(nn.Embedding(ROWS, DIM), wrap(nn.BatchNorm1d(DIM)))
        model = est.convert(wrap(nn.ModuleDict({"module": inner})), small, ADAGRAD, name=name, if_exists="resume")
        est.DenseParameters(model, small, name, optimizer=ADAGRAD).pull()
        assert tables_of(small, name) == {*expected, "module.1.num_batches_tracked"}
        with pytest.raises(es.Conflict, match="already converted"):
            est.convert(nn.DataParallel(model), small, es.SGD(), name=name)


def test_tables_that_are_named_after_a_wrapper_are_resumed(small, name):
    for number, (part, wrap) in enumerate(wrappers().items()):
        prefix, plain = f"{name}-{number}", Net()
        first = est.convert(copy.deepcopy(plain), small, ADAGRAD, name=f"{prefix}.{part}")
        est.DenseParameters(first, small, f"{prefix}.{part}", optimizer=ADAGRAD).pull()
        before = tables_of(small, prefix)
        # Without its wrapper, "module" could be an ordinary attribute.
        for is_wrapped in {True, part == "module"}:
            inner = Net()
            model = wrap(inner) if is_wrapped else inner
            est.convert(model, small, ADAGRAD, name=prefix, if_exists="resume")
            est.DenseParameters(model, small, prefix, optimizer=ADAGRAD)
            torch.testing.assert_close(inner(batch(0)), plain(batch(0)))
        assert tables_of(small, prefix) == before


def test_a_plain_model_loads_a_state_that_has_the_rows(small, name):
    ours, _ = pair(small, name)
    learn(ours, ours(batch(0)))
    plain, state = Net(), ours.state_dict()
    plain.load_state_dict(state)
    assert_same(ours, plain)
    with pytest.raises(RuntimeError, match=r"user\._extra_state"):
        plain.load_state_dict({**state, "user._extra_state": torch.ones(3)})
    del state["user.weight"]
    with pytest.raises(RuntimeError, match=r"user\.weight"):
        plain.load_state_dict(state)


def test_saving_and_loading(small, name):
    ours, plain = pair(small, name)
    best, state = est.materialize(ours), copy.deepcopy(ours.state_dict())
    assert b"evershard" not in pickle.dumps(best) and best.item.weight is best.history.weight
    assert all(type(value) is torch.Tensor for value in state.values())
    learn(ours, ours(batch(0)))
    ours.load_state_dict(state)
    assert_same(ours, plain)
    learn(ours, ours(batch(0)))
    ours.load_state_dict(best.state_dict())
    assert_same(ours, plain)
    with small.job(name, 1).worker(0) as worker:
        est.Optimizer(ours, worker)
        file = io.BytesIO()
        torch.save(ours, file)
        clone = copy.deepcopy(ours)
    for model in (clone, torch.load(io.BytesIO(file.getvalue()), weights_only=False)):
        torch.testing.assert_close(model(batch(1)), plain(batch(1)))


def test_safetensors_takes_the_state(small, name):
    safetensors = pytest.importorskip("safetensors.torch")
    ours, plain = pair(small, name)
    saved = safetensors.save(ours.state_dict())
    learn(ours, ours(batch(0)))
    ours.load_state_dict(safetensors.load(saved))
    assert_same(ours, plain)


def test_a_state_fits_after_restoring_tables(binary, tmp_path):
    with es.local(1, 1) as cluster:
        ours, plain = pair(cluster, "model")
        dense = est.DenseParameters(ours, cluster, "dense", optimizer=ADAGRAD)
        state = ours.state_dict()
        cluster.checkpoint(tmp_path.as_uri(), "best")
        dense.pull()
        learn(ours, ours(batch(0)))
        cluster.restore(tmp_path.as_uri(), "best", tables=cluster.tables())
        ours.load_state_dict(state)
        assert_same(ours, plain)
