"""Between a stepwise run's `step()` and its commit, a read gives PyTorch's result or raises."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from conftest import NO_RECOVERY_POINTS
from torch import nn
from torch_models import DIM, ROWS, Net, assert_same, batch, torchrun

import evershard as es
import evershard.torch as est
from evershard._step import result

RULE = es.SGD(lr=0.1)
HELD_OUT = batch(99)


def seeded() -> Net:
    torch.manual_seed(0)
    return Net()


def sgd(parameters: Iterable[nn.Parameter]) -> torch.optim.SGD:
    return torch.optim.SGD(parameters, lr=0.1)


def learn(model: Callable[[torch.Tensor], torch.Tensor], optimizer: torch.optim.Optimizer, ids: torch.Tensor) -> None:
    optimizer.zero_grad()
    model(ids).sum().backward()
    optimizer.step()


def reads(model: Net) -> list[torch.Tensor]:
    with_gradients = model(HELD_OUT).detach()
    with torch.no_grad():
        weight = model.item.weight
        whole = [model.user(HELD_OUT) @ weight.T, weight[torch.arange(ROWS)]]
        return [with_gradients, model(HELD_OUT), weight[[1, 3]], *whole]


@pytest.mark.parametrize("overlap", [False, True])
def test_reads_see_the_step_and_its_rate(small: es.Cluster, name: str, overlap: bool) -> None:
    plain = seeded()
    optimizer = sgd(plain.parameters())
    with est.Run(small, name, seeded(), RULE, local=sgd, overlap=overlap, harmless=["*"]) as run:
        schedulers = [torch.optim.lr_scheduler.ExponentialLR(one, 0.8) for one in (run.optimizer, optimizer)]
        for ids in run.batches([batch(seed) for seed in range(6)]):
            learn(run.model, run.optimizer, ids)
            learn(plain, optimizer, ids)
            for scheduler in schedulers:
                scheduler.step()
            # One step has no read.
            if run.step != 3:
                torch.testing.assert_close(reads(run.module), reads(plain))
                torch.testing.assert_close(run.model(ids), plain(ids))
    assert_same(run.module, plain)


def test_a_forward_that_steps_does_not_reuse_its_rows(small: es.Cluster, name: str) -> None:
    class Stepping(Net):
        def forward(self, ids: torch.Tensor, optimizer: torch.optim.Optimizer) -> torch.Tensor:
            learn(super().forward, optimizer, ids)
            return super().forward(ids)

    plain = Stepping()
    optimizer = sgd(plain.parameters())
    model = Stepping()
    model.load_state_dict(plain.state_dict())
    with est.Run(small, name, model, RULE, local=sgd, resident=False, harmless=["*"]) as run:
        for ids in run.batches([batch(seed) for seed in range(4)]):
            torch.testing.assert_close(model(ids, run.optimizer), plain(ids, optimizer))


def test_max_norm_raises_only_where_it_would_write(small: es.Cluster, name: str) -> None:
    model = nn.Sequential(nn.Embedding(ROWS, DIM, max_norm=100.0))
    with est.Run(small, name, model, RULE, resident=False, harmless=["*"]) as run:
        for ids in run.batches([HELD_OUT]):
            learn(model, run.optimizer, ids)
            with pytest.raises(RuntimeError, match="would lack this step, because max_norm"):
                model(ids)
            early = torch.no_grad()(model)(ids)
        assert torch.equal(early, torch.no_grad()(model)(ids))


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_forked_child_raises(small: es.Cluster, name: str) -> None:
    with est.Run(small, name, seeded(), RULE, local=sgd, resident=False, harmless=["*"]) as run:
        for ids in run.batches([HELD_OUT]):
            learn(run.model, run.optimizer, ids)
            if not (child := os.fork()):
                try:
                    run.module.item(ids)
                except RuntimeError as error:
                    os._exit("a forked process" not in str(error))
                finally:
                    os._exit(1)
            assert os.waitpid(child, 0)[1] == 0


def test_a_lost_announcement_is_repeated(small: es.Cluster, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(result, "ANNOUNCE_EVERY_SECONDS", 0.05)
    monkeypatch.setattr(result.StepResult, "announce", lambda _: None)
    with est.Run(small, name, seeded(), RULE, local=sgd, resident=False, harmless=["*"]) as run:
        for ids in run.batches([HELD_OUT]):
            learn(run.model, run.optimizer, ids)
            early = reads(run.module)
        torch.testing.assert_close(early, reads(run.module), rtol=0, atol=0)


@pytest.mark.parametrize("event", ["restart", "split"])
def test_a_new_leader_gets_the_pushes_for_a_read(binary: str, tmp_path: Path, event: str) -> None:
    plain = seeded()
    learn(plain, sgd(plain.parameters()), HELD_OUT)
    with (
        es.local(1, 1, str(tmp_path), server_args=[NO_RECOVERY_POINTS]) as servers,
        es.connect(servers.endpoints) as cluster,
        est.Run(cluster, "run", seeded(), RULE, local=sgd, mirror=True, harmless=["*"]) as run,
    ):
        for ids in run.batches([HELD_OUT]):
            learn(run.model, run.optimizer, ids)
            torch.testing.assert_close(reads(run.module), reads(plain))
            if event == "restart":
                servers.kill_node(1)
                servers.start_node(1)
            else:
                ctl = [Path(binary).with_name("evershardctl"), "--endpoints", servers.endpoints[0]]
                subprocess.run([*ctl, "shard", "split", "0"], check=True, timeout=60)
            torch.testing.assert_close(reads(run.module), reads(plain))
        assert_same(run.module, plain)


def validate_on_ranks(endpoints: str, name: str, home: str) -> None:
    # A read must not have to wait for the repetition.
    result.ANNOUNCE_EVERY_SECONDS = 600
    cluster = es.connect(endpoints, namespace=name)
    for number, options in enumerate([{"overlap": False}, {"overlap": True}, {"distributed": "sharded"}]):
        plain = seeded()
        optimizer = sgd(plain.parameters())
        options.update(local=sgd, harmless=["*"], directory=Path(home, os.environ["RANK"]))
        with est.Run(cluster, f"run{number}", seeded(), RULE, **options) as run:
            for step, ids in enumerate(run.batches([batch(seed) for seed in range(6)])):
                learn(run.model, run.optimizer, ids.chunk(2)[run.rank])
                learn(plain, optimizer, ids)
                # Both ranks read, or one of them while the other commits or waits in a barrier.
                if run.rank in [(0, 1), (0,), (1,)][step % 3]:
                    torch.testing.assert_close(reads(run.module), reads(plain))
                    torch.testing.assert_close(torch.no_grad()(run.model)(HELD_OUT), plain(HELD_OUT))
                if step >= 3:
                    dist.barrier()
            assert_same(run.module, plain)


def test_any_rank_can_read_alone(small: es.Cluster, name: str, tmp_path: Path) -> None:
    torchrun(tmp_path, 0, __file__, ",".join(small.endpoints), name, tmp_path)


if __name__ == "__main__":
    validate_on_ranks(*sys.argv[1:])
