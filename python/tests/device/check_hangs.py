"""A rank whose device hangs reports less progress than the others, although all have queued the same collectives."""

import threading
import time

import torch
import torch.distributed as dist
from device_ranks import as_rank, run_ranks
from on_device import traffic
from torch import nn
from torch_models import ADAGRAD, DIM, ROWS

import evershard.torch as est
from evershard._torch.compat import group_hooks, private
from evershard._torch.ranks import pace

PLACES = ["forward", "backward", "before step", "after step"]
#: A real device spins for these cycles, which take a few seconds.
CYCLES = 6_000_000_000


def test_the_servers_get_the_lowest_progress_from_the_rank_whose_device_hangs(small, name, tmp_path):
    run_ranks(__file__, 2, small, name, tmp_path)


def hang(is_at_fault):
    """Returns the function that ends the hang."""
    if traffic is not None:
        import simulated

        return simulated.hang(in_next_collective=not is_at_fault)
    if is_at_fault:
        torch.cuda._sleep(CYCLES)
    return lambda: None


class Model(nn.Module):
    def __init__(self, at):
        super().__init__()
        self.at = at
        self.table, self.first, self.last = nn.Embedding(ROWS, DIM), nn.Linear(DIM, DIM), nn.Linear(DIM, 1)

    def forward(self, ids):
        hidden = self.first(self.table(ids.cpu()))
        self.at("forward")
        hidden.register_hook(lambda _: self.at("backward"))
        return self.last(hidden).square().mean()


class Unit(nn.Linear):
    """As under FSDP2, a collective precedes each of its passes."""

    def forward(self, rows):
        def gather(_):
            dist.all_reduce(rows.new_zeros(1))

        gather(None)
        self.at("forward")
        output = super().forward(rows)
        output.register_hook(lambda grad: gather(grad) or self.at("backward"))
        return output * 1


class Units(nn.Sequential):
    def __init__(self, at):
        super().__init__(nn.Embedding(ROWS, DIM), *(Unit(DIM, DIM) for _ in range(3)))
        for unit in list(self)[1:]:
            unit.at = at if unit is self[2] else lambda _: None

    def forward(self, ids):
        return super().forward(ids.cpu()).square().mean()


class Synchronized(torch.autograd.Function):
    """Like ``SyncBatchNorm``, whose kernels the simulated device lacks: each pass has a collective."""

    @staticmethod
    def forward(context, rows, at):
        context.at = at
        at("forward")
        total = rows.sum()
        dist.all_reduce(total)
        # Its forward pass then waits for the device.
        total.item()
        return rows * 1

    @staticmethod
    def backward(context, grad):
        context.at("backward")
        dist.all_reduce(grad.sum())
        return grad, None


class WithCollectives(Model):
    def forward(self, ids):
        hidden = self.first(self.table(ids.cpu()))
        for at in (bool, self.at, bool):
            hidden = Synchronized.apply(hidden, at)
        return self.last(hidden).square().mean()


def check_pre_hook():
    """A real group calls the hook as the simulated one does: before it counts the collective."""
    group = dist.new_group(backend="gloo")
    count, seen = private.collective_counter(group), []
    unhook = group_hooks.call_before(group, lambda _: seen.append(count()))
    dist.all_reduce(torch.zeros(1), group=group)
    unhook()
    dist.all_reduce(torch.zeros(1), group=group)
    assert seen == [count() - 2]


def check(cluster, name, directory, device, kind=Model, places=PLACES, **options):
    def compare(measured, key, end):
        """Takes the figure once the training thread waits, as it would for good."""
        seen = []
        while len(seen) < 8 or len(set(seen[-8:])) > 1:
            seen.append(measured.progress())
            time.sleep(0.05)
        store.set(f"{key}/{rank}", str(seen[-1]))
        found[key] = [int(store.get(f"{key}/{one}")) for one in range(2)]
        end()

    def at(here):
        if pending and pending[0] == here:
            _, faulty, key = pending
            pending.clear()
            arguments = (pace.of(run.optimizer.worker), key, hang(rank == faulty))
            threads.append(threading.Thread(target=compare, args=arguments))
            threads[-1].start()

    def train(steps):
        for ids in run.batches([torch.arange(4)] * steps):
            run.model(ids).backward()
            at("before step")
            run.optimizer.step()
            at("after step")
            run.optimizer.zero_grad()

    store, rank = private.default_store().clone(), dist.get_rank()
    pending, threads, found = [], [], {}
    options.update(local=torch.optim.Adam, device=device, directory=directory, harmless=["*"])
    with est.Run(cluster, name, kind(at), ADAGRAD, **options) as run:
        train(2)
        for number, place in enumerate(places):
            faulty, key = number % 2, f"{name}/{place}"
            pending[:] = place, faulty, key
            train(2)
            threads.pop().join(60)
            assert 0 < found[key][faulty] < found[key][1 - faulty], (place, faulty, found[key])


def main(cluster, name, directory, device):
    pace.STILL_SECONDS = 0.1
    check(cluster, name, directory, device)
    check(cluster, f"{name}-overlap", directory, device, overlap=True, distributed="sharded")
    if hasattr(dist.ProcessGroup, "register_pre_hook"):
        check_pre_hook()
        check(cluster, f"{name}-collectives", directory, device, WithCollectives, PLACES[:2])
    # Units need no such hook.
    group_hooks.call_before = lambda *_: bool
    private.is_fsdp_unit = lambda module: isinstance(module, Unit)
    check(cluster, f"{name}-units", directory, device, Units, PLACES[:2])


if __name__ == "__main__":
    as_rank(main)
