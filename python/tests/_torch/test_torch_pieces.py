"""Operations on a table above `max_pull_bytes` give PyTorch's results, a few rows at a time."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional

import evershard as es
import evershard.torch as est
from evershard import _summaries
from evershard._torch.grad import pieces

ROWS, DIM, LIMIT = 300, 8, 4000
GENERATOR = torch.Generator().manual_seed(0)
NAMES = {
    "torch": torch,
    "F": functional,
    "few": torch.randn(3, DIM, generator=GENERATOR),
    "many": torch.randn(2, 20, DIM, generator=GENERATOR),
    "each": torch.randn(ROWS, generator=GENERATOR),
}
READS = """
w.norm(dim=1); w.norm(); w.norm(1, 0); torch.norm(w, float("inf")); w.norm(p=0); w.norm(p=-2, dim=(0, 1), keepdim=True)
torch.linalg.norm(w); torch.linalg.norm(w, dim=-1); torch.linalg.vector_norm(w, 3, 0); w.T.norm(dim=0)
w.isnan().any(); w.isfinite().all(); (w > 2).any(0); (w > 0).float().mean(); (w == 0).all(1); w.count_nonzero()
w.sum(); w.mean(0); w.T.mean(1, True); w.mean(1); w.data.std(); w.var(0); w.std(False); w.var(1, correction=2)
w.abs().max(); w.min(); w.max(0); w.min(dim=0, keepdim=True); w.max(1); w.argmax(0); w.T.argmin(1); w.amax((0, 1))
w.topk(20, 0); w.topk(1); w.T.topk(3, largest=False); w.logsumexp(0); w.square().sum(1).sqrt() + each
w[1:].mean(0); w[5::2, 1:4].sum(); w[:, 2].clone(); w[None].sum((0, 1)); (w - w[3]).norm(dim=1); (w[1:] - w[:-1]).std()
few @ w.T; w @ few[0]; w @ few.T; torch.mm(few, w.t()); F.linear(few, w, each); torch.cdist(few, w); few[0] @ w.T
(many @ w.T).topk(5); (many @ w.T).logsumexp(-1); (many @ w.T > many[..., :1]).sum(-1); (many @ w.T)[:, :, 7:9].clone()
(many @ w.T).masked_fill(each > 0, -9).argmax(2); (many @ w.T).mean((0, 1)); (w @ many.mT).amax(1)
few @ F.normalize(w).T; F.normalize(w, dim=-1)[torch.tensor([9, 3, 9])]; F.cosine_similarity(w, few[:1])
(w / w.norm(dim=1, keepdim=True).clamp(min=1)).mean(0); (1 - 2 * w**2).sum(0); torch.where(w > 0, w, 0).sum()
w.softmax(1).sum(0); w.double().sum(); w.bfloat16().mean(0); torch.max(w, few[0]).min(); w.renorm(2, 0, 1).norm()
"""
WRITES = """
w.clamp_(-1, 1); w.data.div_(w.norm(dim=1, keepdim=True) + 1); w.copy_(F.normalize(w)); w.renorm_(2, 0, 0.5)
w.data = F.normalize(w.data, p=1); w[10:] *= 3; w[:, 1] = each; w.T.add_(each); w[3::2] = few[1]; w.zero_()
"""
REFUSED = """
w.clone(); w.T @ w; w.median(); w.softmax(0); w.argmax(); torch.linalg.norm(w, 2); w.abs().numpy(); w.topk(8)
w.abs().clamp_(0, 1); w[1:].copy_(2 * w[:-1]); torch.where(w); w[each > 0] = 0; F.normalize(w, dim=0)
"""
SUMMARIES = """
w.norm(dim=1); w.norm(2, -1, True); w.T.norm(dim=0, keepdim=True); w.norm(); torch.linalg.vector_norm(w, dim=0)
w.sum(); w.sum(1); w.mean(0); w.mean(1); w[1::2].mean(); w.T.mean(1, True); w.min(); w.max(); w.amin(0); w.amax(1)
w.isnan().any(); torch.isfinite(w).all(1); w.T.isinf().sum()
"""


def cases(text):
    return [one.strip() for line in text.strip().splitlines() for one in line.split(";")]


@pytest.fixture
def pair(small, name):
    plain = nn.Embedding(ROWS, DIM, padding_idx=4)
    return est.convert(copy.deepcopy(plain), small, es.SGD(lr=0.1), name=name, max_pull_bytes=LIMIT), plain


def test_reads_give_the_results_of_pytorch_in_bounded_pulls(pair, small, monkeypatch):
    sizes, pull = [], es.Cluster.pull_many
    monkeypatch.setattr(es.Cluster, "pull_many", lambda own, asked: sizes.append(len(asked[0][1])) or pull(own, asked))
    for text in cases(READS):
        found, expected = (eval(text, NAMES, {"w": module.weight}) for module in pair)
        assert type(found) is type(expected), text
        torch.testing.assert_close(found, expected, atol=1e-4, rtol=2e-4, msg=lambda error: f"{text}: {error}")  # noqa: B023
    assert 4 * DIM * max(sizes) <= LIMIT


@pytest.mark.parametrize("kind", ["uploaded", "unwritten", "zero padding", "16 bits"])
def test_the_servers_reduce_rows_to_the_bits_that_pulls_give(small, name, monkeypatch, kind):
    if kind in ("zero padding", "16 bits"):
        table = small.create_table(name, DIM, es.SGD(lr=0.1), dtype="bfloat16" if kind == "16 bits" else "float32")
        module = est.Embedding(ROWS, DIM, table=table, padding_idx=5)
        table.assign(range(ROWS), 1 + torch.rand(ROWS, DIM))
        est.Optimizer(module)
        module.weight_handle.max_bytes = LIMIT
    else:
        plain = nn.Embedding(ROWS, DIM, device="meta" if kind == "unwritten" else "cpu")
        module = est.convert(plain, small, es.SGD(lr=0.1), name=name, max_pull_bytes=LIMIT)
    local = module(torch.arange(ROWS)).detach()
    sizes, pull = [], es.Cluster.pull_many
    monkeypatch.setattr(es.Cluster, "pull_many", lambda own, asked: sizes.append(len(asked[0][1])) or pull(own, asked))
    monkeypatch.setattr(pieces, "_SUMMARY_IDS", 128)
    found = {text: eval(text, NAMES, {"w": module.weight}) for text in cases(SUMMARIES)}
    assert max(sizes) == 2
    # The servers answer only for the first rows.
    of_rows = _summaries.of_rows
    monkeypatch.setattr(_summaries, "of_rows", lambda *args: None if args[1][0] > 5 else of_rows(*args))
    for text, result in found.items():
        torch.testing.assert_close(result, eval(text, NAMES, {"w": local}), atol=1e-4, rtol=1e-5, msg=text)
        assert torch.equal(result, eval(text, NAMES, {"w": module.weight})), text


@pytest.mark.parametrize("value", [float("nan"), float("-inf")])
def test_a_value_that_is_not_finite_is_found(pair, monkeypatch, value):
    """The servers store none, but a run may hold one until its commit."""
    module, plain = pair
    plain.weight.data[200, 3] = value
    source = type(module.weight.source)
    monkeypatch.setattr(source, "read_piece", lambda _, ids: plain.weight.data[ids.astype(int)])
    monkeypatch.setattr(source, "summarize", lambda own, ids, summary: summary.of_piece(own.read_piece(ids).numpy()))
    for text in cases(SUMMARIES):
        found, expected = (eval(text, NAMES, {"w": one.weight}) for one in pair)
        torch.testing.assert_close(found, expected, atol=1e-4, rtol=1e-5, equal_nan=True, msg=text)


@torch.no_grad()
def test_writes_change_each_piece(pair):
    for text in cases(WRITES):
        for module in pair:
            exec(text, NAMES, {"w": module.weight})
        torch.testing.assert_close(est.materialize(pair[0]).weight, pair[1].weight, msg=text)


@torch.no_grad()
def test_what_needs_all_rows_at_once_raises(pair):
    module, plain = pair
    for text in cases(REFUSED):
        with pytest.raises(es.TooLarge, match="max_pull_bytes"):
            exec(text, NAMES, {"w": module.weight})
    with pytest.raises(RuntimeError, match="cannot broadcast"):
        module.weight * torch.ones(ROWS + 1, 1)
    assert torch.equal(est.materialize(module).weight, plain.weight)


@pytest.mark.parametrize("text", ["w.norm()", "(w * 2)[3].sum()", "(query @ w.detach().T).sum()"])
def test_a_gradient_is_refused_and_not_dropped(pair, text):
    query = torch.ones(20, DIM, requires_grad=True)
    loss = eval(text, {"w": pair[0].weight, "query": query}) + query.sum()
    with pytest.raises(es.TooLarge, match="sampled softmax"):
        loss.backward()


@pytest.mark.parametrize("change", ["step", "write", "assign"])
def test_a_result_that_was_not_stored_never_shows_later_rows(pair, change):
    module, plain = pair
    optimizer, factors = est.Optimizer(module), torch.ones(ROWS, 1)
    earlier = module.weight.detach() * factors
    factors.zero_()
    torch.testing.assert_close(earlier.sum(0), plain.weight.sum(0))
    if change == "step":
        module(torch.tensor([1])).sum().backward()
        optimizer.step()
    elif change == "write":
        module.weight.data[1] = 0
    else:
        module.table.assign([1], torch.zeros(1, DIM))
    with pytest.raises(es.TooLarge, match="has changed since"):
        earlier.sum()


@pytest.mark.parametrize("resident", [True, False])
def test_a_reduction_in_a_run_sees_each_step_and_write(small, name, resident):
    plain = nn.Embedding(ROWS, DIM)
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    options = {"convert": {"max_pull_bytes": LIMIT}, "resident": resident, "harmless": ["*"]}

    def compare():
        torch.testing.assert_close(run.module.weight.norm(dim=1), plain.weight.norm(dim=1))
        torch.testing.assert_close(run.module.weight.mean(0), plain.weight.mean(0))

    def write(ids, value):
        run.module.weight.data[ids] = plain.weight.data[ids] = value
        compare()

    with est.Run(small, name, copy.deepcopy(plain), es.SGD(lr=0.1), **options) as run:
        for ids in run.batches(torch.arange(ROWS).view(-1, 3).T):
            compare()
            write(ids[:5], 1)
            for model, one in ((run.model, run.optimizer), (plain, optimizer)):
                one.zero_grad()
                model(ids).square().sum().backward()
                one.step()
            compare()
            write(ids[5:9], -2)
        compare()
