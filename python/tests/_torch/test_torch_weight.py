"""`.weight` and `.grad` of a converted model: every operation matches PyTorch, or raises and names the alternative."""

import copy
import io
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrize, prune
from torch_models import ADAGRAD, DIM, ROWS, adagrad, assert_same, batch, pair, train

import evershard as es
import evershard.torch as est

IDS = torch.tensor([3, 7, 7, 0, 19])
MASK = (torch.arange(ROWS) % 3 > 0)[:, None]


def as_complex(weight):
    return torch.view_as_complex(weight.view(len(weight), -1, 2))


# Differentiable reads of a weight.
READS = {
    "ids": lambda w: w[IDS],
    "negative ids": lambda w: w[torch.tensor([[-1, 2], [19, -20]])],
    "list": lambda w: w[[4, 4, 1]],
    "array": lambda w: w[np.array([5, 2])],
    "ids and columns": lambda w: w[IDS, 1:3],
    "elements": lambda w: w[IDS, IDS % DIM],
    "no ids": lambda w: w[IDS[:0]],
    "row": lambda w: w[5],
    "one id": lambda w: w[IDS[1]],
    "range": lambda w: w[2:11:3],
    "empty range": lambda w: w[4:4],
    "column": lambda w: w[:, 1],
    "mask": lambda w: w[MASK[:, 0]],
    "view of a view": lambda w: w[3:].T[1:, 2],
    "index_select": lambda w: w.index_select(0, IDS.int()),
    "columns": lambda w: torch.index_select(w, 1, IDS % DIM),
    "embedding": lambda w: functional.embedding(IDS, w, padding_idx=-13),
    "bags": lambda w: functional.embedding_bag(IDS, w, torch.tensor([0, 2]), mode="max"),
    "softmax": lambda w: functional.linear(w[IDS], w).log_softmax(1),
    "scores": lambda w: (w[IDS] @ w.T).topk(3).values,
    "norm": lambda w: w.norm(2),
    "twice": lambda w: w * w.detach() + w,
    "cat": lambda w: torch.cat([w[:2], w, w[7:9]]),
    "split": lambda w: torch.split(w, [5, 15])[1],
    "reshape": lambda w: w.T.reshape(-1) + w.view(-1),
    "expand": lambda w: w[3].expand(2, -1),
    "diagonal": lambda w: w[6:].diagonal(),
    "sparse": lambda w: torch.sparse.mm(torch.eye(ROWS).roll(1, 0).to_sparse(), w),
    "double": lambda w: w.double().float() + w.to("cpu"),
    "complex": lambda w: (as_complex(w[IDS]) @ as_complex(w).conj().T).imag,
    "complex range": lambda w: as_complex(w[3:])[2:9].imag * as_complex(w)[:7].abs(),
    "rows": lambda w: sum(row * at for at, row in enumerate(w)),
}
WRITES = {
    "normal": lambda w: nn.init.normal_(w, std=0.5),
    "xavier": lambda w: nn.init.xavier_uniform_(w.data),
    "orthogonal": lambda w: nn.init.orthogonal_(w),
    "copy": lambda w: w.copy_(torch.randn(ROWS, DIM)),
    "clamp": lambda w: w.data.clamp_(-0.5, 0.5),
    "row": lambda w: w[2].zero_(),
    "ids": lambda w: w.__setitem__(IDS.unique(), torch.randn(DIM)),
    "range": lambda w: w.data.__setitem__(slice(4, 6), w[8:10] * 2),
    "mask": lambda w: w.__setitem__(w > 0.8, 0.1),
    "column": lambda w: w.detach().T[1].mul_(0.5),
    "diagonal": lambda w: w.diagonal().fill_(1),
    "index_add": lambda w: w.index_add_(0, IDS, torch.randn(5, DIM)),
    "data": lambda w: setattr(w, "data", functional.normalize(w.data)),
    "out": lambda w: torch.tanh(w, out=w.data),
    "complex": lambda w: as_complex(w[5:])[1:4].mul_(1j),
    "imaginary": lambda w: as_complex(w.data)[7:].imag.zero_(),
    "rotations": lambda w: setattr(w, "data", torch.view_as_real(as_complex(w).sgn()).view(ROWS, DIM)),
    "foreach": lambda w: torch._foreach_mul_([w], 0.9),
    "vector": lambda w: nn.utils.vector_to_parameters(nn.utils.parameters_to_vector([w]).flip(0), [w]),
}
# Operations on a weight that has a gradient.
GRADS = {
    "read": lambda w: w.grad.clone(),
    "rows": lambda w: w.grad[IDS] + w.grad[1],
    "reductions": lambda w: torch.stack([w.grad.norm(), w.grad.max(), w.grad.mean(), w.grad.abs().min()]),
    "protect": lambda w: w.grad.__setitem__(slice(3), 0),
    "mask": lambda w: w.grad.mul_(MASK),
    "scale": lambda w: w.grad.data.div_(3),
    "rebind": lambda w: setattr(w.grad, "data", w.grad.data.__imul__(2) + 1),
    "raise": lambda w: w.grad.clamp_(min=0.01),
    "noise": lambda w: w.grad.add_(torch.randn_like(w.grad), alpha=0.1),
    "decay": lambda w: setattr(w, "grad", w.grad + 0.1 * w.data),
    "descend": lambda w: w.data.add_(w.grad, alpha=-0.01),
    "clip": lambda w: nn.utils.clip_grad_norm_([w], 0.5),
    "clip value": lambda w: nn.utils.clip_grad_value_([w], 0.1),
}
HOOKS = [lambda grad: grad * MASK, lambda grad: grad.clamp(-0.3, 0.3), lambda grad: None]


class Run:
    """One model, and the operations that a sequence applies to it."""

    def __init__(self, model, optimizer):
        self.model, self.optimizer, self.kept, self.hooks = model, optimizer, [], []

    def backward(self, weight, draw):
        loss = self.model(batch(draw.randrange(99))) + draw.choice([*READS.values()])(weight).sin().sum()
        if loss.requires_grad:
            loss.backward()
        return loss

    def write(self, weight, draw):
        with torch.no_grad():
            draw.choice([*WRITES.values()])(weight)

    def use_grad(self, weight, draw):
        return None if weight.grad is None else draw.choice([*GRADS.values()])(weight)

    def step(self, weight, draw):
        self.optimizer.step()
        if draw.random() < 0.8:
            self.optimizer.zero_grad(draw.random() < 0.5)

    def hook(self, weight, draw):
        if self.hooks and draw.random() < 0.5:
            self.hooks.pop().remove()
        elif weight.requires_grad:
            self.hooks.append(weight.register_hook(draw.choice(HOOKS)))

    def freeze(self, weight, draw):
        weight.requires_grad = draw.random() < 0.7

    def set_rate(self, weight, draw):
        key, value = draw.choice([("lr", 0.02), ("lr", 0.2), ("eps", 0.1)])
        for group in self.optimizer.param_groups:
            group[key] = value

    def save_or_load(self, weight, draw):
        if self.kept:
            self.model.load_state_dict(self.kept.pop())
        else:
            self.kept.append(copy.deepcopy(self.model.state_dict()))

    def differentiate(self, weight, draw):
        if weight.requires_grad:
            return torch.autograd.grad(self.model(batch(draw.randrange(99))), weight)[0]


def plain_tensor(value):
    return value.detach().clone() if isinstance(value, torch.Tensor) else value


@pytest.mark.parametrize("seed", range(12))
def test_random_sequences_match(small, name, seed):
    ours, plain = pair(small, name)
    runs = [Run(ours, est.Optimizer(ours, local=adagrad(ours))), Run(plain, adagrad(plain))]
    kinds = ["backward"] * 4 + ["use_grad", "step"] * 3 + ["write"] * 2
    kinds += ["hook", "freeze", "set_rate", "save_or_load", "differentiate"]
    for number in range(60):
        results = []
        for run in runs:
            draw = random.Random(1000 * seed + number)
            torch.manual_seed(number)
            kind, weight = draw.choice(kinds), draw.choice([run.model.user, run.model.item]).weight
            result = plain_tensor(getattr(run, kind)(weight, draw))
            results.append([result, plain_tensor(weight), plain_tensor(weight.grad)])
        torch.testing.assert_close(*results, rtol=1e-4, atol=1e-4, msg=f"operation {number} ({kind}) differs")


@pytest.mark.parametrize("read", READS)
def test_reads_are_differentiable(small, name, read):
    ours, plain = pair(small, name)
    train(ours, plain, lambda model, step: model(batch(step)) + READS[read](model.user.weight).sin().sum(), 2)


@pytest.mark.parametrize("write", WRITES)
def test_writes_reach_the_table(small, name, write):
    ours, plain = pair(small, name)
    for model in (ours, plain):
        torch.manual_seed(1)
        with torch.no_grad():
            WRITES[write](next(model.parameters()))
    assert_same(ours, plain)


@pytest.mark.parametrize("use", GRADS)
def test_the_gradient_is_indexed_by_id(small, name, use):
    ours, plain = pair(small, name)
    results = []
    for model, optimizer in ((ours, est.Optimizer(ours, local=adagrad(ours))), (plain, adagrad(plain))):
        model(batch(0)).backward()
        torch.manual_seed(1)
        results.append(plain_tensor(GRADS[use](model.user.weight)))
        optimizer.step()
    torch.testing.assert_close(*results)
    assert_same(ours, plain)


def test_every_method_without_arguments_matches_or_raises(small, name):
    ours, plain = pair(small, name, lambda: nn.Embedding(ROWS, DIM))
    start, compared = plain.weight.detach().clone(), 0
    # These describe the memory or the object, not the values.
    skipped = {"is_shared", "share_memory_", "backward", "detach_", "pin_memory", "cuda", "xpu", "mtia", "ipu"}
    for method in sorted({key for key in dir(torch.Tensor) if not key.startswith("_")} - skipped):
        results = []
        for module in (plain, ours):
            with torch.no_grad():
                module.weight.data = start.clone()
                torch.manual_seed(0)
                try:
                    result = getattr(module.weight.detach(), method)
                    result = result() if callable(result) else result
                except es.NonFiniteGradient:
                    assert not results[0][1].isfinite().all(), method
                    break
                except Exception as error:
                    assert module is plain or "clone()" in str(error), method
                    break
                results.append([plain_tensor(result), plain_tensor(module.weight)])
        if len(results) == 2:
            compared += 1
            assert repr(results[0]) == repr(results[1]), method
    assert compared > 150


def test_views_stay_live_and_copies_do_not(small, name):
    ours, plain = pair(small, name)
    seen = []
    for model in (ours, plain):
        weight, file = model.item.weight, io.BytesIO()
        held = [weight.data, weight[2:5], weight.detach().T, weight.clone(), copy.deepcopy(weight.detach())]
        held.append(copy.deepcopy(weight))
        torch.save(weight, file)
        with torch.no_grad():
            weight.mul_(2)
        seen.append([*map(plain_tensor, held), torch.load(io.BytesIO(file.getvalue()))])
    torch.testing.assert_close(*seen)


@pytest.mark.parametrize("has_graph", [False, True])
def test_what_was_set_up_before_convert_applies(small, name, has_graph):
    models, seen = [], []
    for converts in (True, False):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(ROWS, DIM), nn.Linear(DIM, 1))
        model.penalized, optimizer = [model[0].weight], adagrad(model)
        hook = model[0].weight.register_hook(lambda grad: grad * MASK)
        model[0].weight.register_post_accumulate_grad_hook(lambda weight: seen.append(weight.grad.norm()))
        for step in range(6):
            if step == 2 and converts:
                view = model[0].weight[:1] if has_graph else None
                optimizer = est.Optimizer(est.convert(model, small, ADAGRAD, name=name), local=optimizer)
                del view
            if step == 4:
                hook.remove()
            (model(batch(step)).sum() + model.penalized[0].square().sum()).backward()
            optimizer.step()
            optimizer.zero_grad()
        models.append(model)
    assert_same(*models)
    torch.testing.assert_close(seen[:6], seen[6:])
    copied = est.materialize(models[0])
    assert copied.penalized[0] is copied[0].weight


def test_penalties_and_second_derivatives_cover_all_parameters(small, name):
    def loss_of(model, step):
        grads = torch.autograd.grad(model.head(model.user(IDS)).square().sum(), model.user.weight, create_graph=True)
        return grads[0].square().sum() + sum(weight.square().sum() for weight in model.parameters())

    train(*pair(small, name), loss_of)
    ours, plain = pair(small, f"{name}-dense")
    layers = est.DenseParameters(ours, small, name, optimizer=ADAGRAD)
    for model, optimizer in ((ours, est.Optimizer(ours)), (plain, adagrad(plain))):
        layers.pull()
        loss_of(model, 0).backward()
        optimizer.step()
    assert_same(ours, plain)


@pytest.mark.parametrize("rows", [10**9, None])
def test_a_large_table_is_used_by_rows_only(small, name, rows):
    module = est.Embedding(rows, DIM, table=small.create_table(name, DIM, es.SGD(lr=1.0), es.Constant(1.0)))
    optimizer, ids = est.Optimizer(module), torch.tensor([5, 10**9 - 1])
    weight, pulled = module.weight, small.stats()["rows_pulled"]
    weight.register_hook(lambda grad: grad * 2)
    (3 * weight[ids]).sum().backward()
    assert weight.grad.isfinite().all() and weight.grad.abs().max() == torch.norm(weight.grad, torch.inf) == 6
    assert nn.utils.clip_grad_norm_(module.parameters(), 8**0.5) == pytest.approx(6 * 8**0.5)
    weight.grad[ids[:1]] = 0
    optimizer.step()
    weight.data[ids] *= 5
    np.testing.assert_allclose(module.table.pull(ids)[:, 0], [5, 0], atol=1e-5)
    assert small.stats()["rows_pulled"] - pulled < 10
    for use in (torch.median, nn.init.normal_, lambda weight: weight.T @ weight, lambda weight: weight.grad.mean()):
        with pytest.raises(es.TooLarge, match="index it with ids"):
            use(weight)


def test_the_limit_is_a_setting(small, name):
    module = est.convert(nn.Embedding(ROWS, DIM), small, ADAGRAD, name=name, max_pull_bytes=40 * DIM)
    assert module.weight[:10].clone().shape == (10, DIM)
    with pytest.raises(es.TooLarge, match="max_pull_bytes"):
        module.weight[:11].clone()


class Twice(torch.autograd.Function):
    forward = staticmethod(lambda ctx, values: 2 * values)
    backward = staticmethod(lambda ctx, grad: 2 * grad)


class Halved(nn.Module):
    def forward(self, weight):
        return weight / 2


REFUSED = {
    "pointer": lambda m: m.weight.data_ptr(),
    "native": lambda m: torch.tensor(m.weight.data),
    "alias": lambda m: nn.Parameter(m.weight.data),
    "rebind": lambda m: setattr(nn.Parameter(torch.zeros(ROWS, DIM)), "data", m.weight.data),
    "resize": lambda m: setattr(m.weight, "data", torch.zeros(ROWS + 1, DIM)),
    "replace": lambda m: setattr(m, "weight", nn.Parameter(torch.zeros(ROWS, DIM))),
    "function": lambda m: Twice.apply(m.weight.T).sum().backward(),
    "parametrize": lambda m: parametrize.register_parametrization(m, "weight", Halved())(IDS),
    "prune": lambda m: prune.l1_unstructured(m, "weight", 0.5)(IDS),
}


@pytest.mark.filterwarnings("ignore:To copy construct")
@pytest.mark.parametrize("use", REFUSED)
def test_what_cannot_work_names_the_alternative(small, name, use):
    ours, plain = pair(small, name, lambda: nn.Embedding(ROWS, DIM))
    with pytest.raises((AttributeError, RuntimeError), match=r"exclude=|materialize"):
        REFUSED[use](ours)
    np.testing.assert_array_equal(ours.table.pull(np.arange(ROWS)), plain.weight.detach())


def test_writes_that_would_be_lost_or_repeated_are_refused(small, name):
    ours, plain = pair(small, name)
    with pytest.raises(RuntimeError, match="leaf"):
        ours.user.weight[1].zero_()
    with pytest.raises(ValueError, match="read-only"):
        ours.user.weight.detach().numpy()[0] = 1
    with small.job(name, 1).worker(0) as worker, pytest.raises(RuntimeError, match="assign"):
        est.Optimizer(ours, worker)
        ours.user.weight.data.mul_(2)
    assert_same(ours, plain)
