"""Ids come back in the type that was written, and a scan can report how each row was used."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from test_run import team  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard import ctl

# ruff: noqa: F811

SGD = es.SGD(lr=1.0)
USERS = es.hash_ids([f"user:{number}" for number in range(40)])
ONES = np.ones((len(USERS), 2))


@pytest.fixture
def other(team):
    with es.connect(team.endpoints, namespace=team.namespace) as cluster:
        yield cluster


def assert_ids(table, expected):
    """Python's integers tell -1 from 2**64 - 1."""
    scanned = np.concatenate([ids for ids, _ in table.scan()])
    for ids in (table.top_k([1, 1], len(expected))[0], scanned, table.export()[0]):
        assert ids.dtype == expected.dtype and sorted(ids.tolist()) == sorted(expected.tolist())


@pytest.mark.parametrize(
    "ids, expected",
    [
        (np.int64([1, -2]), np.int64([1, -2])),
        (np.int32([1, 2]), np.int64([1, 2])),
        (torch.tensor([1, 2]), np.int64([1, 2])),
        (pa.array([1, -2]), np.int64([1, -2])),
        ([1, -2], np.int64([1, -2])),
        ([1, 2], np.uint64([1, 2])),
        (np.uint64([1, 2]), np.uint64([1, 2])),
        (np.uint64([1, 2**63]), np.uint64([1, 2**63])),
        ([1, 2**63], np.uint64([1, 2**63])),
        ([-1, 2**63], np.uint64([2**64 - 1, 2**63])),
    ],
)
def test_a_handle_that_was_opened_earlier_returns_the_written_type(team, other, ids, expected):
    table = team.create_table("t", 2)
    earlier = other.table("t")
    table.assign(ids, np.ones((2, 2)))
    assert_ids(earlier, expected)


def push_in_a_job(table):
    with table.cluster.job("job", 1).worker(0) as worker:
        worker.push(table, USERS, ONES)
        worker.tick()


@pytest.mark.parametrize(
    "write",
    [
        lambda table: table.push(USERS, ONES),
        lambda table: table.push_async(USERS, ONES).wait(),
        lambda table: table.push_pull(USERS, ONES),
        lambda table: table.add(USERS, ONES),
        lambda table: table.cluster.push_many([(table, USERS, ONES)]),
        push_in_a_job,
    ],
)
def test_each_write_records_the_type(team, write):
    table = team.create_table("t", 2, SGD)
    write(table)
    assert_ids(table, USERS)


def test_only_a_large_unsigned_id_changes_a_signed_table_and_that_is_final(team, other):
    table = team.create_table("t", 2, id_dtype=np.int64)
    earlier = other.table("t")
    assert earlier.export()[0].dtype == np.int64 and earlier.top_k([1, 1], 1)[0].tolist() == [-1]
    table.assign(np.uint64([5]), [[1, 1]])
    table.remove(np.uint64([2**63]))
    assert_ids(earlier, np.int64([5]))
    table.assign(np.uint64([2**63]), [[1, 1]])
    earlier.assign([-1], [[1, 1]])
    assert_ids(earlier, np.uint64([5, 2**63, 2**64 - 1]))
    assert team.create_table("t", 2, id_dtype="int64").export()[0].dtype == np.uint64
    with pytest.raises(es.InvalidArgument, match="id_dtype"):
        team.create_table("u", 2, id_dtype="int32")


@pytest.mark.parametrize("overlap", [None, False, True])
def test_an_export_of_a_run_joins_with_the_hashes_of_all_users(team, other, tmp_path, overlap):
    model = nn.Embedding(1, 2, max_norm=0.1)
    with est.Run(team, "run", model, SGD, convert={"unbounded": True}, overlap=overlap) as run:
        for ids in run.batches(torch.as_tensor(USERS.copy()).split(10)):
            run.model(ids).sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
        state = run.materialize().state_dict()
        model.load_state_dict({**state, "rows": 2 * state["rows"]})
    assert_ids(other.table("run"), USERS)
    assert other.table("evershard.state.run").export()[0].dtype == np.uint64

    url = (tmp_path / "target").as_uri()
    team.checkpoint(url, "day")
    ctl.run(team, "checkpoint", "export", "day", f"--from={url}", f"--out={tmp_path}", "--format=parquet")
    exported = pq.read_table(tmp_path / "run.parquet").select(["id"])
    assert len(exported.join(pa.table({"id": USERS}), "id", join_type="inner")) == len(USERS)


def test_the_tables_of_pytorch_are_signed_before_their_first_write(team):
    converted = est.convert(nn.Embedding(1, 2), team, SGD, unbounded=True)
    built = est.Embedding(None, 2, table="t", cluster=team, optimizer=SGD)
    assert converted.table.export()[0].dtype == built.table.export()[0].dtype == np.int64
    team.drop_table("t")
    table = team.create_table("t", 2)
    table.assign([2**63], [[1, 1]])
    assert_ids(table, np.uint64([2**63]))


def test_a_module_makes_a_table_that_it_was_given_signed(team):
    module = est.Embedding(table=team.create_table("t", 2, SGD, es.Zeros()))
    optimizer = est.Optimizer(module)
    module(torch.as_tensor(USERS.copy())).sum().backward()
    optimizer.step()
    assert_ids(module.table, USERS)


def test_a_follower_gets_changed_and_removed_ids_in_their_type(team, tmp_path):
    def follow(checkpoint, after):
        team.checkpoint(tmp_path.as_uri(), checkpoint)
        changes = list(es.follow(tmp_path.as_uri(), after, once=True, namespace=team.namespace))
        return [one for one in changes if isinstance(one, es.RowsChanged)], changes[-1].token

    table = team.create_table("t", 2)
    table.assign(USERS, ONES)
    changes, token = follow("first", None)
    assert sorted(id for one in changes for id in one.ids.tolist()) == sorted(USERS.tolist())
    table.remove([USERS.min()])
    assert [id for one in follow("second", token)[0] for id in one.removed.tolist()] == [USERS.min()]


@pytest.mark.parametrize(
    "eviction, frequency, last_step",
    [
        (None, None, None),
        (es.Eviction(max_rows=100), [4, 1], None),
        (es.Eviction(steps_to_live=100), None, [2, 1]),
    ],
)
def test_a_scan_reports_the_usage_that_the_rules_record(team, eviction, frequency, last_step):
    table = team.create_table("t", 1, SGD, eviction=eviction)
    with team.job("job", 1).worker(0) as worker:
        for ids in ([-7, -7], [-7, 8], [-7]):
            worker.push(table, ids, np.ones((len(ids), 1)))
            worker.tick()
    found = {}
    for ids, rows, usage in table.scan(usage=True):
        for at, id in enumerate(ids.tolist()):
            found[id] = [rows[at, 0], *(None if one is None else one[at] for one in usage)]
    columns = ([-4, -1], [3, 1], frequency or [None] * 2, last_step or [None] * 2)
    assert found == {id: list(values) for id, *values in zip([-7, 8], *columns)}
