"""A run on resident rows has a stepwise run's bits, whatever its cache and its commits, and through kills."""

import json
import random
import shutil
import signal

import forks
import pytest
import resident_programs as programs

import evershard as es
from evershard._local_state.keeper import Keeper
from evershard._step.spans import Spans

TINY = 4096
pytestmark = pytest.mark.filterwarnings("ignore::evershard.errors.OptimizerWarning")


def commit_at_random(monkeypatch, seed, share):
    choice = random.Random(seed)
    monkeypatch.setattr(Spans, "is_due", lambda spans, steps: choice.random() < share)


def compare(cluster, name, number, monkeypatch, settings):
    expected = programs.train(cluster, name, number, may_round=True, fresh=True)
    for cache_bytes, share in settings:
        commit_at_random(monkeypatch, number, share)
        options = {"resident": True, "cache_bytes": cache_bytes}
        assert programs.train(cluster, name, number, may_round=True, fresh=True, **options) == expected


@pytest.mark.parametrize("number", [2, 3, 4])
def test_a_program_has_the_bits_of_a_stepwise_run(small, name, number, monkeypatch):
    compare(small, name, number, monkeypatch, [(TINY, 0.3), (None, 0.0)])


@pytest.mark.parametrize("number", range(45))
def test_many_programs_have_the_bits_of_stepwise_runs(small, name, number, monkeypatch):
    """Each rule meets each kind of table."""
    compare(small, name, number, monkeypatch, [(0, 0.1), (4 * TINY, 0.0), (None, 1.0)])


def start(cluster, name, number, directory, **options):
    options = json.dumps({"directory": str(directory), **options})
    return forks.run(programs.__file__, ",".join(cluster.endpoints), name, number, options, timeout=120)


def kill_and_continue(cluster, name, number, directory, starts):
    """Each start has whether it is resident, and the step at which it is killed."""
    expected = programs.train(cluster, name, number)
    for attempt, (resident, at) in enumerate(starts):
        done = start(cluster, name, number, directory, resident=resident, stop="SIGKILL", at=at, fresh=not attempt)
        assert done.returncode == -signal.SIGKILL, done.stderr
        if resident:
            shutil.rmtree(directory)
    done = start(cluster, name, number, directory, resident=True)
    assert "continues at step" in done.stderr and done.stdout.strip() == expected, done.stderr


def test_a_killed_run_continues_on_a_new_host_and_may_be_stepwise_between(small, name, tmp_path):
    kill_and_continue(small, name, 4, tmp_path, [(True, 3), (False, 5), (True, 10)])


@pytest.mark.parametrize("number", range(len(programs.RULES)))
def test_many_killed_runs_continue_on_new_hosts(small, name, number, tmp_path):
    kill_and_continue(small, name, number, tmp_path, [(True, 2), (True, 7), (False, 8), (True, 11)])


def test_a_resident_start_stores_the_state_that_a_stepwise_one_has_left_on_its_host(small, name, tmp_path):
    expected = programs.train(small, name, 0)
    options = {"stop": "SIGKILL", "at": 5, "if_lost": "error"}
    start(small, name, 0, tmp_path, **options, fresh=True, mirror=False, overlap=False)
    assert start(small, name, 0, tmp_path, **options, resident=True).returncode == -signal.SIGKILL
    shutil.rmtree(tmp_path)
    done = start(small, name, 0, tmp_path, resident=True, if_lost="error")
    assert done.stdout.strip() == expected, done.stderr


@pytest.mark.parametrize(("stop", "status"), [("SIGTERM", -signal.SIGTERM), ("hang", 1)])
def test_sigterm_and_the_watchdog_commit_the_last_step_of_a_small_model(small, name, tmp_path, stop, status):
    expected = programs.train(small, name, 0)
    options = {"resident": True, "stop": stop, "at": 5, "step_timeout": 1.5 if stop == "hang" else None}
    done = start(small, name, 0, tmp_path, **options, fresh=True)
    assert done.returncode == status, done.stderr
    shutil.rmtree(tmp_path)
    done = start(small, name, 0, tmp_path, resident=True)
    assert "continues at step 5," in done.stderr and done.stdout.strip() == expected, done.stderr


def test_restart_here_continues_a_killed_run(small, name, tmp_path):
    expected = programs.train(small, name, 0)
    done = start(small, name, 0, tmp_path, resident=True, stop="SIGKILL", at=9, fresh=True, restarts=True)
    assert "continues at step" in done.stderr and done.stdout.strip() == expected, done.stderr


def test_a_run_trains_on_through_the_loss_of_each_server(binary, tmp_path, monkeypatch):
    with es.local(3, 4, str(tmp_path)) as cluster:
        expected = programs.train(cluster, "run", 4)
        store, nodes = Keeper.store_next, [1, 2, 3]

        def store_and_kill(keeper, clock):
            store(keeper, clock)
            if clock > 1 and nodes:
                cluster.kill_node(node := nodes.pop())
                cluster.start_node(node)

        monkeypatch.setattr(Keeper, "store_next", store_and_kill)
        assert programs.train(cluster, "run", 4, resident=True, cache_bytes=TINY, fresh=True) == expected
        assert not nodes
