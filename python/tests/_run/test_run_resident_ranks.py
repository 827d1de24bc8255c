"""Several ranks on resident rows have the bits of a stepwise run, and each sees the rows that it would see there.

A *scene* is a function that every rank runs, with a connection and a new name.
"""

import contextlib
import copy
import json
import random
import shutil
import signal
import sys
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import forks
import hosts
import numpy as np
import pytest
import resident_programs as programs
import torch
import torch.distributed as dist
from resident_programs import DIM, ROWS, Net, batches, digest
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._local_state import pages
from evershard._local_state.shipping import Shipping
from evershard._step import rates, residents
from evershard._step.hooks import Hook, Slot
from evershard._step.notices import Notices
from evershard._step.spans import Spans
from evershard.job import step_of

TINY = 4096
#: With this width, a tick borrows the layers under DDP, and does not gather their shards.
LARGE = 1 << 14
RULE = es.SGD(lr=0.125)
ALL = np.arange(ROWS)
needs_fsdp = pytest.mark.skipif(torch.__version__ < "2.7", reason="fully_shard() has no ignored_params")


def launch(size, *arguments, needs_all=True):
    group = {"WORLD_SIZE": str(size), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(hosts.free_port())}
    places = [{**group, "RANK": str(rank), "GLOO_SOCKET_IFNAME": "lo"} for rank in range(size)]
    return forks.run_together(arguments, places, timeout=240, needs_all=needs_all)


@pytest.fixture
def play(small, name, tmp_path):
    def play(size, *scenes):
        """Each scene is a function with its further arguments."""
        calls = json.dumps([[scene.__name__, *arguments] for scene, *arguments in scenes])
        done = launch(size, __file__, ",".join(small.endpoints), name, tmp_path, calls)
        assert not any(one.returncode for one in done), "\n".join(one.stderr for one in done)

    return play


def has_stepwise_bits(cluster, number, settings, layers="ddp", width=DIM):
    options = {"may_round": True, "layers": layers, "width": width, "fresh": True}
    expected = programs.train(cluster, "run", number, **options)
    for cache_bytes, share in settings:
        choice = random.Random(number)
        with mock.patch.object(Spans, "is_due", lambda *_, choice=choice, share=share: choice.random() < share):
            assert programs.train(cluster, "run", number, resident=True, cache_bytes=cache_bytes, **options) == expected


def test_two_ranks_have_the_bits_of_a_stepwise_run(play):
    play(2, (has_stepwise_bits, 2, [(TINY, 0.3)]), (has_stepwise_bits, 5, [(None, 0.0)]))


@pytest.mark.parametrize(("size", "number"), [(size, 18 * (size - 2) + at) for size in (2, 3, 4) for at in range(9)])
def test_many_programs_have_the_bits_of_stepwise_runs(play, size, number):
    """Each rule meets each number of ranks."""
    play(size, (has_stepwise_bits, number, [(0, 0.1), (4 * TINY, 0.0), (None, 1.0)]))


def has_stepwise_bits_with_shards(cluster, layers, width):
    with mock.patch.object(Shipping, "send", autospec=True, side_effect=Shipping.send) as send:
        has_stepwise_bits(cluster, 4, [(TINY, 0.3)], layers, width)
    assert send.called == (width == LARGE and dist.get_rank() > 0)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("layers", ["zero", pytest.param("fsdp", marks=needs_fsdp)])
def test_sharded_layers_have_the_bits_of_a_stepwise_run(play, layers, size):
    play(size, (has_stepwise_bits_with_shards, layers, DIM), (has_stepwise_bits_with_shards, layers, LARGE))


def start(cluster, name, size, directory, number=4, **options):
    options = json.dumps({"directory": str(directory), "lease": 3, **options})
    return launch(size, programs.__file__, ",".join(cluster.endpoints), name, number, options, needs_all=False)


def results(done):
    assert not any(one.returncode for one in done), "\n".join(one.stderr for one in done)
    return [one.stdout for one in done]


def kill_and_continue(cluster, name, size, directory, kills, **options):
    """Each kill has whether its start is resident, a rank, and a step."""
    expected = results(start(cluster, name, size, directory, **options))
    for attempt, (resident, rank, at) in enumerate(kills):
        stop = {"stop": "SIGKILL", "at": at, "on_ranks": [rank], "fresh": not attempt}
        done = start(cluster, name, size, directory, resident=resident, **stop, **options)
        assert done[rank].returncode == -signal.SIGKILL, done[rank].stderr
        if resident:
            shutil.rmtree(directory)
    done = start(cluster, name, size, directory, resident=True, **options)
    assert results(done) == expected and "continues at step" in done[0].stderr


def test_ranks_continue_on_new_hosts_after_a_kill_of_either(small, name, tmp_path):
    kill_and_continue(small, name, 2, tmp_path, [(True, 1, 3), (True, 0, 10)])


@pytest.mark.parametrize(
    ("size", "layers", "width"),
    [
        (3, "ddp", DIM),
        (4, "ddp", LARGE),
        (2, "zero", LARGE),
        (3, "zero", DIM),
        pytest.param(3, "fsdp", LARGE, marks=needs_fsdp),
    ],
)
def test_more_ranks_and_shards_continue_after_kills_and_may_be_stepwise_between(
    small, name, tmp_path, size, layers, width
):
    kills = [(True, 0, 2), (True, size - 1, 7), (False, 1, 8), (True, 1, 11)]
    kill_and_continue(small, name, size, tmp_path, kills, layers=layers, width=width)


@pytest.mark.parametrize("on_ranks", [[0, 1], [0], [1]], ids=["both", "first", "second"])
def test_sigterm_commits_the_last_step_of_a_small_model(small, name, tmp_path, on_ranks):
    expected = results(start(small, name, 2, tmp_path, 0))
    done = start(small, name, 2, tmp_path, 0, resident=True, stop="SIGTERM", at=5, on_ranks=on_ranks, fresh=True)
    assert all(done[rank].returncode == -signal.SIGTERM for rank in on_ranks), done
    shutil.rmtree(tmp_path)
    done = start(small, name, 2, tmp_path, 0, resident=True)
    assert results(done) == expected and "continues at step 5," in done[0].stderr


@pytest.mark.parametrize("rank", [0, 1])
def test_restart_here_continues_after_the_kill_of_a_rank(small, name, tmp_path, rank):
    expected = results(start(small, name, 2, tmp_path, 0))
    stop = {"stop": "SIGKILL", "at": 9, "on_ranks": [rank]}
    done = start(small, name, 2, tmp_path, 0, resident=True, fresh=True, restarts=True, **stop)
    assert results(done) == expected and "continues at step" in done[0].stderr


def test_a_killed_run_continues_with_another_number_of_ranks(small, name, tmp_path):
    def resize(resident):
        stop = {"stop": "SIGTERM", "at": 12, "fresh": True}
        options = {"resident": resident, "accept": ["data", "ids", "settings"]}
        assert start(small, name, 2, tmp_path, 0, **stop, **options)[0].returncode == -signal.SIGTERM
        done = start(small, name, 3, tmp_path, 0, **options)
        assert "continues at step 12," in done[0].stderr
        return results(done)

    assert resize(True) == resize(False)


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=1e-5, momentum=0.9)


def open_run(cluster, width=DIM, resident=True, rule=RULE, layers="ddp", fresh=True, **options):
    torch.manual_seed(0)
    model, local = programs.sharded(Net(width), layers)
    torch.manual_seed(dist.get_rank())
    options.update(local=sgd if layers == "ddp" else local, resident=resident, harmless=["*"], fresh=fresh)
    return est.Run(cluster, "run", model, rule, **options)


def data():
    return batches(rank=dist.get_rank())


def learn(run, ids):
    run.model(ids).backward()
    run.optimizer.step()
    run.optimizer.zero_grad()


def clock_of(cluster):
    """On the servers."""
    (clock,) = {one["clock"] for job in cluster.jobs() if job["name"] == "run" for one in job["workers"]}
    return clock


def finish(cluster, width=DIM, at_top=lambda run: None, **options):
    with open_run(cluster, width, **options) as run:
        for ids in run.batches(data()):
            at_top(run)
            learn(run, ids)
        return digest(run.module)


@contextlib.contextmanager
def alone(rank=0):
    """Yields whether this is that rank. The others wait in a barrier meanwhile."""
    dist.barrier()
    yield dist.get_rank() == rank
    dist.barrier()


def only_the_first_step_commits_by_itself():
    stack = contextlib.ExitStack()
    stack.enter_context(mock.patch.object(Spans, "is_due", lambda spans, steps: spans._is_hurried))
    stack.enter_context(mock.patch.object(Spans, "is_overdue", lambda spans: False))
    return stack


def a_follower_ends_without_the_store(cluster):
    """Its reads block, as they do once the first rank's host has fallen silent."""
    is_back = threading.Event()
    get = Notices._get

    def get_later(notices, key):
        is_back.wait(20)
        is_back.set()
        return get(notices, key)

    def at_top(run):
        with alone(1) as is_it:
            if is_it and run.step == 5:
                with mock.patch.object(Notices, "_get", get_later), mock.patch.object(residents, "DYING_SECONDS", 60):
                    residents.commit_before_death()
                assert not is_back.is_set()
                is_back.set()

    with only_the_first_step_commits_by_itself():
        finish(cluster, at_top=at_top)


def test_a_rank_that_must_end_does_not_wait_for_a_silent_first_rank(play):
    play(2, (a_follower_ends_without_the_store,))


def one_rank_reads(cluster, width, rank):
    """After `step()` it reads by ids, and between the backward pass and `step()` also on the servers."""

    def train(resident):
        found = []
        with open_run(cluster, width, resident) as run:
            for ids in run.batches(data()[:7]):
                run.model(ids).backward()
                with alone(rank) as is_it:
                    if is_it and run.step in (3, 5):
                        found.append(digest(run.module))
                    if is_it and run.step == 6:
                        found.append(digest(est.load(cluster, "run", Net(width))))
                run.optimizer.step()
                run.optimizer.zero_grad()
                with alone(rank) as is_it, torch.no_grad():
                    if is_it:
                        found.append(run.module.eval()(batches(1, 9)[0]).item())
                        run.module.train()
                    if is_it and resident and run.step == 3:
                        state = run.module.state_dict()["user.weight"]
                        assert clock_of(cluster) == 1
                        with pytest.raises(RuntimeError, match=r"between optimizer.step\(\)"):
                            run.module.user.table.size()
                if not resident and run.step == 3:
                    state = None
                    with torch.no_grad():
                        state = run.module.user(torch.arange(ROWS))
            return found, state.numpy().tobytes() if dist.get_rank() == rank else None

    with only_the_first_step_commits_by_itself():
        assert train(True) == train(False)


def a_checkpoint_inside_a_batch_has_the_state_of_the_last_step(cluster, width, rank, layers="ddp"):
    url = f"file://{sys.argv[3]}/{cluster.namespace}"
    with only_the_first_step_commits_by_itself(), open_run(cluster, width, layers=layers) as run:
        for ids in run.batches(data()):
            run.model(ids).backward()
            with alone(rank) as is_it:
                if is_it and run.step == 5:
                    cluster.checkpoint(url, "inside")
            run.optimizer.step()
            run.optimizer.zero_grad()
        expected = digest(run.module)
    with alone() as is_it:
        if is_it:
            cluster.restore(url, "inside")
    assert clock_of(cluster) == 5
    assert finish(cluster, width, layers=layers, fresh=False) == expected


def a_later_rank_cannot_commit_changed_layers_alone(cluster):
    def at_top(run):
        resident, table = step_of(run.optimizer.worker).resident, run.module.user.table
        if run.step == 4 and pages.of_process() is not None:
            run.module.layers[0].weight.data[7, 1].add_(1)
            with alone(1) as is_it:
                if is_it:
                    refusal = pytest.raises(es.DeadlineExceeded, match="on all ranks")
                    with mock.patch.object(resident, "_timeout", 0.2), refusal:
                        table.size()
        if run.step == 8:
            assert table.size() == ROWS and clock_of(cluster) == 8

    with only_the_first_step_commits_by_itself():
        finish(cluster, LARGE, at_top)


def test_one_rank_validates_and_saves_while_the_others_wait(play):
    saves = a_checkpoint_inside_a_batch_has_the_state_of_the_last_step
    scenes = [(one_rank_reads, LARGE, 0), (one_rank_reads, DIM, 1), (saves, LARGE, 0), (saves, LARGE, 1)]
    play(2, *scenes, (a_later_rank_cannot_commit_changed_layers_alone,))


@pytest.mark.parametrize("layers", ["zero", pytest.param("fsdp", marks=needs_fsdp)])
def test_the_first_rank_saves_the_shards_of_ranks_that_wait(play, layers):
    play(3, (a_checkpoint_inside_a_batch_has_the_state_of_the_last_step, LARGE, 0, layers))


@contextlib.contextmanager
def another_client(cluster):
    """A connection that stands for another process."""
    other = es.connect(cluster.endpoints, namespace=cluster.namespace)
    with other, mock.patch.object(es.Table, "_before_write"):
        yield other


def every_rank_sees_each_write(cluster, width, writers):
    """A writer is a rank, or None for another client."""
    state, seen = {}, []

    def at_top(run):
        table = run.module.user.table
        writer = dict(zip((2, 5, 8), writers)).get(run.step, -1)
        with alone(writer or 0) as is_it:
            if is_it and writer is None:
                with another_client(cluster) as other:
                    other.table(table.name).add(ALL, np.ones((ROWS, DIM)))
            elif is_it and writer >= 0:
                table.add(ALL, np.ones((ROWS, DIM)))
        seen.append(run.module.user(torch.arange(ROWS)).detach().numpy().tobytes())
        if run.step == 3:
            state.update(copy.deepcopy(run.module.state_dict()))
        elif run.step == 7:
            run.module.load_state_dict(state)
        elif run.step == 10:
            table.set_optimizer(es.SGD(lr=0.125, weight_decay=0.5))

    with only_the_first_step_commits_by_itself():
        assert finish(cluster, width, at_top) == finish(cluster, width, at_top, resident=False)
    assert seen[: len(seen) // 2] == seen[len(seen) // 2 :]


def a_write_during_training_is_not_lost(cluster):
    with another_client(cluster) as other, ThreadPoolExecutor(1) as pool, open_run(cluster, LARGE) as run:
        table, write = run.module.user.table, None
        row = table.pull([1])
        for ids in run.batches(data() * 1000):
            if run.step == 3 and not run.rank:
                write = pool.submit(other.table(table.name).add, [1], np.full((1, DIM), 1000.0))
            dist.all_reduce(is_done := torch.tensor(int(write is not None and write.done())))
            if is_done:
                assert (np.abs(table.pull([1]) - row - 1000) < 100).all()
                break
            learn(run, ids.clamp(min=1))
        assert is_done


def test_no_rank_reads_an_older_row_after_a_write(play):
    play(2, (every_rank_sees_each_write, DIM, [0, 1, None]), (a_write_during_training_is_not_lost,))


def test_three_ranks_see_the_writes_of_the_first_one_to_a_large_model(play):
    play(3, (every_rank_sees_each_write, LARGE, [0, 0]), (every_rank_sees_each_write, DIM, [2, None, 0]))


def an_exception_leaves_each_model_at_the_servers_step(cluster, width):
    at_step = {}

    def parameters(run):
        return run.module.user.table.pull(ALL).tobytes(), run.module.layers[0].weight.detach().numpy().tobytes()

    expected = finish(cluster, width, lambda run: at_step.update({run.step: parameters(run)}), resident=False)
    for attempt, is_after_step in enumerate([True, False]):
        run = open_run(cluster, width, fresh=not attempt)
        with only_the_first_step_commits_by_itself(), pytest.raises(KeyError), run:
            for ids in run.batches(data()):
                if run.step == 6 and not is_after_step:
                    raise KeyError
                learn(run, ids)
                if run.step == 6 and is_after_step:
                    raise KeyError
        # A start commits its first step.
        clock = 1 if is_after_step else 6
        assert clock_of(cluster) == clock and parameters(run) == at_step[clock]
        dist.barrier()
    assert finish(cluster, width, fresh=False) == expected


def commits_are_on_the_servers_when_any_rank_expects_them(cluster):
    class Demands(Hook):
        def before_tick(self, tick):
            tick.must_commit = run.rank == 1 and run.optimizer.worker.clock == 6

    seen = []
    with only_the_first_step_commits_by_itself(), open_run(cluster, LARGE) as run:
        run.after_step(lambda: seen.append(clock_of(cluster)), every=5)
        for ids in run.batches(data()):
            if not run.step:
                step_of(run.optimizer.worker).hooks.add(Slot.GUARD, Demands())
            if run.step in (1, 7):
                seen.append(clock_of(cluster))
            if run.step == 11:
                # The other rank must wait for this one.
                time.sleep(0.3 * (not run.rank))
                break
            learn(run, ids)
        seen.append(clock_of(cluster))
    assert seen == [1, 5, 7, 10, 11]


def steps_that_are_not_finite_are_skipped(cluster):
    def at_top(run):
        if run.step in (0, 4):
            (run.model(data()[0]) * (torch.nan if run.rank else 1)).backward()
            with pytest.raises(es.NonFiniteGradient):
                run.optimizer.step()
            run.optimizer.zero_grad()
            assert run.module.user.table.size() == ROWS

    assert finish(cluster, DIM, at_top) == finish(cluster, DIM, at_top, resident=False)


def what_would_let_the_rows_differ_is_refused(cluster):
    def at_top(run):
        if run.step == 4:
            run.model(data()[0]).backward()
            table = run.module.user.table
            run.module.user.table = table.with_encoding("bf16" if run.rank else "f32")
            with pytest.raises(RuntimeError, match="differ in a table's encoding"):
                run.optimizer.step()
            run.module.user.table = table
            run.optimizer.zero_grad()
            with pytest.raises(RuntimeError, match=r"only through run.optimizer.step\(\)"):
                run.optimizer.worker.push(run.module.user.table, [1], np.ones((1, DIM)))

    finish(cluster, DIM, at_top)
    with pytest.raises(es.InvalidArgument, match="aggregate='mean'"):
        open_run(cluster, aggregate="mean")


def test_ranks_commit_and_fail_together(play):
    fails = an_exception_leaves_each_model_at_the_servers_step
    rest = (commits_are_on_the_servers_when_any_rank_expects_them, steps_that_are_not_finite_are_skipped)
    play(2, (fails, DIM), (fails, LARGE), *((scene,) for scene in (*rest, what_would_let_the_rows_differ_is_refused)))


def rates_and_tables_change(cluster):
    """The first rank's rates and gradients hold for all."""

    def scale(optimizer, *_):
        optimizer.table_weights[0].handle.grad.mul_(1 + dist.get_rank())

    def at_top(run):
        run.module.history.weight.requires_grad_(run.step >= 4)
        rate = 0.5 if run.step < 2 else 0.25 if run.step < 8 else 0.75
        run.optimizer.table_groups[0]["lr"] = rate + 0.01 * run.rank
        if run.step == 6:
            run.rebuild_optimizer()
        elif run.step == 9:
            run.optimizer.register_step_pre_hook(scale)

    options = {"rule": es.Adagrad(lr=0.1), "ddp": {"find_unused_parameters": True}}
    options["convert"] = {"admission": es.Admission(filter_freq=3)}
    with mock.patch.object(rates, "CONSTANT_STEPS", 2):
        assert finish(cluster, DIM, at_top, **options) == finish(cluster, DIM, at_top, resident=False, **options)


def a_stage_changes_the_model(cluster):
    def train(resident):
        finish(cluster, resident=resident)
        torch.manual_seed(0)
        model = Net()
        model.extra = nn.Embedding(ROWS, DIM)
        model.frozen = nn.Parameter(torch.rand(1 << 21), requires_grad=False)
        model.register_forward_hook(lambda _, inputs, loss: loss * model.extra(inputs[0]).mean())
        with est.Run(cluster, "run", model, RULE, local=sgd, resident=resident, stage="second") as run:
            for ids in run.batches(data()):
                learn(run, ids)
            return digest(model), model.extra.table.pull(ALL).tobytes()

    assert train(True) == train(False)


def test_options_tables_and_stages_change_on_all_ranks(play):
    play(2, (rates_and_tables_change,), (a_stage_changes_the_model,))


if __name__ == "__main__":
    warnings.simplefilter("ignore", es.OptimizerWarning)
    est.init_process_group()
    for count, (scene, *arguments) in enumerate(json.loads(sys.argv[4])):
        with es.connect(sys.argv[1], namespace=f"{sys.argv[2]}-{count}") as connected:
            globals()[scene](connected, *arguments)
        dist.barrier()
