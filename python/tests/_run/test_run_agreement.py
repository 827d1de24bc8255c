"""Two ranks of a run agree or raise. Each case is a function that both ranks call."""

import contextlib
import copy
import inspect
import os
import sys
import time
import warnings

import forks
import pytest
import torch
import torch.distributed as dist
from test_run import IDS, Crash, sgd, team, weights  # noqa: F401
from test_run_commits import ahead
from test_run_script_changes import loop, new_model, open_run, stored, train
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer

import evershard as es
from evershard._run.ranks import agreement, watchdog
from evershard._torch.ranks import loading_ranks

# ruff: noqa: F811


def own_batches(count=2):
    return [IDS[dist.get_rank() :: 2]] * count


def plain(steps, model=None):
    model = model or new_model()
    optimizer = sgd(model.parameters())
    for _ in range(steps):
        model(IDS).pow(2).mean().backward(), optimizer.step(), optimizer.zero_grad()
    return model


def one_validates(cluster):
    with open_run(cluster, "validated", new_model().append(nn.BatchNorm1d(1))) as run:

        @run.after_step
        def validate():
            if run.step == 1 or not run.rank:
                with torch.no_grad():
                    run.model.eval()(IDS), run.model(IDS), run.model.train()

        for _ in run.epochs(2):
            loop(run, own_batches())
            for _ in range(2 * run.rank):
                run.model.eval()(IDS)
            run.model.train()
            mean = run.module[2].running_mean.clone()
            dist.broadcast(mean, 0)
            assert torch.equal(mean, run.module[2].running_mean)


def each_skips_the_others_batches(cluster):
    with open_run(cluster) as run:
        for ids in run.batches([IDS[::2], IDS[1::2]] * 2):
            if run.batch % 2 == run.rank:
                run.model(ids).pow(2).mean().backward(), run.optimizer.step(), run.optimizer.zero_grad()
    torch.testing.assert_close(weights(run.materialize()), weights(plain(2)))


def a_layer_is_unfrozen(cluster):
    model, expected = new_model(), new_model()
    model[1].weight.requires_grad = expected[1].weight.requires_grad = False
    with open_run(cluster, "unfrozen", model) as run:
        loop(run, own_batches()), model.requires_grad_(), loop(run, own_batches())
    torch.testing.assert_close(weights(run.materialize()), weights(plain(2, plain(2, expected).requires_grad_())))


def ddp_is_bypassed(cluster):
    with pytest.raises(RuntimeError, match="have different layers"), open_run(cluster, "bypassed") as run:
        loop(run, own_batches(2))
        run.model = run.module
        loop(run, [IDS] * 2)  # Equal data keeps the layers equal.
        loop(run, own_batches(1))
    torch.testing.assert_close(weights(run.materialize()), weights(plain(4)))
    torch.testing.assert_close(stored(cluster, "bypassed"), weights(plain(4)))


def one_loads_and_trains_on(cluster):
    with pytest.raises(RuntimeError, match="have different layers"), open_run(cluster, "loaded") as run:
        other = new_model(1)[1].state_dict()
        run.after_step(lambda: (run.rank, run.step) == (1, 4) and run.module[1].load_state_dict(other))
        loop(run, own_batches(6))
    torch.testing.assert_close(stored(cluster, "loaded"), weights(plain(4)))


def each_initializes_its_layers(cluster):
    with pytest.raises(RuntimeError, match=r"such as '1\.weight'"), open_run(cluster, "initialized") as run:
        torch.manual_seed(run.rank)
        nn.init.normal_(run.module[1].weight)
        loop(run, own_batches())
    assert not cluster.job("initialized", 2).describe()["workers"][0]["clock"]


def rounding_differs_until_ddp_is_bypassed(cluster):
    with pytest.raises(RuntimeError, match="have different layers"), open_run(cluster, "rounded") as run:
        for parameter in run.module[1].parameters():
            parameter.data += 1e-6 * run.rank
        loop(run, own_batches(4))
        run.model = run.module
        loop(run, [IDS[run.rank][None]] * 8)
    assert run.step >= 4


def each_has_its_own_bias(cluster):
    for _ in range(2):
        model = new_model()
        model[1].bias.requires_grad = False
        with pytest.raises(RuntimeError, match=r"such as '1\.weight'"), open_run(cluster, "own", model) as run:
            run.module[1].bias.data += run.rank
            loop(run, own_batches())
            run.module[1].load_state_dict(run.module[1].state_dict())
            loop(run, own_batches())
            for _ in run.epochs(1):
                if run.rank:
                    run.module[1].load_state_dict(new_model(1)[1].state_dict())
            loop(run, own_batches())
        assert run.step == 5


def the_second_loads_rows_alone(cluster):
    loading_ranks.GRACE_SECONDS = 0
    with open_run(cluster, "second") as run:
        loop(run, own_batches())
        if run.rank:
            with pytest.raises(es.EvershardError, match="load on all ranks"):
                run.module.load_state_dict(new_model(1).state_dict())
        loop(run, own_batches())
    loading_ranks.GRACE_SECONDS = 5
    torch.testing.assert_close(weights(run.materialize()), weights(plain(4)))


def weights_are_swapped_and_the_first_loads_the_best(cluster):
    with open_run(cluster, "best") as run:
        loop(run, own_batches())
        best = copy.deepcopy(run.model.state_dict())
        run.module.load_state_dict(new_model(1).state_dict()), run.model.load_state_dict(best)
        loop(run, own_batches())
        torch.testing.assert_close(weights(run.materialize()), weights(plain(4)))
        dist.barrier()
        if run.rank == 0:
            loading_ranks.GRACE_SECONDS = 0
            run.model.load_state_dict(best)
    loading_ranks.GRACE_SECONDS = 5
    dist.barrier()
    torch.testing.assert_close(stored(cluster, "best"), weights(plain(2)))


def the_model_is_sharded(cluster):
    from torch.distributed import fsdp

    if not hasattr(fsdp, "fully_shard") or "ignored_params" not in inspect.signature(fsdp.fully_shard).parameters:
        return
    mesh = dist.init_device_mesh("cpu", (2,))
    for crash_at, steps in ((2, 1), (None, 3)):
        model = new_model(1)
        fsdp.fully_shard(model, mesh=mesh, ignored_params={model[0].weight})
        train(cluster, own_batches(3), crash_at, name="sharded", model=model, start_from=new_model().state_dict())
        torch.testing.assert_close(model[1].weight.full_tensor(), plain(steps)[1].weight)
        torch.testing.assert_close(stored(cluster, "sharded"), weights(plain(steps)))


def the_optimizer_is_sharded(cluster):
    def zero(parameters):
        return ZeroRedundancyOptimizer(parameters, torch.optim.Adam, lr=0.1)

    for crash_at in (2, 3, None):
        run = train(cluster, own_batches(4), crash_at, name="zero", local=zero)
        dist.barrier()
    calm = train(cluster, own_batches(4), name="adam", local=lambda some: torch.optim.Adam(some, lr=0.1))
    assert torch.equal(weights(run.materialize()), weights(calm.materialize()))


def both_read_ahead(cluster):
    for crash_at in (1, 3, None):
        with contextlib.suppress(Crash), open_run(cluster, "ahead", commit="manual", overlap=True) as run:
            for _ in run.epochs(2):
                for ids in ahead(run.batches(own_batches())):
                    if run.step == crash_at:
                        raise Crash
                    run.model(ids).pow(2).mean().backward(), run.optimizer.step(), run.optimizer.zero_grad()
                    run.commit()
        dist.barrier()
    torch.testing.assert_close(weights(run.materialize()), weights(plain(4)))


def both_drop_an_epoch(cluster):
    """Both commit each epoch, although in the last only one rank has batches to drop."""
    with pytest.warns(es.LoopWarning, match="without a step"), open_run(cluster, "stalled") as run:
        for epoch in run.epochs(3):
            list(run.batches(own_batches(2 * run.rank if epoch == 2 else 2))) if epoch else loop(run, own_batches())
        assert run.optimizer.worker.clock == 5


def one_keeps_a_gradient(cluster):
    """Neither commits the end of that epoch. Both commit the next, whose gradients the model has cleared."""
    with open_run(cluster, "kept") as run:
        for epoch in run.epochs(3):
            loop(run, own_batches(1))
            for ids in run.batches(own_batches(1)):
                run.model(ids).pow(2).mean().backward()
            if epoch != 1 or run.rank:
                run.model.zero_grad(set_to_none=False)
        assert run.optimizer.worker.clock == 5


def one_is_slow_after_a_forward_pass_of_its_own(cluster):
    with open_run(cluster, "logged") as run:
        for ids in run.batches(own_batches(3)):
            run.model(ids).pow(2).mean().backward(), run.optimizer.step(), run.optimizer.zero_grad()
        for ids in run.batches(own_batches(2 - run.rank)):
            run.model(ids)
            time.sleep(4 * agreement.STALL_SECONDS * run.batch)


def one_has_more_batches(cluster):
    """The first rank's collective fails when the second ends, so this case comes last."""
    with pytest.raises(RuntimeError, match="rank 0 waits in pass 3" if dist.get_rank() else None):
        train(cluster, own_batches(3 - dist.get_rank()), name="uneven")


def main(endpoints, namespace, home):
    warnings.simplefilter("error", es.EvershardWarning)
    dist.init_process_group("gloo", f"file://{home}/store", rank=int(os.environ["RANK"]), world_size=2)
    cluster = es.connect(endpoints, namespace=namespace)
    agreement.STALL_SECONDS, watchdog.GRACE_SECONDS = 0.5, 60
    one_validates(cluster)
    each_skips_the_others_batches(cluster)
    a_layer_is_unfrozen(cluster)
    ddp_is_bypassed(cluster)
    one_loads_and_trains_on(cluster)
    each_initializes_its_layers(cluster)
    rounding_differs_until_ddp_is_bypassed(cluster)
    each_has_its_own_bias(cluster)
    the_second_loads_rows_alone(cluster)
    weights_are_swapped_and_the_first_loads_the_best(cluster)
    both_read_ahead(cluster)
    both_drop_an_epoch(cluster)
    one_keeps_a_gradient(cluster)
    one_is_slow_after_a_forward_pass_of_its_own(cluster)
    the_optimizer_is_sharded(cluster)
    the_model_is_sharded(cluster)
    one_has_more_batches(cluster)
    os._exit(0)


def test_two_ranks_agree_or_raise(team, tmp_path):
    environments = [{"GLOO_SOCKET_IFNAME": "lo", "RANK": rank, "WORLD_SIZE": "2"} for rank in "01"]
    done = forks.run_together([__file__, ",".join(team.endpoints), team.namespace, tmp_path], environments, 120)
    assert not any(one.returncode for one in done), "".join(one.stderr for one in done)
    warnings.simplefilter("ignore", es.StateWarning)
    with open_run(team) as run:
        loop(run), loop(run)


if __name__ == "__main__":
    main(*sys.argv[1:])
