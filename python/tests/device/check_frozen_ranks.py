"""Under overlap, several ranks check their frozen layers behind the next step. The test runs this file."""

import contextlib
import threading
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from check_frozen import Moved, on_host, record_waits
from device_ranks import as_rank, run_ranks
from on_device import traffic
from test_frozen import MIB, Model, assert_same, loaded, tracker
from test_run import IDS, RULE, Crash, sgd
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer

import evershard.torch as est
from evershard._local_state import board
from evershard._local_state.frozen import fingerprints
from evershard._local_state.snapshot import Snapshot
from evershard._run.stored.saved import MODEL
from evershard.job import step_of

#: The first commits of a start wait for the check.
QUIET_STEP = 5


@pytest.mark.parametrize("ranks", [2, 4])
def test_no_rank_waits_for_the_check_and_no_write_is_lost(small, name, tmp_path, ranks):
    run_ranks(__file__, ranks, small, name, tmp_path)


class Wide(Model):
    """Its optimizer's state is large enough to be sharded."""

    def __init__(self, base=0):
        super().__init__(base)
        self.wide = nn.ParameterList(torch.full((256, 256), 1.0 + at) for at in range(4))

    def forward(self, ids):
        return super().forward(ids) + sum(one.square().mean() for one in self.wide)


def zero(parameters):
    return ZeroRedundancyOptimizer([one for one in parameters if one.requires_grad], torch.optim.Adam)


class Ranks:
    """There are two hosts, so of four ranks only two write a copy."""

    def __init__(self, cluster, name, directory, device):
        self.cluster, self.name, self.device = cluster, name, device
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        self.directory = f"{directory}/{2 * self.rank // self.size}"

    def train(self, title, steps, model, before=lambda run: None, after=lambda run: None, **options):
        """The functions run before the forward pass, and between the optimizer's step and its commit."""
        options = {"local": sgd, "overlap": True, "device": self.device, "directory": self.directory, **options}
        name = f"{self.name}-{title}"
        with contextlib.suppress(Crash), est.Run(self.cluster, name, model, RULE, harmless=["*"], **options) as run:
            for _ in run.batches(range(99), limit=steps):
                before(run)
                run.model(IDS[self.rank :]).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
                after(run)
        dist.barrier()
        return on_host(model)

    def measure(self, title, large):
        """The training thread's waits in one commit, and the bytes that this moves on the device."""

        def after(run):
            if run.step == QUIET_STEP:
                waits.clear()
                counting.enter_context(moved)

        def before(run):
            if run.step == QUIET_STEP:
                counting.close()
                counts.append(len(waits))

        moved, counts = Moved(), []
        with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as counting:
            waits = record_waits(patch)
            self.train(title, QUIET_STEP + 1, Model(large=large), before, after)
        return counts[0], moved.total

    def check_cost(self):
        # The smaller layers are not worth an upload, and so have no check. Each rank waits for the ranks' exchange.
        waits, moved = self.measure("checked", 1024)
        usual = self.measure("copied", 512)[0]
        ratio = moved / (4 * MIB + MIB // 8)
        print(
            f"rank {self.rank} of {self.size}: {waits} waits, {usual} without a check; {ratio:.3f} of the layers moved"
        )
        assert waits == usual
        assert 1 <= ratio <= 1.2

    def check_hang(self):
        """Not even the exchange waits for the check: the next step begins although the device hangs in it."""
        import simulated

        def hanging(*args, start=fingerprints.Fingerprints.__init__):
            if armed:
                armed.clear()
                ends.append(simulated.hang())
            start(*args)

        def before(run):
            if run.step == QUIET_STEP:
                ends.pop()()

        armed, ends = [], []
        with mock.patch.object(fingerprints.Fingerprints, "__init__", hanging):
            self.train("hang", 6, Model(), before, lambda run: run.step == QUIET_STEP and armed.append(True))

    def check_write(self, title, write, kind=Model, **options):
        """Each host's copy of that commit has it, although the next step writes again. So does the cluster.

        The first rank waits for the commit, and the others copy their values behind a collective that waits for it.
        """

        def late(*args, values_of=fingerprints.Fingerprints.values_of):
            assert is_queued.wait(30)
            return values_of(*args)

        def before(run):
            if run.step == QUIET_STEP:
                if not self.rank:
                    is_queued.set()
                    step_of(run.optimizer.worker).drain()
                dist.all_reduce(torch.zeros(1, device=self.device))
                is_queued.set()

        def after(run):
            if run.step == QUIET_STEP:
                write(self.rank, self.size, run.module)
                committed.update(on_host(run.module))
            elif run.step > QUIET_STEP:
                run.module.large.data[7].add_(1)
                step_of(run.optimizer.worker).drain()
                check_copy(tracker(run))
                raise Crash

        def check_copy(found):
            assert_same(found.last_state(self.cluster, name, MODEL, self.rank), frozen(committed))
            copied = Snapshot(found.keeper._copies.map(found.keeper.runs[0], found.clock).data)
            assert copied.is_partial == (kind is Wide and self.rank > 0)
            assert len(set(found._team.gather(copied.framed_header))) == 1

        name, committed, is_queued = f"{self.name}-{title}", {}, threading.Event()
        with mock.patch.object(fingerprints.Fingerprints, "values_of", late):
            self.train(title, 9, kind(), before, after, **options)
        if kind is Model and not self.rank:
            assert_same(loaded(self.cluster, name), committed)
        restarted = self.train(title, QUIET_STEP + 2, kind(base=7), **options)
        assert_same(restarted, frozen(committed))

    def check_overwritten(self):
        """The last rank overwrites the values before its thread has copied them. No rank commits that step."""

        def late(*args, values_of=fingerprints.Fingerprints.values_of):
            assert has_written.wait(30)
            return values_of(*args)

        def before(run):
            if run.step >= QUIET_STEP - 1 and self.rank == self.size - 1:
                run.module.large.data[500, 3] += 1
            if run.step == QUIET_STEP and not has_written.is_set():
                torch.get_device_module(self.device).synchronize(self.device)
                has_written.set()
                if self.rank == self.size - 1 or tracker(run)._copier.is_writer:
                    with pytest.raises(RuntimeError, match="rank 3 has changed the frozen parameter 'large'"):
                        tracker(run).last_copy()
                dist.barrier()
                raise Crash

        has_written = threading.Event()
        with mock.patch.object(fingerprints.Fingerprints, "values_of", late):
            try:
                self.train("overwritten", 7, Model(), before)
            except RuntimeError as error:
                assert "rank 3 has changed the frozen parameter 'large'" in str(error)
                dist.barrier()
        expected = self.train("calm", 7, Model(), before, overlap=False)
        assert_same(self.train("overwritten", 7, Model(), before), expected)


def frozen(layers):
    return {key: one for key, one in layers.items() if key != "head"}


def on_all(rank, size, model):
    model.large.data[500, 3] += 1


def on_the_last(rank, size, model):
    if rank == size - 1:
        model.tied.data[9].neg_()
        model.large.data[500, 3] += 1


def on_each(rank, size, model):
    (model.small if rank == 1 else model.large).data[9, 3] += 1 + rank


def on_one_with_a_count(rank, size, model):
    """The first rank waits for its check and finds no change, so it learns of the write only afterwards."""
    if not rank:
        model.small.add_(0)
    on_the_last(rank, size, model)


def main(cluster, name, directory, device):
    ranks = Ranks(cluster, name, directory, device)
    ranks.check_cost()
    if traffic is not None:
        ranks.check_hang()
    board.PIECE_BYTES = MIB + 1
    ranks.check_write("last", on_the_last, distributed="sharded")
    if ranks.size > 2:
        ranks.check_write("all", on_all)
        ranks.check_write("each", on_each)
        ranks.check_write("counted", on_one_with_a_count)
        ranks.check_write("zero", on_the_last, Wide, local=zero, directory=f"{directory}/own-{ranks.rank}")
        ranks.check_overwritten()


if __name__ == "__main__":
    as_rank(main)
