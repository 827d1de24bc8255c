"""What a restore does to readers, to the package's bookkeeping and to the names of later checkpoints."""

import multiprocessing
import pickle

import numpy as np
import pytest

import evershard as es


@pytest.fixture(params=["cluster", "namespace"])
def home(request, small, name):
    """A restore of a cluster's only namespace replaces its shards, and that of one among several its tables."""
    if request.param == "namespace":
        with es.connect(small.endpoints, namespace=name) as cluster:
            yield cluster
    else:
        with es.local(1, 1, durability="memory") as cluster:
            yield cluster


def connect(cluster):
    return es.connect(cluster.endpoints, namespace=cluster.namespace)


def test_handles_that_only_read_follow_every_restore(home, tmp_path):
    url, table, tensor = tmp_path.as_uri(), home.create_table("items", 1), home.create_tensor("bias", 2)
    for value in (1.0, 2.0):
        table.assign([7], [[value]])
        tensor.assign(np.full(2, value, np.float32))
        home.checkpoint(url, f"at-{value:.0f}")
    other = connect(home)
    pulled, scanned, searched, dense = *(other.table("items") for _ in range(3)), other.tensor("bias")
    reads = [
        lambda: pulled.pull([7])[0, 0],
        lambda: next(scanned.scan())[1][0, 0],
        lambda: searched.size() * searched.top_k([[1.0]], 1)[1][0, 0],
        lambda: dense.pull()[1],
    ]
    for value, tables in ((1, ["items", "bias"]), (2, ["items", "bias"]), (1, []), (2, ["items", "bias"])):
        home.restore(url, f"at-{value}", tables=tables)
        assert [read() for read in reads] == [value] * len(reads)


def test_a_handle_that_has_written_or_whose_table_was_dropped_does_not_follow(home, tmp_path):
    writer = home.create_table("items", 1)
    home.checkpoint(tmp_path.as_uri(), "empty")
    writer.add([7], [[1.0]])
    home.restore(tmp_path.as_uri(), "empty", tables=["items"])
    reader = home.table("items")
    with pytest.raises(es.UnknownTable):
        writer.pull([7])
    home.drop_table("items")
    home.create_table("items", 1)
    with pytest.raises(es.UnknownTable):
        reader.pull([7])


def _exit_with_row(table):
    raise SystemExit(int(table.pull([7])[0, 0]))


def test_a_copy_follows_the_name_unless_its_handle_has_written(small, name, tmp_path):
    with es.connect(small.endpoints, namespace=name) as home:
        url, writers = tmp_path.as_uri(), (home.create_table("items", 1), home.create_tensor("bias", 1))
        writers[0].assign([7], [[5.0]])
        writers[1].assign([5.0])
        home.checkpoint(url, "five")
        readers = home.table("items"), home.tensor("bias")
        early = pickle.dumps(readers)
        writers[0].assign([7], [[6.0]])
        home.restore(url, "five", tables=["items", "bias"])

        def read(handle):
            return (handle.pull([7]) if isinstance(handle, es.Table) else handle.pull()).item()

        child = multiprocessing.get_context("fork").Process(target=_exit_with_row, args=readers[:1])
        child.start()
        child.join(60)
        assert child.exitcode == 5
        unused = pickle.dumps(pickle.loads(early))
        assert [read(reader) for reader in readers] == [5, 5]
        for copies in map(pickle.loads, (early, unused, pickle.dumps(readers))):
            assert (copies[0].dtype, [read(copy) for copy in copies]) == (readers[0].dtype, [5, 5])
        for copy in pickle.loads(pickle.dumps(writers)):
            with pytest.raises(es.UnknownTable):
                read(copy)

        # An older pickle has no state. It means its own table only.
        for handle in home.table("items"), home.tensor("bias"):
            load, arguments, _ = handle.__reduce__()
            assert read(load(*arguments)) == 5
            home.restore(url, "five", tables=[handle.name])
            with pytest.raises(es.UnknownTable):
                read(load(*arguments))

        home.drop_table("items")
        home.create_table("items", 1)
        with pytest.raises(es.UnknownTable):
            read(pickle.loads(early)[0])


def test_bookkeeping_does_not_block_a_restore(home, tmp_path):
    home.create_table("items", 1)
    home.checkpoint(tmp_path.as_uri(), "early")
    for table in ("evershard.scheduled", "evershard.state.job", "evershard.mine"):
        home.create_table(table, 1)
    home.job("evershard.initialize.1.0", 1).worker(0)._abandon()
    with pytest.raises(es.Conflict, match=r"evershard\.mine"):
        home.restore(tmp_path.as_uri(), "early")
    home.drop_table("evershard.mine")
    home.restore(tmp_path.as_uri(), "early")
    assert (home.tables(), home.jobs()) == (["items"], [])


def test_a_step_that_is_trained_again_can_be_saved_under_its_name(home, tmp_path):
    url, table = tmp_path.as_uri(), home.create_table("items", 1, es.SGD(lr=1.0))

    def train(gradient):
        with home.job("job", 1).worker(0) as worker:
            while worker.clock < 2:
                worker.push(table, [7], [[-gradient]])
                worker.tick()
                home.checkpoint(url, f"step-{worker.clock}")

    train(1.0)
    home.restore(url, "step-1")
    for name in ("step-1", "step-2"):
        with pytest.raises(es.Conflict):
            home.checkpoint(url, name)
    train(10.0)
    with pytest.raises(es.Conflict):
        home.checkpoint(url, "step-2")
    (superseded,) = {one["name"] for one in home.checkpoints(url)} - {"step-1", "step-2"}
    for name, value in (("step-2", 11.0), (superseded, 2.0)):
        home.restore(url, name)
        assert table.pull([7])[0, 0] == value
