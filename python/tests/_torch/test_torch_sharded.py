"""distributed="sharded" against the default. One launch of three ranks runs every `check_*` function."""

import contextlib
import datetime
import itertools
import math
import multiprocessing
import os
import traceback
import warnings

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_, clip_grad_value_
from torch_models import ADAGRAD, ADMISSION, ROWS, Net, adagrad, admitted, batch, repeated_ids

import evershard as es
import evershard.torch as est
from evershard._step.hooks import Hook, Slot
from evershard._torch.grad import row_sum, share
from evershard._torch.layers import state
from evershard._torch.ranks import distributed, poll

RANKS = 3
numbers = itertools.count()


class Wide(Net):
    """Also a table of another dim, with so few rows that some ranks own none and a step uses all."""

    def __init__(self):
        super().__init__()
        self.flag = nn.Embedding(2, 3)

    def forward(self, ids):
        return super().forward(ids) + self.flag(ids % 2).square().sum() / 50 if len(ids) else self.item(ids).sum()


class Run:
    def __init__(self, cluster, mode, job=None, rule=ADAGRAD, is_dense=False):
        torch.manual_seed(0)
        self.cluster, self.name, self.rank = cluster, f"sharded-{next(numbers)}", dist.get_rank()
        self.model = self.net = est.convert(Wide(), cluster, rule, name=self.name)
        self.dense = est.DenseParameters(self.net, cluster, self.name, optimizer=ADAGRAD) if is_dense else None
        if not is_dense:
            self.model = DistributedDataParallel(self.net, find_unused_parameters=True)
        self.job = None if job is None else cluster.job(self.name, RANKS, **{"lease": 60, **job})
        self.worker = self.job and self.job.worker(self.rank)
        local = None if is_dense else adagrad(self.model)
        self.optimizer = est.Optimizer(self.model, self.worker, local=local, distributed=mode)
        self.seeds = itertools.count(self.rank, RANKS)

    def backward(self, factor=1.0, samples=8):
        if self.dense:
            self.dense.pull()
        (self.model(batch(next(self.seeds))[:samples]) * factor).backward()

    def finish(self, set_to_none=True):
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none)
        if self.worker:
            self.worker.tick()

    def weights(self):
        dist.barrier()
        weights = est.materialize(self.net).state_dict()
        dist.barrier()
        return weights


def compare(cluster, train, atol=0.0, **options):
    """Both modes must give the same weights, which it returns, and `train` the same result."""
    results = []
    for mode in (True, "sharded"):
        run = Run(cluster, mode, **options)
        before = run.weights()
        results.append([train(run) or [], run.weights()])
        assert not torch.equal(before["item.weight"], results[-1][1]["item.weight"])
    torch.testing.assert_close(*results, rtol=10 * atol, atol=atol, equal_nan=True)
    return results[0][1]


def accumulate(run):
    for step, synchronized in enumerate(["y", "ny", "yy", "ynny", "y", "ny"]):
        for letter in synchronized:
            with contextlib.nullcontext() if letter == "y" or run.dense else run.model.no_sync():
                run.backward(samples=0 if (step, run.rank) == (4, 1) else 8)
        run.finish(set_to_none=step % 2 == 0)


def check_sums_have_the_same_bits(cluster):
    compare(cluster, accumulate)
    compare(cluster, accumulate, is_dense=True, job={"aggregate": "mean"})


def check_passes_after_a_synchronized_one_take_bounded_memory(cluster):
    def train(run):
        run.backward()
        with run.model.no_sync():
            for _ in range(40):
                run.backward()
        if isinstance(gradient := run.net.item.weight.stored_gradient, share.Share):
            kept.append(len(gradient.later.parts))
        run.backward()
        run.finish()

    kept = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(row_sum, "BYTES_MIN", 0)
        compare(cluster, train)
        patch.setattr(share, "LATER_BYTES", 0)
        compare(cluster, train, atol=1e-5)
    assert kept[0] >= 40 and kept[1] < 20


def check_schedules_and_sparse_adam(cluster):
    def train(run):
        scheduler = torch.optim.lr_scheduler.StepLR(run.optimizer, 2, 0.5)
        for step in range(5):
            # Rows whose gradient is zero still move under Adam.
            run.backward(factor=float((step, run.rank) != (2, 0)), samples=0 if step == 3 else 8)
            run.finish()
            scheduler.step()
        token, states = state.local_only.set(True), [None] * RANKS
        dist.all_gather_object(states, repr(run.optimizer.state_dict()))
        state.local_only.reset(token)
        assert len(set(states)) == 1

    for job in (None, {"on_dead_worker": "wait"}):
        compare(cluster, train, job=job, rule=es.SparseAdam(lr=0.1))


def check_steps_carry_the_rate(cluster):
    def linear(run, samples):
        ids = batch(next(run.seeds))[:samples]
        (run.net.user(ids).sum() - run.net.item(ids).sum() + run.net.flag(ids % 2).sum()).backward()

    def weights_after(backward, job):
        def train(run):
            scheduler = torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.5)
            for step in range(4):
                backward(run, samples=0 if (step, run.rank) == (2, 0) else 8)
                run.finish()
                scheduler.step()

        return compare(cluster, train, job=job)

    # With staleness, a lookup may miss another rank's last push, so there the gradient must not depend on the rows.
    for backward, job in ((Run.backward, {"on_dead_worker": "wait"}), (linear, {"staleness": 1})):
        torch.testing.assert_close(weights_after(backward, job), weights_after(backward, None), rtol=0, atol=0)


def check_pushes_that_apply_on_arrival(cluster):
    compare(cluster, accumulate, job={"aggregate": "apart"})


def check_each_row_is_pushed_once(cluster):
    run, before = Run(cluster, "sharded"), cluster.stats()["rows_pushed"]
    run.model(torch.arange(ROWS).repeat(3, 1).T).backward()
    run.finish()
    counts = [None] * RANKS
    dist.all_gather_object(counts, cluster.stats()["rows_pushed"] - before)
    assert sum(counts) == 2 * ROWS + 1 and max(counts) < ROWS


def check_clipping(cluster):
    def train(run):
        norms, parameters = [], list(run.model.parameters())
        options = [{}, {"foreach": True}]
        for order, option in itertools.product((2, 1, math.inf, 3, 0.5), options):
            run.backward()
            norms.append(clip_grad_norm_(parameters, 0.3, order, **option))
            clip_grad_value_(parameters, 0.01, **option)
            norms.append(clip_grad_norm_(parameters, 0.02, order, **option))
            run.finish()
        return norms

    compare(cluster, train, atol=1e-6, job={})


def check_an_overflow_in_one_share_skips_all(cluster):
    def train(run):
        scaler, scales = torch.amp.GradScaler("cpu", init_scale=1024), []
        for step in range(4):
            loss = run.model(batch(next(run.seeds)))
            # Only one rank owns this row, and no local parameter overflows.
            factor = [1.0, math.inf, 1.0, math.nan][step] if run.rank == 1 else 1.0
            scaler.scale(loss + run.net.item(torch.tensor([step])).sum() * factor).backward()
            scaler.unscale_(run.optimizer)
            norm = clip_grad_norm_(run.model.parameters(), 0.3)
            scaler.step(run.optimizer)
            scaler.update()
            run.optimizer.zero_grad()
            run.worker.tick()
            scales += [scaler.get_scale(), norm]
        assert scales[-2] == 256
        return scales

    compare(cluster, train, atol=1e-6, job={})


def check_join(cluster):
    def train(run):
        # The second loop leaves shares in .grad of a rank that has no more data.
        for passes, counts in ((1, (2, 4, 3)), (2, (4, 3, 6))):
            with run.model.join(divide_by_initial_world_size=passes == 1):
                for count in range(1, counts[run.rank] + 1):
                    run.backward()
                    if count % passes == 0:
                        run.finish()
            run.optimizer.zero_grad()

    compare(cluster, train)


class Counted(nn.Module):
    def __init__(self):
        super().__init__()
        self.narrow, self.wide = nn.Embedding(9, 1, device="meta"), nn.Embedding(9, 2, device="meta")
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, ids):
        return self.scale * (self.narrow(ids).sum() + self.wide(9 - ids).sum())


def check_repeats_count_over_all_ranks(cluster):
    rank = dist.get_rank()

    def accumulated(model, optimizer, ids):
        model(ids).backward()
        optimizer.zero_grad(set_to_none=False)
        # Rank 0 has no ids in the first pass.
        parts = ids.view(3, RANKS, -1)[:, rank]
        for letter, part in zip("ynny", [*parts, ids[:0]] if rank else [ids[:0], *parts]):
            with contextlib.nullcontext() if letter == "y" else model.no_sync():
                model(part).backward()
        clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()

    def joined(model, optimizer, ids):
        # Rank 0 runs out of data in the middle of the step.
        parts = ids.chunk(9)[[slice(0, 1), slice(1, 5), slice(5, 9)][rank]]
        with model.join():
            for part in parts:
                model(part).backward()
            if rank:
                optimizer.step()

    for mode, step in itertools.product((True, "sharded"), (accumulated, joined)):
        name = f"sharded-{next(numbers)}"
        net = est.convert(Counted(), cluster, ADAGRAD, name=name, admission=ADMISSION)
        model = DistributedDataParallel(net)
        optimizer = est.Optimizer(model, local=adagrad(model), distributed=mode)
        for seed, least in enumerate((7, 4, 3)):
            step(model, optimizer, repeated_ids(seed))
            optimizer.zero_grad()
            dist.barrier()
            found = admitted(net.narrow.table), admitted(net.wide.table)
            assert found == ([*range(least, 9)], [*range(1, 10 - least)]), (mode, step, found)
            dist.barrier()


ALONE = [
    torch.Tensor.norm,
    lambda grad: grad.data.norm(1),
    lambda grad: (grad / -4).max(),
    lambda grad: grad.min(),
    lambda grad: grad.abs().max(),
    lambda grad: grad.abs().mean(),
    lambda grad: grad.detach().pow(2).sum(),
    lambda grad: grad.isfinite().all(),
    lambda grad: grad.isnan().any(),
    lambda grad: grad.any(),
]
TOGETHER = [
    lambda grad: grad.sum(),
    lambda grad: (grad + 1).mean(),
    lambda grad: grad.count_nonzero(),
    lambda grad: grad.all(),
    lambda grad: grad.abs().min(),
    lambda grad: grad.norm(-1),
    lambda grad: grad.sign().norm(3),
]
REFUSED = [
    lambda grad: grad[3].sum(),
    lambda grad: grad.sum(axis=0),
    lambda grad: grad.norm(dim=1),
    lambda grad: grad.view(-1).norm(),
    lambda grad: grad.add_(torch.ones(grad.shape)),
    lambda grad: torch.ones(grad.shape) + grad,
    lambda grad: grad.numpy(),
]


def check_uses_of_grad(cluster):
    def train(run):
        run.backward()
        run.net.item.weight.grad.float().mul_(-2)
        grads = [run.net.item.weight.grad, run.net.flag.weight.grad]
        results = [use(grad) for use in TOGETHER + (ALONE if run.rank == 1 else []) for grad in grads]
        run.net.item.weight.grad = grads[0].clamp(min=-0.1) * 2
        run.net.user.weight.grad = torch.ones(run.net.user.weight.shape).tril()
        run.finish()
        return results

    compare(cluster, train, atol=1e-6)
    run = Run(cluster, "sharded")
    run.backward()
    for use in REFUSED:
        with pytest.raises(RuntimeError, match="divided among the ranks"):
            use(run.net.item.weight.grad)
    if run.rank == 0:
        with pytest.MonkeyPatch.context() as patch, pytest.raises(RuntimeError, match="needs all ranks"):
            patch.setattr(poll, "FIRST_DEADLINE", 0.05)
            run.net.item.weight.grad.sum()
    dist.barrier()
    with run.model.no_sync():
        run.backward()
    with pytest.raises(RuntimeError, match="incomplete"):
        run.net.item.weight.grad.norm()


def check_a_step_with_unequal_shares_is_refused(cluster):
    faults = [
        lambda run: run.net.item.weight.grad.mul_(1.01),
        lambda run: run.net.item.weight.grad.clamp_(max=0),
        lambda run: run.optimizer.zero_grad(),
        lambda run: run.optimizer.param_groups[0].update(lr=0.2),
    ]
    in_job = [faults[0], lambda run: setattr(run.optimizer, "step", lambda: None)]
    for job, fault in [*itertools.product([None], faults), *itertools.product([{}], in_job)]:
        run = Run(cluster, "sharded", job)
        table, ids = run.net.item.table, range(run.net.item.num_embeddings)
        before = table.pull(ids)
        run.backward()
        if run.rank == 2:
            fault(run)
        with pytest.raises((RuntimeError, es.EvershardError), match="in different ways"):
            run.finish()
        if run.worker:
            with pytest.raises(es.EvershardError, match="was not applied"):
                run.worker.tick()
        assert (table.pull(ids) == before).all()


def check_a_step_without_a_share_is_reported(cluster):
    def is_reported(action):
        errors = [""] * RANKS
        try:
            action()
        except (es.EvershardError, SystemExit) as error:
            errors[0] = str(error)
        dist.all_gather_object(errors, errors[0])
        return any("without the share of a rank" in error for error in errors)

    class DropOut(Hook):
        """Rank 2 drops out after the ranks have met."""

        def before_tick(self, tick):
            if run.rank == 2:
                run.worker.leave()
                raise SystemExit
            if not has_survivors:
                run.worker._step.handle.tick(b"", [])
                raise SystemExit

    for has_survivors in (True, False):
        run = Run(cluster, "sharded", {"on_dead_worker": "continue"})
        run.worker._step.hooks.add(Slot.STATE, DropOut())
        run.backward()
        assert is_reported(run.finish) == has_survivors
        run.optimizer.worker = run.job.worker(run.rank)
        run.backward()
        assert is_reported(run.optimizer.step) != has_survivors


def check_all_ranks_skip_a_non_finite_batch(cluster):
    def train(run):
        for is_bad in (False, True, False):
            run.backward(factor=math.inf if is_bad and run.rank == 1 else 1.0)
            with pytest.raises(es.NonFiniteGradient) if is_bad else contextlib.nullcontext():
                run.optimizer.step()
            run.optimizer.zero_grad()
            if run.worker:
                run.worker.tick()

    compare(cluster, train)
    compare(cluster, train, is_dense=True, job={})


def check_the_default_warns_once_of_many_ranks_or_bytes(cluster):
    def count(mode, limit, value):
        with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            patch.setattr(distributed, limit, value)
            patch.setattr(cluster._catalog, "_warned", set())
            module = est.Embedding(table=cluster.create_table("many-bytes", 5, ADAGRAD, es.Zeros()))
            optimizer = est.Optimizer(module, distributed=mode)
            for _ in range(2):
                module(torch.arange(1 + dist.get_rank())).sum().backward()
                optimizer.zero_grad()
        return sum("distributed='sharded'" in str(one.message) for one in caught)

    # Rank 0 receives the most: 2 and 3 rows of 20 bytes.
    for limit, value in (("UNSHARDED_RANKS_MAX", RANKS), ("UNSHARDED_BYTES_MAX", 100)):
        assert [count(True, limit, value), count(True, limit, value - 1), count("sharded", limit, 0)] == [0, 1, 0]


CHECKS = [name for name in dir() if name.startswith("check_")]


def rank_main(rank, store, endpoints, names, pipe):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", f"file://{store}", datetime.timedelta(seconds=60), RANKS, rank)
    cluster = es.connect(endpoints)
    for name in names:
        try:
            globals()[name](cluster)
        except BaseException:
            pipe.send(f"{name} on rank {rank}: {traceback.format_exc()}")
            return
    dist.barrier()
    pipe.send("")


def test_sharded_ranks_match_the_default(small, tmp_path):
    context = multiprocessing.get_context("forkserver")
    pipes = [context.Pipe() for _ in range(RANKS)]
    processes = [
        context.Process(target=rank_main, args=(rank, tmp_path / "store", small.endpoints, CHECKS, theirs))
        for rank, (_, theirs) in enumerate(pipes)
    ]
    for process, (_, theirs) in zip(processes, pipes):
        process.start()
        theirs.close()
    try:
        errors = [ours.recv() if ours.poll(300) else "no answer" for ours, _ in pipes]
        assert not any(errors), "\n".join(errors)
    finally:
        for process in processes:
            process.kill()


def test_an_unknown_mode_is_refused():
    with pytest.raises(ValueError, match="'sharded', not 'shard'"):
        est.Optimizer(nn.Identity(), distributed="shard")
