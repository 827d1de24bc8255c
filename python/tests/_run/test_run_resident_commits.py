"""When a run on resident rows commits, what its script sees in between, and what it refuses."""

import copy
import os
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from resident_programs import DIM, ROWS, Net, batches, digest
from teams import eventually
from torch import nn
from torch.utils.data import DataLoader

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._diagnostics import repeated_ids
from evershard._local_state import pages
from evershard._local_state.boundaries import BoundaryTracker
from evershard._local_state.keeper import Keeper
from evershard._run.start import capacity, memory, residence
from evershard._step import rates, spans
from evershard._step.resident import Resident
from evershard._step.spans import Spans
from evershard._torch.pull import ahead
from evershard.job import step_of

RULE = es.SGD(lr=0.125)
#: With this width, a tick borrows the layers instead of copying them.
LARGE = 1 << 14
ALL = np.arange(ROWS)
DATA = batches()
needs_pages = pytest.mark.skipif(pages.of_process() is None, reason="this kernel does not report written pages")


@pytest.fixture(autouse=True)
def no_commits_by_time(monkeypatch, request):
    """Only the first step commits by itself."""
    if "real_spans" not in request.fixturenames:
        monkeypatch.setattr(Spans, "is_due", lambda spans, steps: spans._is_hurried)
        monkeypatch.setattr(Spans, "is_overdue", lambda spans: False)


@pytest.fixture
def real_spans():
    pass


def seeded(width=DIM):
    torch.manual_seed(0)
    return Net(width)


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=1e-5, momentum=0.9)


def open_run(cluster, name, width=DIM, resident=True, rule=RULE, **options):
    return est.Run(cluster, name, seeded(width), rule, local=sgd, resident=resident, harmless=["*"], **options)


def learn(run, ids):
    run.model(ids).backward()
    run.optimizer.step()
    run.optimizer.zero_grad()


def clock_of(cluster, name):
    """On the servers."""
    return next(job for job in cluster.jobs() if job["name"] == name)["workers"][0]["clock"]


def finish(cluster, name, width=DIM, at_top=lambda run: None, **options):
    with open_run(cluster, name, width, **options) as run:
        for ids in run.batches(DATA):
            at_top(run)
            learn(run, ids)
        return digest(run.module)


def test_spans_double_up_to_a_time_that_follows_the_local_state(monkeypatch, real_spans):
    now = 0.0
    monkeypatch.setattr(spans, "monotonic", lambda: now)
    rule, lengths, steps = Spans(0), [], 0
    while len(lengths) < 8:
        now += 0.125
        steps += 1
        if rule.is_due(steps):
            rule.note_cut(steps)
            rule.note_store(0.5 if len(lengths) >= 4 else 0.01)
            lengths.append(steps)
            steps = 0
    assert lengths == [1, 2, 4, 8, 8, 16, 20, 20]


def test_the_first_step_and_the_ends_of_loops_commit(small, name):
    with open_run(small, name) as run:
        for epoch in run.epochs(2):
            before = clock_of(small, name)
            for ids in run.batches(DATA):
                assert clock_of(small, name) == max(before, min(run.step, 1))
                if epoch and run.batch == 3:
                    break
                learn(run, ids)
            assert clock_of(small, name) == run.optimizer.worker.clock == [12, 16][epoch]


def test_functions_of_after_step_and_scheduled_checkpoints_get_their_steps(small, name, tmp_path):
    url, seen = f"file://{tmp_path}", []
    with open_run(small, name, checkpoints=es.CheckpointEvery(url, steps=7)) as run:
        run.after_step(lambda: seen.append(clock_of(small, name)), every=5)
        for ids in run.batches(DATA):
            if run.step == 9:
                step_of(run.optimizer.worker).queue.drain()
                seen.append(clock_of(small, name))
            learn(run, ids)
    assert seen == [5, 7, 10]


def test_a_checkpoint_before_the_index_of_its_commit_has_its_layers(small, name, tmp_path, monkeypatch):
    monkeypatch.setattr(Keeper, "index", lambda keeper: None)
    url = f"file://{tmp_path}"
    with (
        es.connect(small.endpoints, namespace=name) as cluster,
        es.connect(small.endpoints, namespace=f"{name}-copy", timeout=5) as follower,
        open_run(cluster, "run") as run,
    ):
        # The follower gets the first checkpoint whole, and then changes.
        for epoch in run.epochs(2):
            for ids in run.batches(DATA[:4]):
                learn(run, ids)
            cluster.checkpoint(url, f"at-{epoch}")
            ctl.run(follower, "checkpoint", "follow", f"--from={url}", f"--from-namespace={name}", "--once")
            loaded = est.load(url, "run", Net(), checkpoint=f"at-{epoch}", namespace=name)
            for model in (loaded, est.materialize(est.load(follower, "run", Net()))):
                torch.testing.assert_close(model.state_dict(), run.materialize().state_dict(), rtol=0, atol=0)


def test_the_script_reads_pytorchs_rows_after_each_step_without_a_commit(small, name):
    plain = seeded().eval()
    optimizer = torch.optim.SGD([{"params": [plain.user.weight, plain.history.weight], "lr": 0.125, "momentum": 0}])
    local = sgd(plain.layers.parameters())
    with open_run(small, name) as run:
        run.model.eval()
        table = run.module.user.table
        for ids in run.batches(DATA[:4]):
            learn(run, ids)
            plain(ids).backward()
            for one in (optimizer, local):
                one.step()
                one.zero_grad()
            weight = plain.user.weight.detach()
            with torch.no_grad():
                torch.testing.assert_close(run.model(DATA[-1]), plain(DATA[-1]))
                torch.testing.assert_close(torch.ones(DIM) @ run.module.user.weight.T, weight.sum(1))
            torch.testing.assert_close(run.model(DATA[-1]), plain(DATA[-1]))
            rows, exists = table.pull([[ROWS, 1]], create=False)
            assert exists.tolist() == [[False, True]] and not rows[0, 0].any()
            for found in (table.pull(ALL), small.pull_many([(table, ALL)])[0]):
                torch.testing.assert_close(torch.from_numpy(found), weight)
            torch.testing.assert_close(run.materialize().state_dict(), plain.state_dict())
            state = run.module.state_dict()
            torch.testing.assert_close({key: state[key] for key in plain.state_dict()}, dict(plain.state_dict()))
            assert clock_of(small, name) == min(run.step - 1, 1)
            with pytest.raises(RuntimeError, match="cannot push between"):
                run.optimizer.worker.push_many([])


def whole_reads(cluster, name, table):
    reader = Net()

    def on_other_connection():
        with es.connect(cluster.endpoints) as other:
            return other.table(table.name).pull(ALL)

    def exported():
        ids, rows = table.export()
        return rows[np.argsort(ids)]

    return [
        exported,
        lambda: table.top_k(np.ones(DIM), 5)[1],
        on_other_connection,
        lambda: est.load(cluster, name, reader).layers[0].weight.detach().numpy(),
    ]


def test_a_read_on_the_servers_commits_first_and_raises_after_step(small, name):
    def train(resident):
        found = []
        with open_run(small, name, resident=resident, fresh=True) as run:
            reads = whole_reads(small, name, run.module.user.table)
            for ids in run.batches(DATA):
                run.model(ids).backward()
                if run.step % 3 == 2:
                    found.append(reads[run.step // 3]())
                run.optimizer.step()
                run.optimizer.zero_grad()
                for read in reads if resident else ():
                    with pytest.raises(RuntimeError, match=r"needs a commit, .* between optimizer.step\(\)"):
                        read()
        return found

    np.testing.assert_equal(train(True), train(False))


@pytest.mark.parametrize("width", [DIM, LARGE])
def test_a_checkpoint_inside_a_batch_has_the_state_of_the_last_step(small, name, tmp_path, width):
    """The forward pass has changed the generator and BatchNorm's buffers by then."""
    url = f"file://{tmp_path}"
    with es.connect(small.endpoints, namespace=name) as cluster:
        with open_run(cluster, "run", width) as run:
            for ids in run.batches(DATA):
                run.model(ids).backward()
                if run.step == 5:
                    cluster.checkpoint(url, "inside")
                run.optimizer.step()
                run.optimizer.zero_grad()
            expected = digest(run.module)
        cluster.restore(url, "inside")
        assert clock_of(cluster, "run") == 5
        assert finish(cluster, "run", width) == expected


CHANGES = {
    "one element": lambda weight: weight.detach()[7, 1].add_(1),
    "through data": lambda weight: weight.data[4001, 1].add_(1),
    "through NumPy": lambda weight: weight.detach().numpy()[9001].fill(0.5),
    "the last element": lambda weight: weight.data[-1, -1].add_(1),
}


@needs_pages
@pytest.mark.parametrize("change", CHANGES)
def test_changed_large_layers_refuse_a_commit_of_the_step_before(small, name, change):
    def at_top(run):
        if run.step == 5:
            CHANGES[change](run.module.layers[0].weight)
            with pytest.raises(RuntimeError, match="has changed large weights"):
                run.module.user.table.size()
            assert clock_of(small, name) == 1

    finish(small, name, LARGE, at_top)
    assert clock_of(small, name) > len(DATA)


@pytest.mark.parametrize("has_pages", [True, False])
def test_a_checkpoint_after_a_usual_change_of_large_layers_is_exact(small, name, tmp_path, monkeypatch, has_pages):
    """The run copies a tensor that the script has changed in an earlier batch, or that the kernel cannot watch."""
    url = f"file://{tmp_path}"
    if not has_pages:
        monkeypatch.setattr(pages, "of_process", lambda: None)

    def change(run):
        if run.step >= (2 if has_pages else 5):
            CHANGES["through data"](run.module.layers[0].weight)

    def change_and_save(run):
        change(run)
        if run.step == 5:
            cluster.checkpoint(url, "inside")

    with es.connect(small.endpoints, namespace=name) as cluster:
        expected = finish(cluster, "run", LARGE, change_and_save)
        cluster.restore(url, "inside")
        assert finish(cluster, "run", LARGE, change) == expected


@needs_pages
def test_a_write_during_the_copy_cancels_its_commit(small, name, monkeypatch):
    copy_state = BoundaryTracker.copy

    def at_top(run):
        def write_and_copy(tracker, clock, state):
            CHANGES["through data"](run.module.layers[0].weight)
            return copy_state(tracker, clock, state)

        if run.step == 5:
            with monkeypatch.context() as patch:
                patch.setattr(BoundaryTracker, "copy", write_and_copy)
                step_of(run.optimizer.worker).resident.commit_within(5.0)
            assert clock_of(small, name) == 1

    finish(small, name, LARGE, at_top)
    assert clock_of(small, name) > len(DATA)


@pytest.mark.parametrize("width", [DIM, LARGE])
def test_writes_loads_and_new_options_keep_their_order(small, name, width):
    state = {}

    def at_top(run):
        table = run.module.user.table
        if run.step == 2:
            state.update(copy.deepcopy(run.module.state_dict()))
        elif run.step == 4:
            table.add(ALL, np.ones((ROWS, DIM)))
        elif run.step == 6:
            run.module.load_state_dict(state)
        elif run.step == 8:
            table.set_optimizer(es.SGD(lr=0.125, weight_decay=0.5))
        elif run.step == 10:
            table.remove(ALL[:9])

    stepwise = finish(small, name, width, at_top, resident=False)
    assert finish(small, name, width, at_top, fresh=True) == stepwise


@pytest.mark.parametrize("width", [DIM, LARGE])
def test_an_exception_leaves_the_model_and_the_servers_at_one_step(small, name, width):
    at_step = {}
    expected = finish(small, name, width, lambda run: at_step.update({run.step: digest(run.module)}), resident=False)
    for attempt, is_after_step in enumerate([True, False]):
        with pytest.raises(KeyError), open_run(small, name, width, fresh=not attempt) as run:
            for ids in run.batches(DATA):
                if run.step == 6 and not is_after_step:
                    raise KeyError
                learn(run, ids)
                if run.step == 6 and is_after_step:
                    raise KeyError
        # A start commits its first step.
        clock = 1 if is_after_step else 6
        assert clock_of(small, name) == clock and digest(run.module) == at_step[clock]
    assert finish(small, name, width) == expected


@pytest.mark.parametrize("width", [DIM, LARGE])
def test_the_write_of_another_client_is_not_lost(small, name, width, monkeypatch):
    # The test's other connection stands for another process.
    monkeypatch.setattr(es.Table, "_before_write", lambda table: None)
    with es.connect(small.endpoints) as other, ThreadPoolExecutor(1) as pool, open_run(small, name, width) as run:
        table, write = run.module.user.table, None
        row = table.pull([1])
        for ids in run.batches(DATA * 1000):
            if run.step == 3:
                write = pool.submit(other.table(table.name).add, [1], np.full((1, DIM), 1000.0))
                # The run commits for it even while the script waits inside a batch.
                write.result()
            learn(run, ids.clamp(min=1))
            if write is not None and write.done():
                break
        write.result()
        assert run.step < len(DATA) * 1000 and (np.abs(table.pull([1]) - row - 1000) < 100).all()


def test_another_thread_waits_for_the_next_boundary_but_not_for_ever(small, name, monkeypatch):
    with ThreadPoolExecutor(1) as pool, open_run(small, name) as run:
        size = None
        for ids in run.batches(DATA * 1000):
            learn(run, ids)
            if run.step == 3:
                with monkeypatch.context() as patch, pytest.raises(es.DeadlineExceeded, match="not ended its batch"):
                    patch.setattr(step_of(run.optimizer.worker).resident, "_timeout", 0.05)
                    pool.submit(run.module.user.table.size).result()
            elif run.step == 6:
                size = pool.submit(lambda: (run.module.user.table.size(), clock_of(small, name)))
            elif size is not None and size.done():
                break
        rows, clock = size.result()
        assert rows == ROWS and 5 <= clock < len(DATA) * 1000


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_process_gets_the_current_rows_or_an_error(small, name):
    def look_up_in_child(run):
        expected = run.module.user(DATA[0]).detach()
        if not (child := os.fork()):
            status = 1
            try:
                with torch.no_grad():
                    status = 0 if torch.equal(run.module.user(DATA[0]), expected) else 1
            except RuntimeError as error:
                status = 2 if "only the parent" in str(error) else 1
            finally:
                os._exit(status)
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    def at_top(run):
        if run.step == 7:
            run.module.layers[0].weight.detach().mul_(0.5)
        if run.step in (4, 7):
            statuses.append(look_up_in_child(run))

    statuses = []
    finish(small, name, LARGE, at_top)
    assert statuses == [0, 2]


def test_a_stage_with_another_model_has_the_bits_of_a_stepwise_one(small, name):
    """Its new optimizer also rewrites the tables inside a step."""
    rule = es.Adagrad(lr=0.1)

    def train(resident):
        finish(small, name, rule=rule, resident=resident, fresh=True)
        model = seeded()
        model.extra = nn.Embedding(ROWS, DIM)
        with est.Run(small, name, model, rule, local=sgd, resident=resident, stage="second") as run:
            for ids in run.batches(DATA):
                if run.batch == 5:
                    run.rebuild_optimizer(lr=0.01)
                (run.model(ids) * model.extra(ids).mean()).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
            return digest(model), model.extra.table.pull(ALL).tobytes()

    assert train(True) == train(False)


def test_a_commit_inside_a_batch_has_the_frozen_layers_and_the_values_of_the_last_step(small, name, tmp_path):
    """The script changes a large array in place before that commit."""

    def train(host, crash_at=None, **options):
        model = seeded(LARGE)
        model.frozen = nn.Parameter(torch.rand(1 << 21), requires_grad=False)
        average = np.zeros(1 << 16)
        with est.Run(small, name, model, RULE, local=sgd, directory=tmp_path / host, **options) as run:
            if not options.get("fresh"):
                model.frozen.zero_()
            for ids in run.batches(DATA):
                average += run.step
                if run.step == crash_at:
                    model.user.table.size()
                    raise KeyError
                learn(run, ids)
            return digest(model), average.sum(), model.frozen.sum().item()

    expected = train("calm", fresh=True, resident=False)
    with pytest.raises(KeyError):
        train("first", 7, fresh=True, resident=True)
    assert clock_of(small, name) == 7 and train("second", resident=True) == expected


def test_commits_of_the_background_thread_change_no_bit(small, name, monkeypatch):
    """Each batch waits for one after its backward pass, while its step is still to come."""

    def await_commit(optimizer, *_):
        resident = step_of(optimizer.worker).resident
        eventually(lambda: resident.cut_clock == resident.clock)

    expected = finish(small, name, resident=False)
    monkeypatch.setattr(Spans, "is_overdue", lambda spans: True)
    monkeypatch.setattr("evershard._step.holder._WATCH_SECONDS", 0.001)
    with pytest.raises(KeyError), open_run(small, name, fresh=True) as run:
        run.optimizer.register_step_pre_hook(await_commit)
        for ids in run.batches(DATA):
            learn(run, ids)
            if run.step == 8:
                raise KeyError
    assert clock_of(small, name) == 7 and finish(small, name) == expected


def test_a_table_may_begin_to_train_later(small, name):
    def at_top(run):
        run.module.history.weight.requires_grad_(run.step >= 4)

    stepwise = finish(small, name, DIM, at_top, resident=False)
    assert finish(small, name, DIM, at_top, fresh=True) == stepwise


def test_a_rate_that_has_stayed_constant_moves_to_the_definition(small, name, monkeypatch):
    monkeypatch.setattr(rates, "CONSTANT_STEPS", 2)

    def at_top(run):
        run.optimizer.table_groups[0]["lr"] = 0.5 if run.step < 2 else 0.25 if run.step < 8 else 0.75

    stepwise = finish(small, name, DIM, at_top, resident=False)
    assert finish(small, name, DIM, at_top, fresh=True) == stepwise


def test_a_gradient_that_is_not_finite_changes_nothing(small, name):
    def at_top(run):
        if run.step == 4:
            (run.module.user(DATA[0]).sum() * torch.nan).backward()
            with pytest.raises(es.NonFiniteGradient):
                run.optimizer.step()
            run.optimizer.zero_grad()
            assert run.module.user.table.size() == ROWS

    clean = finish(small, name, resident=False)
    assert finish(small, name, DIM, at_top, fresh=True) == clean


@pytest.mark.parametrize("kind", ["list", "tensors", "generator"])
def test_the_rows_of_coming_batches_are_loaded_early(small, name, monkeypatch, kind):
    """Each batch has its own ids. Only the next one of a generator can be seen, by reading ahead."""
    samples = torch.arange(ROWS).view(-1, 4)
    loaders = {"list": list(samples.split(2)), "tensors": DataLoader(samples, 2, shuffle=True)}
    asked_at, leads = {}, []

    def prefetch(resident, items):
        asked_at.update({one: run.step for _, ids in items for one in ids.tolist() if one not in asked_at})

    monkeypatch.setattr(Resident, "prefetch", prefetch)
    monkeypatch.setattr(ahead, "AHEAD_FLOATS_MIN", 1 << 30)
    with open_run(small, name) as run:
        for ids in run.batches(loaders.get(kind, (one for one in samples.split(2))), read_ahead=kind == "generator"):
            leads.append({run.step - asked_at.get(one, run.step) for one in ids.flatten().tolist()})
            learn(run, ids)
    assert set().union(*leads[8:]) == ({1} if kind == "generator" else {5, 6, 7, 8})


def test_a_restart_compares_the_ids_of_the_step_after_a_commit_long_ago(small, name, tmp_path, monkeypatch):
    """The span has more lookups than the file of ids has room for."""
    monkeypatch.setattr(repeated_ids, "_WORDS", 8)
    with pytest.raises(KeyError), open_run(small, name, directory=tmp_path) as run:
        for ids in run.batches(DATA):
            learn(run, ids)
            if run.step == len(DATA):
                raise KeyError
    refusal = pytest.raises(es.InexactRestart, match="repeats step 1 with other ids")
    with refusal, open_run(small, name, directory=tmp_path) as run:
        for ids in run.batches(DATA):
            learn(run, (ids + 1) % ROWS)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"distributed": False}, "independent workers"),
        ({"distributed": False, "dense": RULE}, "dense layers on the cluster"),
        ({"distributed": "sharded"}, "sharded"),
        ({"overlap": False}, "overlap=False"),
        ({"overlap": True}, "overlap=True"),
        ({"mirror": True}, "mirror=True"),
        ({"max_norm": 1.0}, "max_norm"),
        ({"version": 1000}, "cluster version"),
    ],
)
def test_what_cannot_be_resident_is_refused_before_anything_is_stored(small, name, options, reason, monkeypatch):
    options = dict(options)
    monkeypatch.setattr(residence, "_VERSION_MIN", options.pop("version", residence._VERSION_MIN))
    model = nn.Embedding(ROWS, DIM, max_norm=options.pop("max_norm", None))
    before = small.tables(), len(small.jobs())
    with pytest.raises(es.InvalidArgument, match=f"cannot train on resident rows, because it .*{reason}"):
        est.Run(small, name, nn.Sequential(model), RULE, resident=True, **options)
    assert (small.tables(), len(small.jobs())) == before


def test_the_default_cache_respects_the_limit_of_a_control_group(tmp_path):
    assert memory.free_memory(tmp_path) > 1 << 20
    (tmp_path / "memory").mkdir()
    for path, text in {
        "memory.max": "9000",
        "memory.current": "5000",
        "memory.stat": "inactive_file 1000",
        "memory/memory.limit_in_bytes": "9000",
        "memory/memory.usage_in_bytes": "5000",
        "memory/memory.stat": "total_inactive_file 1000",
    }.items():
        (tmp_path / path).write_text(text)
    assert memory.free_memory(tmp_path) == 5000


@pytest.mark.parametrize("cache_bytes", [None, 1 << 20])
def test_only_the_default_cache_shrinks_when_memory_gets_scarce(small, name, monkeypatch, cache_bytes):
    def look():
        looks.append(0)
        return 0

    expected = finish(small, f"{name}-stepwise", resident=False)
    looks = []
    with open_run(small, name, cache_bytes=cache_bytes) as run:
        for ids in run.batches(DATA):
            if run.step == 1:
                rows = step_of(run.optimizer.worker).resident.rows
                before = rows.statistics()["bytes"]
                monkeypatch.setattr(capacity, "free_memory", look)
                if cache_bytes is None:
                    eventually(lambda rows=rows, before=before: rows.statistics()["bytes"] <= before // 4)
            learn(run, ids)
        assert digest(run.module) == expected
    assert bool(looks) == (cache_bytes is None)


def test_run_show_says_that_a_lost_host_costs_the_steps_since_the_commit(small, name):
    def protection():
        return ctl.run(small, "run", "show", name)["host_loss"]["protection"]

    with open_run(small, name) as run:
        for ids in run.batches(DATA):
            if run.step == 3:
                assert protection() == "commit"
            learn(run, ids)
    assert protection() == "stored"
    with open_run(small, name, resident=False) as run:
        for ids in run.batches([*DATA, *DATA]):
            if run.step == len(DATA):
                assert protection() != "commit"
            learn(run, ids)
        assert run.step == 2 * len(DATA)
