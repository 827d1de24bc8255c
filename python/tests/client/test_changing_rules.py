"""Counts that decay, and rules that change while a table has rows."""

import dataclasses

import numpy as np
import pytest
from teams import eventually

import evershard as es
from evershard import ctl
from evershard.catalog import SCHEDULED

OLD, NEW, MAX_ROWS = np.arange(20), np.arange(100, 700), 120


@pytest.fixture(scope="module")
def evicting(binary):
    with es.local(1, 2, durability="memory", server_args=["--eviction-interval-ms", "50"]) as cluster:
        yield cluster


def train(cluster, names, ids, steps):
    with cluster.job("ml", 1).worker(0) as worker:
        items = [(cluster.table(name), ids, np.ones((len(ids), 1))) for name in names]
        for _ in range(steps):
            worker.push_many(items)
            worker.tick()


def old_ids(cluster, name):
    """How many are left once the table is within its limit. Each shard rounds its share up."""
    table = cluster.table(name)
    eventually(lambda: table.size() <= MAX_ROWS + 4)
    return int(table.pull(OLD, create=False)[1].sum())


@pytest.mark.parametrize("event", ["none", "restore", "restore-tables", "split"])
def test_new_ids_replace_former_favourites(evicting, name, tmp_path, event):
    names = {f"{name}-decaying": 4, f"{name}-lifetime": 0}
    for table, steps in names.items():
        evicting.create_table(table, 1, es.SGD(), eviction=es.Eviction(max_rows=MAX_ROWS, half_life_steps=steps))
    # The table's step is far from 0, so that a reset of it would show.
    train(evicting, names, OLD.repeat(8), 60)
    if event.startswith("restore"):
        evicting.checkpoint(tmp_path.as_uri(), "old")
        evicting.restore(tmp_path.as_uri(), "old", **({"shards": 3} if event == "restore" else {"tables": names}))
    elif event == "split":
        ctl.run(evicting, "shard", "split", "0")
    train(evicting, names, NEW, 4)
    assert [old_ids(evicting, table) for table in names] == [20, 20]
    train(evicting, names, NEW, 28)
    assert [old_ids(evicting, table) for table in names] == [0, 20]


def test_new_rules_take_effect_and_keep_the_counts(evicting, name):
    rules = {"admission": es.Admission(filter_freq=9), "eviction": es.Eviction(max_rows=10_000, steps_to_live=1000)}
    table = evicting.create_table(name, 1, es.SGD(), **rules)
    train(evicting, [name], OLD.repeat(50), 1)
    train(evicting, [name], NEW, 2)
    assert table.size() == len(OLD)
    table.set_rules(admission=es.Admission(filter_freq=3))
    train(evicting, [name], NEW, 1)
    assert table.size() == len(OLD) + len(NEW)
    table.set_rules(eviction=dataclasses.replace(rules["eviction"], max_rows=MAX_ROWS))
    assert old_ids(evicting, name) == 20
    eviction = es.Eviction(max_rows=MAX_ROWS, half_life_steps=1)
    evicting.table(name).set_rules(eviction=eviction)
    train(evicting, [name], NEW.repeat(3), 8)
    assert old_ids(evicting, name) == 0
    with pytest.raises(es.Conflict, match="set_rules"):
        evicting.create_table(name, 1, es.SGD(), **rules)
    evicting.create_table(name, 1, es.SGD(), admission=es.Admission(filter_freq=3), eviction=eviction)


def test_a_table_with_max_rows_can_turn_other_rules_on_and_off(evicting, name):
    table = evicting.create_table(name, 1, es.SGD(lr=1.0), eviction=es.Eviction(max_rows=1000))
    for filter_freq, ids in [(3, [1, 2]), (0, [1])]:
        table.set_rules(es.Admission(filter_freq=filter_freq))
        table.push(ids, -np.ones((len(ids), 1)))
    assert table.size() == 1 and table.pull([1, 2]).tolist() == [[1], [0]]
    table.set_rules(eviction=es.Eviction(max_rows=1000, expire_seconds=1))
    eventually(lambda: table.size() == 0)


@pytest.mark.parametrize(
    ("before", "after", "rule"),
    [
        (None, es.Eviction(max_rows=5), "max_rows"),
        (None, es.Eviction(expire_seconds=5), "expire_seconds"),
        (es.Eviction(steps_to_live=5), es.Eviction(), "steps_to_live"),
        (es.Eviction(max_rows=5), es.Eviction(max_rows=5, half_life_steps=5), "half_life_steps"),
        (None, es.Admission(filter_freq=2), "filter_freq"),
    ],
)
def test_a_rule_that_needs_other_data_is_refused(evicting, name, before, after, rule):
    table = evicting.create_table(name, 1, es.SGD(), eviction=before)
    with pytest.raises(es.Conflict, match=f"cannot turn .*{rule}.* on or off"):
        table.set_rules(**{type(after).__name__.lower(): after})
    evicting.create_table(name, 1, es.SGD(), eviction=before)


def test_rules_without_data_can_be_added_and_bad_ones_cannot(evicting, name):
    table = evicting.create_table(name, 1, es.SGD())
    table.assign([1, 2], [[0.1], [5.0]])
    table.set_rules(es.Admission(admit_probability=0.5), es.Eviction(min_l2=1.0))
    eventually(lambda: table.export()[0].tolist() == [2])
    table.set_rules(eviction=es.Eviction())
    table.push(NEW, np.ones((len(NEW), 1)))
    assert 200 < table.size() < 400
    with pytest.raises(es.InvalidArgument, match="half_life_steps"):
        table.set_rules(eviction=es.Eviction(half_life_steps=5))
    with pytest.raises(TypeError, match="expected Admission"):
        table.set_rules(es.Eviction())
    evicting.drop_table(name)
    with pytest.raises(es.UnknownTable):
        table.set_rules(eviction=es.Eviction())


@pytest.mark.parametrize("by", ["trainer", "operator"])
def test_a_scheduled_job_restarts_with_the_new_rules(evicting, name, by):
    torch = pytest.importorskip("torch")
    import evershard.torch as est

    def run(eviction, change=None):
        with es.connect(evicting.endpoints) as cluster, cluster.job(name, 1).worker(0) as worker:
            options = {"name": name, "eviction": eviction, "initializer": es.Zeros(), "if_exists": "resume"}
            model = est.convert(torch.nn.Embedding(9, 1), cluster, es.SGD(lr=1.0), **options)
            optimizer, first = est.Optimizer(model, worker), worker.clock
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5 ** (first + step))
            for step in range(3):
                model(torch.tensor([7])).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                worker.tick()
                if change and step == 1:
                    (cluster if by == "trainer" else evicting).table(model.table.name).set_rules(eviction=change)
            return model.table.pull([7]).item()

    old, new = es.Eviction(max_rows=100), es.Eviction(max_rows=200)
    run(old, new)
    with pytest.raises(es.Conflict, match="eviction is"):
        run(old)
    assert run(new) == -sum(0.5**step for step in range(6))


def test_a_scheduled_rate_that_an_earlier_release_recorded_stays_valid(evicting, name):
    rule, eviction = es.SGD(lr=1.0), es.Eviction(max_rows=5)
    table = evicting.create_table(name, 1, rule, eviction=eviction)
    table.set_optimizer(es.SGD(lr=0.5))
    layout = "(1, 'reject', None, Eviction(expire_seconds=0, steps_to_live=0, min_l2=0.0, max_rows=5), 'float32')"
    records = evicting.create_table(SCHEDULED, 1)
    records.assign(es.hash_ids([f"({table.number}, {rule!r}, None, {layout})"]), [[records.number]])
    with es.connect(evicting.endpoints) as restarted:
        assert restarted.create_table(name, 1, rule, eviction=eviction).number == table.number
