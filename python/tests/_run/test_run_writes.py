"""A write to a table's `weight` is part of a run's step: it gives PyTorch's weights, and restarts exactly."""

import contextlib
import copy
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import forks
import hosts
import pytest
import torch
from conftest import NO_RECOVERY_POINTS
from daily_models import Crash
from teams import eventually
from test_run import team  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._run.stored import trailing_writes
from evershard._run.weights.weights import Weights
from evershard._step.holder import Holder
from evershard._step.spans import Spans

# ruff: noqa: F811
ROWS, EPOCHS = 12, 2
RULE = es.Adagrad(lr=0.1, initial_accumulator=0.1)
BATCHES = list(torch.randint(ROWS, (3, 4), generator=torch.Generator().manual_seed(0)))
PLACES = ("epoch", "top", "after step", "epoch end", "end")
KINDS = {"resident": {}, "overlapped": {"overlap": True}, "stepwise": {"overlap": False}}


def new_model(has_head=True):
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(ROWS, 3), nn.Linear(3, 1) if has_head else nn.Identity())


def adagrad(parameters):
    return torch.optim.Adagrad(parameters, lr=0.1, initial_accumulator_value=0.1)


@torch.no_grad()
def shift(model, ids):
    """Repeating it, or leaving it out, changes the result."""
    model[0].weight[ids] = model[0].weight[ids].roll(1, 1) * 0.9 + 0.05


def script(model, optimizer, epochs, batches, places=PLACES, call=None, own=slice(None), reached=lambda place: None):
    def write(place, ids):
        if place in places:
            shift(model, ids[own])
            shift(model, ids[own][:1])
        reached(place)

    for _ in epochs:
        write("epoch", torch.arange(4))
        for ids in batches():
            write("top", ids + 1 - ROWS)
            ((call or model)(ids) - 1).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            write("after step", ids)
        write("epoch end", torch.arange(2, 6))
    write("end", torch.arange(4, 8))


def in_pytorch(has_head=True, epochs=EPOCHS, **options):
    model = new_model(has_head)
    script(model, adagrad(model.parameters()), range(epochs), lambda: BATCHES, **options)
    return model.state_dict()


def open_run(cluster, name="graph", has_head=True, rule=RULE, **options):
    return est.Run(cluster, name, new_model(has_head), rule, local=adagrad if has_head else None, **options)


def train(cluster, name="graph", crash_at=None, places=PLACES, epochs=EPOCHS, own=slice(None), **options):
    with open_run(cluster, name, **options) as run:

        def reached(place):
            if place != "epoch" and (place, run.step) == crash_at:
                raise Crash

        loops = (run.epochs(epochs), lambda: run.batches(BATCHES))
        script(run.module, run.optimizer, *loops, places, run.model, own, reached)
    return run.materialize().state_dict()


def read(cluster, name="graph", has_head=True):
    return est.materialize(est.load(cluster, name, new_model(has_head), timeout=5)).state_dict()


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, atol=0, rtol=0)


def as_if_killed(weights, error):
    """In place of `rolling_back`. The process loses its memory, and the cluster stays as it is."""
    weights._step_writes.drop()
    return contextlib.nullcontext()


@contextlib.contextmanager
def killed(monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(Crash):
        patch.setattr(Weights, "rolling_back", as_if_killed)
        yield patch


def crash(*_):
    raise Crash


def complete_nothing(cluster, name, epoch, stored, written, complete=trailing_writes.complete):
    """Dies when a step is committed, and the table lacks the writes that have followed it."""
    return crash() if written else complete(cluster, name, epoch, stored, written)


@pytest.mark.parametrize("kind", KINDS)
def test_writes_give_the_weights_of_pytorch_through_restarts(team, monkeypatch, kind):
    expected = train(team, "calm", **KINDS[kind])
    torch.testing.assert_close(expected, in_pytorch())
    for crash_at in (("top", 0), ("after step", 1), None, ("top", 2), ("epoch end", 3), ("top", 4), ("end", 6)):
        if crash_at is None and kind == "resident":
            continue
        with killed(monkeypatch) as patch:
            if crash_at is None:
                patch.setattr(trailing_writes, "complete", complete_nothing)
            train(team, crash_at=crash_at, **KINDS[kind])
    for _ in range(2):
        assert_equal(train(team, **KINDS[kind]), expected)
        assert_equal(read(team), expected)
    assert team.table("evershard.state.graph").size() <= team.table("evershard.state.calm").size() + 2


def test_a_step_that_is_not_committed_drops_its_writes(team, monkeypatch):
    tick = es.Worker.tick
    with killed(monkeypatch) as patch:
        patch.setattr(es.Worker, "tick", lambda worker, *rest: crash() if worker.clock == 2 else tick(worker, *rest))
        train(team, resident=False)
    torch.testing.assert_close(train(team, resident=False), in_pytorch())


@pytest.fixture
def long_spans(monkeypatch):
    """Only the first step commits by itself."""
    monkeypatch.setattr(Spans, "is_due", lambda *_: False)
    monkeypatch.setattr(Spans, "is_overdue", lambda *_: False)


@pytest.mark.usefixtures("long_spans")
@pytest.mark.parametrize(("crash_at", "steps"), [(("top", 2), 2), (("after step", 3), 1)])
def test_an_exception_returns_the_rows_to_the_last_commit(team, crash_at, steps):
    expected = new_model()
    with pytest.raises(Crash):
        train(team, crash_at=crash_at)
    script(expected, adagrad(expected.parameters()), [0], lambda: BATCHES[:steps], PLACES[:3])
    torch.testing.assert_close(read(team), expected.state_dict())


@pytest.mark.parametrize("has_head", [True, False])
def test_the_last_writes_stay_for_readers_and_stages_but_not_for_more_epochs(team, has_head):
    options = {"has_head": has_head, "stage": "one"}
    train(team, **options)
    expected = train(team, epochs=3, **options)
    torch.testing.assert_close(expected, in_pytorch(has_head, 3))
    with pytest.raises(es.InexactRestart, match="beyond the script's 2 epochs"):
        train(team, **options)
    assert_equal(read(team, has_head=has_head), expected)
    for _ in range(2):
        assert_equal(train(team, has_head=has_head, stage="two", epochs=0, places=()), expected)


def test_a_function_of_after_step_and_a_load_write_too(team):
    plain = new_model()
    optimizer = adagrad(plain.parameters())
    with open_run(team, harmless=["*"]) as run:
        run.after_step(lambda: shift(run.module, BATCHES[0]))
        for ids in run.batches(BATCHES):
            for model, one in ((run.model, run.optimizer), (plain, optimizer)):
                model(ids).sum().backward()
                one.step()
                one.zero_grad()
            shift(plain, BATCHES[0])
        torch.testing.assert_close(read(team), plain.state_dict())
        for model in (run.module, plain):
            model.load_state_dict(new_model().state_dict())
            shift(model, BATCHES[1])
    torch.testing.assert_close(read(team), plain.state_dict())


@pytest.mark.parametrize("kind", KINDS)
def test_reads_see_a_write_that_follows_the_step(team, kind):
    plain = new_model()
    optimizer, ids = adagrad(plain.parameters()), torch.arange(ROWS)
    with open_run(team, harmless=["*"], **KINDS[kind]) as run:
        for at, batch in enumerate(run.batches(BATCHES * 2)):
            for model, one in ((run.module, run.optimizer), (plain, optimizer)):
                model(batch).sum().backward()
                # The other batches accumulate.
                if at % 2:
                    one.step()
                    one.zero_grad()
                model[0].weight.data.clamp_(-0.9**at, 0.9**at)
            torch.testing.assert_close(run.module(ids), plain(ids))
            torch.testing.assert_close(run.module[0].weight.norm(dim=1), plain[0].weight.norm(dim=1))
            if kind == "resident":
                torch.testing.assert_close(run.materialize().state_dict(), plain.state_dict())


def test_a_checkpoint_of_the_step_has_its_trailing_writes(team, monkeypatch, tmp_path):
    with killed(monkeypatch) as patch:
        patch.setattr(trailing_writes, "complete", crash)
        train(team, resident=False)
    team.checkpoint(tmp_path.as_uri(), "first")
    expected = new_model()
    script(expected, adagrad(expected.parameters()), [0], lambda: BATCHES[:1], PLACES[:3])
    saved = est.load(tmp_path.as_uri(), "graph", new_model(), checkpoint="first", namespace=team.namespace)
    torch.testing.assert_close(saved.state_dict(), expected.state_dict())
    before = team.table("graph.0").pull(range(ROWS))
    team.fork("graph", "copy", checkpoint="first", url=tmp_path.as_uri())
    torch.testing.assert_close(train(team, "copy"), in_pytorch())
    assert (team.table("graph.0").pull(range(ROWS)) == before).all()


@pytest.mark.parametrize("kind", KINDS)
def test_the_tables_of_a_checkpoint_have_the_writes_of_its_step(team, monkeypatch, tmp_path, kind):
    """Exports and serving copies read only the tables."""
    complete, url, taken = trailing_writes.complete, tmp_path.as_uri(), []

    def take_checkpoint():
        taken.append(pool.submit(other.checkpoint, url, "first"))
        time.sleep(0.3)

    def complete_late(*arguments):
        take_checkpoint()
        complete(*arguments)

    monkeypatch.setattr(trailing_writes, "complete", complete_late)
    other = es.connect(team.endpoints, namespace=team.namespace)
    with other, ThreadPoolExecutor(1) as pool, open_run(team, **KINDS[kind]) as run:
        script(run.module, run.optimizer, [0], lambda: run.batches(BATCHES[:1]), ["after step"], run.model)
        expected = run.materialize()[0].weight
        assert bool(taken) == (kind != "resident"), "resident rows carry the write"
        (taken or [pool.submit(other.checkpoint, url, "first")])[0].result(60)
    saved = [one for one in es.follow(url, once=True, namespace=team.namespace) if isinstance(one, es.RowsChanged)]
    assert sum(len(one.ids) for one in saved) == ROWS
    for one in saved:
        assert_equal(torch.from_numpy(one.rows), expected[one.ids])


@pytest.mark.usefixtures("long_spans")
@pytest.mark.parametrize("place", ["top", "after step"])
def test_writes_in_a_batch_need_no_commit_of_resident_rows(team, monkeypatch, place):
    cuts, cut = [], Holder._cut
    monkeypatch.setattr(Holder, "_cut", lambda *arguments: cuts.append(1) or cut(*arguments))
    plain = new_model()
    script(plain, adagrad(plain.parameters()), [0], lambda: BATCHES * 4, [place])
    with open_run(team) as run:
        script(run.module, run.optimizer, [0], lambda: run.batches(BATCHES * 4), [place], run.model)
    torch.testing.assert_close(read(team), plain.state_dict())
    assert len(cuts) <= 3


def test_a_write_that_waits_for_a_step_is_seen_and_kept_without_one(team):
    """After the write, the batches refuse their gradient, scan, overwrite the row, step, and break."""
    plain = new_model(has_head=False)
    optimizer, rows = adagrad(plain.parameters()), plain[0].weight.detach()
    with open_run(team, has_head=False, harmless=["*"]) as run:
        table = run.module[0].table
        for at, ids in enumerate(run.batches(BATCHES * 2)):
            shift(run.module, ids)
            shift(plain, ids)
            torch.testing.assert_close(team.pull_many([(table, ids)])[0], rows[ids].numpy())
            if at == 1:
                run.model(ids).mul(torch.inf).sum().backward()
                with pytest.raises(es.NonFiniteGradient):
                    run.optimizer.step()
                run.optimizer.zero_grad()
                assert table.size() == ROWS
            elif at == 2:
                for some, found in table.scan():
                    torch.testing.assert_close(found, rows.numpy()[some])
            elif at == 3:
                rows[ids[0]] = 7
                table.assign(ids[:1], rows[ids[:1]])
            elif at == 5:
                break
            for model, one in ((run.model, run.optimizer), (plain, optimizer)) if at in (0, 4) else ():
                model(ids).square().sum().backward()
                one.step()
                one.zero_grad()
    with es.connect(team.endpoints, namespace=team.namespace) as other:
        torch.testing.assert_close(read(other, has_head=False), plain.state_dict())


def test_a_checkpoint_is_cut_again_if_the_run_has_written_meanwhile(binary, tmp_path, monkeypatch):
    """Its shards are cut at different times, so it could have the write without the record that undoes it."""
    hold, url = tmp_path / "hold", (tmp_path / "checkpoints").as_uri()
    monkeypatch.setenv("EVERSHARD_FAILPOINTS", f"checkpoint::cut=hang@{hold}")
    cluster = es.local(1, 2, durability="memory", server_args=[NO_RECOVERY_POINTS])
    with cluster, ThreadPoolExecutor(1) as pool:
        with es.connect(cluster.endpoints) as other, open_run(cluster, has_head=False) as run:
            for ids in run.batches(BATCHES[:1]):
                run.model(ids).sum().backward()
                run.optimizer.step()
            hold.touch()
            taking = pool.submit(other.checkpoint, url, "during")
            eventually(hold.with_suffix(".waits").exists)
            shift(run.module, BATCHES[0])
            hold.unlink()
            taking.result(60)
        expected = cluster.table("graph.0").pull(range(ROWS))
        cluster.restore(url, "during")
        assert (cluster.table("graph.0").pull(range(ROWS)) == expected).all()


@pytest.mark.parametrize("kind", ["resident", "overlapped"])
def test_new_ids_of_a_16_bit_table_get_their_starting_rows(team, monkeypatch, kind):
    convert = {"unbounded": True, "initializer": es.Normal(), "admission": es.Admission(3), "table_dtype": "bf16"}

    def start(**options):
        return train(team, convert=convert, fresh=not options, **options, **KINDS[kind])

    expected = start()
    assert len(expected["0.ids"]) > 8
    with killed(monkeypatch):
        train(team, convert=convert, fresh=True, crash_at=("top", 1), **KINDS[kind])
    assert_equal(start(crash_at=None), expected)


def test_a_write_costs_only_its_rows(team):
    model = nn.Sequential(nn.Embedding(10**9, 3, device="meta"))
    with est.Run(team, "graph", model, RULE) as run:
        for ids in run.batches(BATCHES):
            pulled = team.stats()["rows_pulled"]
            shift(model, ids + 100)
            model(ids).sum().backward()
            run.optimizer.step()
            shift(model, ids)
            assert team.stats()["rows_pulled"] - pulled < 60


def test_unsafe_writes_are_refused(team):
    with open_run(team, resident=False) as run:
        weight, before = run.module[0].weight, copy.deepcopy(new_model())[0].weight
        with pytest.raises(RuntimeError, match="once its first loop has begun"):
            shift(run.module, BATCHES[0])
        for ids in run.batches(BATCHES[:1]):
            run.model(ids).sum().backward()
            with pytest.raises(RuntimeError, match=r"only run.optimizer.step\(\) applies that gradient"):
                weight.data.add_(weight.grad, alpha=-0.1)
            assert torch.equal(weight.data.clone(), before)
            run.optimizer.step()
            with pytest.raises(es.NonFiniteGradient, match="no rank has made it"):
                weight.data[ids] = torch.inf
        for ids in run.batches(BATCHES[:1], staleness=1):
            with pytest.raises(RuntimeError, match="staleness= reads rows that lack steps"):
                shift(run.module, ids)
    with open_run(team, "alone", has_head=False, distributed=False) as run:
        for ids in run.batches(BATCHES[:1]):
            with pytest.raises(RuntimeError, match="unless its workers are independent"):
                shift(run.module, ids)


def test_a_write_after_a_manual_commit_is_refused(team):
    """A restart from that commit would continue with the next batch."""
    with pytest.raises(es.InexactRestart, match="can lose that write"), open_run(team, commit="manual") as run:
        run.after_step(lambda: shift(run.module, BATCHES[0]), every=2)
        for at, ids in enumerate(run.batches(BATCHES)):
            shift(run.module, ids)
            run.model(ids).sum().backward()
            run.optimizer.step()
            shift(run.module, ids)
            run.commit()
            if at:
                shift(run.module, ids)
    assert at == 1


def main(endpoints, namespace, home):
    """Only one rank has ids to write, and both have the same gradients."""
    rank = int(os.environ["RANK"])
    cluster, own = es.connect(endpoints, namespace=namespace), slice(None if rank else 0)
    endings = {("top", 2): as_if_killed, ("top", 4): Weights.rolling_back, ("end", 6): as_if_killed}
    for name, options in {**KINDS, "sharded": {"distributed": "sharded"}}.items():
        options = {**options, "directory": f"{home}/{rank}", "own": own}
        for crash_at, Weights.rolling_back in endings.items():
            with pytest.raises(Crash):
                train(cluster, name, crash_at, **options)
        for _ in range(2):
            torch.testing.assert_close(train(cluster, name, **options), in_pytorch())
            torch.distributed.barrier()
    with open_run(cluster, "overlapping", directory=f"{home}/{rank}") as run:
        for at, ids in enumerate(run.batches(BATCHES)):
            run.module[0].weight.data[torch.tensor([rank, rank + 1])] = at + rank
            assert run.module[0].weight[:3, 0].tolist() == [at, at, at + 1]
            with pytest.raises(RuntimeError, match="before the write") if at else contextlib.nullcontext():
                run.module[0].table.size()
            if at < 2:
                run.model(ids).sum().backward()
                run.optimizer.step()
        assert cluster.table("overlapping.0").pull(range(3))[:, 0].tolist() == [2, 2, 3]


def test_ranks_write_their_own_rows(team, tmp_path):
    port = str(hosts.free_port())
    shared = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "GLOO_SOCKET_IFNAME": "lo"}
    ranks = [{**shared, "RANK": rank, "LOCAL_RANK": rank} for rank in "01"]
    arguments = [__file__, ",".join(team.endpoints), team.namespace, tmp_path]
    done = forks.run_together(arguments, ranks, 240, needs_all=True)
    assert [one.returncode for one in done] == [0, 0], "\n".join(one.stderr for one in done)


if __name__ == "__main__":
    main(*sys.argv[1:])
