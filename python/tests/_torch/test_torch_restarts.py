"""A run that starts from the beginning on trained rows raises, and one that resumes is not."""

import contextlib
import copy

import pytest
from test_torch_mistakes import warns_once
from torch import nn
from torch_models import ADAGRAD, DIM, ROWS, Net, adagrad, batch

import evershard as es
import evershard.torch as est


def is_refused():
    return pytest.raises(RuntimeError, match="mix their rows with a fresh start")


@pytest.fixture(scope="module")
def cluster(binary):
    """A checkpoint has all tables of its cluster, so these tests keep theirs apart."""
    with es.local(1, 1, durability="memory") as cluster:
        yield cluster


@pytest.fixture
def start(cluster, name, tmp_path):
    """Starts the script with a new connection and unseeded weights."""
    with contextlib.ExitStack() as clients:

        def start(kind="resume", model=None, if_exists="resume"):
            client, model = clients.enter_context(es.connect(cluster.endpoints)), model or Net()
            if kind == "meta":
                model.user, if_exists = nn.Embedding(ROWS, DIM, device="meta"), None
            excluded = ["item", "history"] if kind == "meta" else []
            limit = 0 if kind == "large" else 1 << 20
            est.convert(model, client, ADAGRAD, name=name, if_exists=if_exists, max_pull_bytes=limit, exclude=excluded)
            if kind == "dense":
                est.DenseParameters(model, client, name, optimizer=ADAGRAD)
            if kind in ("small", "large", "dense"):
                est.include_tables(model, tmp_path)
            return model, est.Optimizer(model, local=None if kind == "dense" else adagrad(model))

        yield start


def train(model, optimizer):
    for step in range(2):
        model(batch(step)).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("kind", ["resume", "meta", "small", "large", "dense"])
def test_a_fresh_start_on_trained_rows_raises(start, kind):
    with warns_once():
        # Tables that another process has only uploaded are not trained.
        start(kind)
        train(*start(kind))
    with is_refused():
        train(*start(kind))


@pytest.mark.parametrize("kind", ["small", "large", "dense"])
def test_a_loaded_checkpoint_is_no_fresh_start(start, kind):
    with warns_once():
        parts = start(kind)
        train(*parts)
        saved = copy.deepcopy([part.state_dict() for part in parts])
        for trains in (True, False):
            parts = start(kind)
            for part, state in zip(parts, saved):
                part.load_state_dict(state)
            if trains:
                train(*parts)
    with is_refused():
        train(*start(kind))


def test_a_load_that_fails_is_a_fresh_start(start, cluster, tmp_path):
    parts = start("large")
    train(*parts)
    saved = copy.deepcopy([part.state_dict() for part in parts])
    cluster.delete_checkpoint(tmp_path.as_uri(), cluster.checkpoints(tmp_path.as_uri())[0]["name"])
    parts = start("large")
    for part, state in zip(parts, saved):
        with pytest.raises(es.InvalidArgument, match="no checkpoint"):
            part.load_state_dict(state)
    with is_refused():
        train(*parts)


def test_other_ways_to_start_pass(start, cluster, name):
    with warns_once():
        first, _ = parts = start(if_exists="replace")
        train(*parts)
        loaded_before = Net()
        loaded_before.head.load_state_dict(first.head.state_dict())
        train(*start(model=loaded_before))
        other_head = Net()
        other_head.head = nn.Linear(DIM, 2)
        train(*start(model=other_head))
        frozen, optimizer = start()
        for module in (frozen.user, frozen.item):
            module.requires_grad_(False)
        train(frozen, optimizer)
        train(*start(if_exists="replace"))
        for table in ("user", "item"):
            cluster.table(f"{name}.{table}").clear()
        train(*start())
    with is_refused():
        train(*start())


@pytest.mark.parametrize("has_loaded", [False, True])
def test_new_layers_may_be_trained_on_purpose(start, has_loaded):
    parts = start("small")
    saved = copy.deepcopy(parts[0].state_dict())
    if has_loaded:
        parts = start("small")
        parts[0].load_state_dict(saved)
    train(*parts)
    model, optimizer = start("small")
    model.head.load_state_dict(model.head.state_dict())
    train(model, optimizer)


def test_what_frameworks_do_before_they_load_changes_nothing(start):
    for expectation in (warns_once, is_refused):
        model, optimizer = start("small")
        with warns_once():
            optimizer.load_state_dict(optimizer.state_dict())
            model.load_state_dict(model.state_dict())
            optimizer.step()
        with expectation():
            train(model, optimizer)


def test_a_worker_resumes_unless_its_job_is_new(start, cluster, name):
    def work(job, ticks=True):
        model, optimizer = start()
        with model.user.table.cluster.job(job, 1).worker(0) as optimizer.worker:
            model(batch(0)).backward()
            optimizer.step()
            if not ticks:
                raise InterruptedError
            optimizer.worker.tick()

    with warns_once():
        with pytest.raises(InterruptedError):
            work(name, ticks=False)
        work(name)
    with pytest.raises(RuntimeError, match="start afresh"):
        work(name)
    cluster.remove_job(name)
    for job in (name, f"{name}-next"):
        with is_refused():
            work(job)
