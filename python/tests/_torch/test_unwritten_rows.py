"""An id without a row: what the trainer, readers and copies give it, and whether a search finds it."""

import contextlib
import io
import subprocess
import sys

import numpy as np
import pytest
import torch
from test_run import team  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard import _search, table

# ruff: noqa: F811
RULE = es.Adagrad(lr=0.1)
OPEN = {"unbounded": True, "initializer": es.Normal(std=0.1), "admission": es.Admission(filter_freq=2)}
#: 1 and 3 get rows, 2 only a count, and 4 nothing.
SEEN = [torch.tensor([[1, 1], [2, 0]]), torch.tensor([[3, 3], [1, 0]])]
ASKED = torch.tensor([[1, 2], [4, 3], [0, 4]])


class Pair(nn.Module):
    def __init__(self):
        super().__init__()
        self.item = nn.Embedding(5, 3, padding_idx=0)
        self.history = nn.EmbeddingBag(5, 3, padding_idx=0)

    def forward(self, ids):
        return torch.cat([self.item(ids), self.history(ids)[:, None]], 1)


class Single(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Embedding(5, 3), nn.Identity())


def learn(run, ids):
    (run.model(ids) - 1).square().sum().backward()
    run.optimizer.step()
    run.optimizer.zero_grad()


@pytest.mark.parametrize(("kind", "resident"), [(Pair, True), (Single, False)])
def test_every_reader_scores_a_new_id_as_zeros(team, tmp_path, kind, resident):
    with est.Run(team, "items", kind(), RULE, convert=OPEN, resident=resident, harmless=["*"]) as run:
        for ids in run.batches([*SEEN, None]):
            if ids is not None:
                learn(run, ids)
                continue
            with torch.no_grad():
                inside = [run.model.eval()(ASKED) for _ in range(2)]
        # Validation often omits no_grad().
        after = run.model(ASKED)
    team.checkpoint(tmp_path.as_uri(), "last")
    saved = est.load(tmp_path.as_uri(), "items", kind(), checkpoint="last", namespace=team.namespace)
    readers = [est.load(team, "items", kind(), consistency=level) for level in ("leader", "any")]
    expected = run.materialize()(ASKED)
    assert expected[0, 0].all() and not expected[0, 1].any() and not expected[1, 0].any()
    with torch.no_grad():
        outputs = [model(ASKED) for model in (saved, *readers) for _ in range(2)]
        first = next(readers[0].children())
        assert torch.equal(first.weight[ASKED[:2]], expected[:2, :2])
        assert first.train()(ASKED[:2]).all()
    for found in (*inside, after, *outputs):
        torch.testing.assert_close(found, expected, atol=1e-7, rtol=0)


@pytest.mark.parametrize("kind", [Pair, Single])
def test_an_evaluation_pulls_its_rows_once(team, monkeypatch, kind):
    with est.Run(team, "items", kind(), RULE, convert=OPEN) as run:
        for ids in run.batches(SEEN):
            learn(run, ids)
    expected = run.materialize().eval()(ASKED)
    reader = est.load(team, "items", kind())
    # The request that asks which rows exist has brought them.
    monkeypatch.delattr(es.Cluster, "pull_many")
    with torch.no_grad():
        for _ in range(3):
            torch.testing.assert_close(reader(ASKED), expected, atol=1e-7, rtol=0)


def test_training_in_eval_mode_starts_from_the_initial_values(team):
    def train(name, mode):
        with est.Run(team, name, Pair().train(mode), RULE, convert=OPEN, fresh=True) as run:
            for ids in run.batches(SEEN):
                learn(run, ids)
        return run.materialize().state_dict()

    torch.testing.assert_close(train("items", False), train("items", True), atol=0, rtol=0)


@pytest.mark.parametrize("resident", [True, False])
def test_an_evaluation_directly_after_the_step_sees_its_new_rows_or_raises(team, resident):
    with est.Run(team, "items", Pair(), RULE, convert=OPEN, resident=resident) as run:
        for ids in run.batches(SEEN):
            learn(run, ids)
            refusal = contextlib.nullcontext() if resident else pytest.raises(RuntimeError, match="top of the loop")
            with torch.no_grad(), refusal:
                assert run.module.eval().item(torch.tensor([1, 2, 3])).any(1).tolist() == [True, False, run.batch == 1]
            run.module.train()


def test_a_bounded_table_keeps_its_initial_values(team):
    options = {**OPEN, "unbounded": False}
    with est.Run(team, "items", Single(), RULE, convert=options) as run:
        for ids in run.batches(SEEN):
            learn(run, ids)
    with torch.no_grad():
        assert (found := run.module.eval()(ASKED)).all() and torch.equal(found, run.materialize()(ASKED))


def test_a_saved_model_names_only_its_plain_classes(team):
    model, file = est.convert(Pair(), team, RULE), io.BytesIO()
    state = torch.get_rng_state()
    torch.save(model, file)
    with torch.serialization.safe_globals([Pair, nn.Embedding, nn.EmbeddingBag]):
        loaded = torch.load(io.BytesIO(file.getvalue()))
    assert torch.equal(state, torch.get_rng_state())
    assert torch.equal(loaded(ASKED), model(ASKED)) and repr(loaded) == repr(Pair())


def ordered(rows, queries, metric):
    """The keys by which a search orders the rows, from the lowest up."""
    rows, queries = np.asarray(rows, np.float64), np.asarray(queries, np.float64)
    if metric == "l2":
        return np.linalg.norm(rows - queries[:, None], axis=2)
    if metric == "cosine":
        rows = rows / np.maximum(np.linalg.norm(rows, axis=1, keepdims=True), 1e-300)
        queries = queries / np.linalg.norm(queries, axis=1, keepdims=True)
    return -(queries[:, None] * rows).sum(2)


def trained_catalogue(team, device, size=60):
    model = nn.Sequential(nn.Embedding(size, 3, padding_idx=7, device=device))
    with est.Run(team, "shop", model, RULE, stage=str(size)) as run:
        for ids in run.batches([torch.arange(10)]):
            learn(run, ids)
    return run


@pytest.mark.parametrize("metric", ["dot", "cosine", "l2"])
@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_a_search_covers_exactly_the_items(team, monkeypatch, device, metric):
    monkeypatch.setattr(table, "_PIECE_VALUES", 75)
    monkeypatch.setattr(_search, "_BLOCK_QUERIES", 2)
    monkeypatch.setattr(_search, "_BLOCK_VALUES", 33)
    run, queries = trained_catalogue(team, device), np.random.default_rng(0).standard_normal((5, 3), np.float32)
    own, by_name = run.module[0].table, team.table("shop.0")
    own.assign([20, 30, 40], own.pull([3, 3, 3]))
    keys = ordered(run.materialize()[0].weight.detach(), queries, metric)
    keys[:, 7] = np.inf
    seen = [[at, 30] for at in range(5)]
    np.put_along_axis(keys, np.array(seen), np.inf, 1)
    wanted = np.argsort(keys, 1, kind="stable")[:, :57]
    for beyond in ([], [60, 61, -5]):
        own.assign(beyond, 10 * queries[: len(beyond)])
        for handle in (own, by_name):
            ids, scores = handle.top_k(queries, 60, metric=metric, exclude=seen)
            np.testing.assert_array_equal(ids, np.pad(wanted, [(0, 0), (0, 3)], constant_values=-1))
            np.testing.assert_allclose(abs(scores[:, :57]), abs(np.take_along_axis(keys, wanted, 1)), atol=1e-5)
            assert np.isnan(scores[:, 57:]).all()
            np.testing.assert_array_equal(handle.top_k(queries, 4, metric=metric, exclude=seen)[0], wanted[:, :4])
    ranks = [by_name.rank(queries, wanted[:, place], metric=metric, exclude=seen) for place in range(57)]
    np.testing.assert_array_equal(ranks, np.arange(57)[:, None].repeat(5, 1))
    assert by_name.rank(queries[:2], [7, 60], metric=metric).tolist() == [59, 59]
    written = set(own.top_k(queries[0], 60, written_only=True)[0].tolist())
    assert written == ({*range(10), 20, 30, 40, -1} if device == "meta" else {*range(60), -1}) - {7}


def test_a_handle_follows_the_stages_without_pytorch(team):
    trained_catalogue(team, "meta")
    handle = team.table("shop.0")
    assert handle.rank([1, 1, 1], 7) == 59
    trained_catalogue(team, "meta", 70)
    assert handle.rank([1, 1, 1], 7) == 69
    script = f"""import sys, evershard as es
ids, _ = es.connect({team.endpoints}, namespace={team.namespace!r}).table("shop.0").top_k([1, 1, 1], 80)
assert set(ids) == {{*range(-1, 70)}} - {{7}} and "torch" not in sys.modules"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)


def test_ranks_in_a_table_of_any_ids(team):
    items = team.create_table("items", 2)
    items.assign([-4, 9, 2**40, 5], [[3, 0], [2, 0], [1, 0], [2, 0]])
    queries = np.tile([1.0, 0.0], (2, 3, 1))
    assert items.rank(queries, [[-4, 5, 9], [2**40, 77, 9]]).tolist() == [[0, 1, 2], [3, 4, 2]]
    assert items.rank(queries[0], [9, 9, -4], exclude=[9, -4]).tolist() == [1, 1, 0]
    assert items.rank(np.zeros((0, 2)), []).shape == (0,)
    for error, arguments in (
        (es.LengthMismatch, {"ids": [1]}),
        (es.WrongDim, {"queries": np.ones((3, 3))}),
        (es.NonFiniteGradient, {"queries": np.full((3, 2), np.nan)}),
        (es.InvalidArgument, {"metric": "l1"}),
    ):
        with pytest.raises(error):
            items.rank(**{"queries": queries[0], "ids": [1, 2, 3], **arguments})
