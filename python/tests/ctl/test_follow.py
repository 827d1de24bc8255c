"""`evershardctl checkpoint follow` and `es.follow` keep their copies equal to the newest checkpoint."""

import contextlib
import copy
import json
import os
import subprocess
from pathlib import Path

import numpy as np
import pytest
from conftest import CALM
from teams import eventually

import evershard as es
from evershard import ctl, following

IDS = np.arange(1000) * 977 - 977


@pytest.fixture(scope="module")
def shared(binary):
    with es.local(1, 3, durability="memory") as cluster:
        yield cluster


@pytest.fixture
def source(shared, name):
    with es.connect(shared.endpoints, namespace=f"{name}-source") as client:
        yield client


@pytest.fixture
def serving(shared, name):
    with es.connect(shared.endpoints, namespace=f"{name}-copy") as client:
        yield client


def by_id(ids, rows):
    return dict(zip(ids.tolist(), map(bytes, rows)))


def contents(cluster):
    """Rows by id for each table, and the values of each tensor."""
    tables = [table for table in cluster.routing()["tables"] if not table["name"].startswith("evershard.")]
    return {
        name: cluster.tensor(name).pull().tolist() if is_dense else by_id(*cluster.table(name).export())
        for name, is_dense in ((table["name"], "shape" in table) for table in tables)
    }


def push(table, ids):
    """Depends on the rows, so that no two pushes are alike."""
    table.push(ids, np.cos(table.pull(ids) + np.reshape(ids, (-1, 1)) + np.arange(table.dim)))


class Store:
    """What a user of `es.follow` writes."""

    def __init__(self):
        self.tables, self.token = {}, None

    def apply(self, change):
        if isinstance(change, es.TableReset):
            self.tables[change.table] = {} if change.shape is None else np.full(change.shape, np.nan, np.float32)
        elif isinstance(change, es.TableDropped):
            self.tables.pop(change.table, None)
        elif isinstance(change, es.TensorChanged):
            self.tables[change.table].reshape(-1)[change.offset : change.offset + len(change.values)] = change.values
        elif isinstance(change, es.RowsChanged):
            self.tables[change.table].update(by_id(change.ids, change.rows))
            for key in change.removed.tolist():
                self.tables[change.table].pop(key, None)

    def take(self, changes):
        """Up to the next complete checkpoint. Returns the changes."""
        taken = []
        for change in changes:
            self.apply(change)
            self.token = change.token
            taken.append(change)
            if isinstance(change, es.FollowProgress) and change.complete:
                break
        return taken

    def contents(self):
        return {name: held if isinstance(held, dict) else held.tolist() for name, held in self.tables.items()}


class Copies:
    """A namespace and a store that follow one source."""

    def __init__(self, source, serving, directory):
        self.source, self.serving, self.directory = source, serving, directory
        self.url, self.store, self.count = directory.as_uri(), Store(), 0
        self.words = ["checkpoint", "follow", "--from", self.url, "--from-namespace", source.namespace]

    def checkpoint(self, **options):
        self.count += 1
        return self.source.checkpoint(self.url, f"c{self.count}", **options)

    def changes(self, after=None, **options):
        return es.follow(self.url, after, namespace=self.source.namespace, **options)

    def follow(self):
        """Checks both. Returns the tables that were sent whole, and the rows that the command wrote and removed."""
        report = ctl.run(self.serving, *self.words, "--once")
        changes = self.store.take(self.changes(self.store.token, once=True, interval=60, timeout=5))
        assert contents(self.serving) == contents(self.source) == self.store.contents()
        assert report["checkpoint"] == changes[-1].checkpoint == f"c{self.count}"
        return {one.table for one in changes if isinstance(one, es.TableReset)}, report["rows"], report["removed"]

    def assert_restorable(self):
        """The restore checks the rows against the digests that the shards computed."""
        ctl.run(self.source, "checkpoint", "verify", f"c{self.count}", "--from", self.url)
        with es.connect(self.serving.endpoints, namespace=f"{self.serving.namespace}-restored") as restored:
            restored.restore(self.url, f"c{self.count}", from_namespace=self.source.namespace)
            assert contents(restored) == contents(self.source)

    def chains(self):
        (path,) = self.directory.rglob(f"manifests/c{self.count}.json")
        return [shard["links"] for shard in json.loads(path.read_text())["content"]["shards"]]

    def newest_run(self, table):
        """A file with rows of this table that the last checkpoint has added."""
        runs = [run for links in self.chains() for run in links[-1]["runs"] if run["table"] == table.number]
        return next(self.directory.rglob(f"*{runs[0]['hash'][-32:]}.run"))

    @contextlib.contextmanager
    def follower(self):
        """Killed with SIGKILL when the block ends."""
        command = [ctl._program(), "--endpoints", ",".join(self.serving.endpoints), *self.words]
        with subprocess.Popen([*command, "--namespace", self.serving.namespace, "--interval", "20ms"]) as process:
            try:
                yield
                assert process.poll() is None
            finally:
                process.kill()


@pytest.fixture
def copies(source, serving, tmp_path):
    return Copies(source, serving, tmp_path)


def filled(cluster, name="items", dim=4, optimizer=None, ids=IDS, **options):
    table = cluster.create_table(name, dim, optimizer or es.Adam(lr=0.1), **options)
    push(table, ids)
    return table


@contextlib.contextmanager
def hidden(path, is_stuck=False):
    """The file is missing during the block, or opening it never ends."""
    path.rename(path.with_suffix(".away"))
    if is_stuck:
        os.mkfifo(path)
    yield
    path.with_suffix(".away").replace(path)


def history(cluster, url):
    """After each event, yields the tables that must be sent whole."""
    # A base that outweighs all deltas, so that no shard writes another.
    filled(cluster, "ballast", 512, ids=IDS[:400])
    items = filled(cluster, initializer=es.Normal(seed=1))
    halves = [filled(cluster, kind, 5, ids=IDS[:50], dtype=kind) for kind in ("bf16", "f16")]
    rules = {"eviction": es.Eviction(min_l2=0.5), "admission": es.Admission(filter_freq=3)}
    users = cluster.create_table("users", 2, es.SGD(), **rules)
    users.assign(IDS[:20], np.ones((20, 2)))
    # Three blocks, of which the last is partial and the first is not written yet.
    dense = cluster.create_tensor("dense", (33, 1024), optimizer=es.SGD(), initializer=es.Constant(0.5))
    dense.push(np.ones((17, 1024)), start=16)
    cluster.create_tensor("scalar", ()).assign(np.float32(3))
    cluster.create_table("evershard.starts", 1).assign([1], [[1.0]])
    everything = {"ballast", "items", "bf16", "f16", "users", "dense", "scalar"}
    yield everything
    yield set()
    for table in (items, *halves):
        push(table, [*IDS[:10], 1, 2])
    push(users, [1])
    dense.push(np.ones((1, 1024)), start=32)
    yield set()
    items.remove([*IDS[5:15], 1])
    push(items, IDS[5:6])
    items.set_optimizer(es.Adam(lr=0.02, beta1=0.5))
    yield set()
    users.assign(IDS[:5], np.zeros((5, 2)))
    eventually(lambda: users.size() == 15)
    users.set_rules(es.Admission(filter_freq=2), es.Eviction(min_l2=0.25))
    yield set()
    items.clear()
    push(items, IDS[:30])
    yield {"items"}
    for name in ("items", "users", "f16", "scalar"):
        cluster.drop_table(name)
    filled(cluster, "items", 3, ids=IDS[20:50])
    filled(cluster, "f16", 5, es.Adagrad(), IDS[40:60], dtype="f16")
    filled(cluster, "scalar", 1, ids=IDS[:5])
    yield {"items", "f16", "scalar"}
    cluster.drop_table("items")
    cluster.restore(url, "c3", tables=["items", "bf16"])
    yield {"items", "bf16"}
    cluster.drop_table("scalar")
    cluster.restore(url, "c4", shards=3)
    yield everything
    push(cluster.table("items"), IDS[:3])
    cluster.table("items").set_optimizer(es.Adam(lr=0.3))
    yield set()


def test_both_copies_equal_the_source_after_every_event(serving, tmp_path):
    with es.local(1, 2, durability="memory", server_args=["--eviction-interval-ms", "50"]) as source:
        copies = Copies(source, serving, tmp_path)
        for whole in history(source, copies.url):
            copies.checkpoint()
            assert copies.follow()[0] == whole, copies.count
        # The copy has the optimizer and its state too.
        serving.remove_job("evershard.follow")
        for cluster in (source, serving):
            push(cluster.table("items"), IDS)
        assert contents(serving) == contents(source)


def test_a_split_and_a_failover_keep_checkpoints_small(serving, tmp_path):
    with es.local(3, 2, durability="memory", server_args=CALM) as source:
        copies, items = Copies(source, serving, tmp_path), filled(source, dim=32)
        base = copies.checkpoint()["bytes_added"]
        copies.follow()

        def split_twice():
            for _ in range(2):
                ctl.run(source, "shard", "split", "0")

        def fail_over():
            source.kill_node(source.routing()["meta_leader"])
            eventually(lambda: source.create_table("items", 32, es.Adam(lr=0.1)))

        for at, event in enumerate([lambda: ctl.run(source, "shard", "split", "1"), split_twice, fail_over]):
            ids = IDS[40 * at :]
            push(items, ids[:10])
            items.remove(ids[10:20])
            event()
            push(items, ids[20:30])
            items.remove(ids[30:40])
            assert copies.checkpoint()["bytes_added"] < base / 10
            whole, written, removed = copies.follow()
            # A split also marks what the checkpoint before it has written.
            assert not whole and 20 <= written <= 40 and 20 <= removed <= 40
            copies.assert_restorable()


def test_long_chains_are_merged_and_never_sent_whole(serving, tmp_path):
    with es.local(1, 1, durability="memory") as source:
        copies, items = Copies(source, serving, tmp_path), filled(source, dim=32, ids=np.arange(2000))
        base, added, bases = copies.checkpoint()["bytes_added"], [], {copies.chains()[0][0]["cut"]}
        copies.follow()
        random = np.random.default_rng(0)
        for number in range(1, 71):
            # Small deltas are merged with each other, and the larger ones into the base.
            push(items, random.integers(2100, size=2 if number <= 40 else 70))
            items.remove(random.integers(2000, size=2))
            if number == 55:
                ctl.run(source, "shard", "split", "0")
            added.append(copies.checkpoint()["bytes_added"])
            assert max(map(len, copies.chains())) < 32
            bases.add(copies.chains()[0][0]["cut"])
            if number == 40:
                assert len(bases) == 1 and sum(added) < base / 2
            if number in (7, 20, 40) or (number > 40 and number % 2 == 0):
                assert not copies.follow()[0], number
            if number in (40, 70):
                copies.assert_restorable()
        assert len(bases) > 1


def test_a_killed_follower_continues_and_a_pruned_one_catches_up(source, serving, copies):
    tables = [filled(source, name) for name in "ab"]
    with copies.follower():
        copies.checkpoint()
        eventually(lambda: contents(serving) == contents(source))
    copies.follow()
    for table in tables:
        push(table, IDS[:10])
    copies.checkpoint()
    with hidden(copies.newest_run(tables[1]), is_stuck=True), copies.follower():
        eventually(lambda: contents(serving)["a"] == contents(source)["a"])
    assert contents(serving)["b"] != contents(source)["b"]
    for is_base, expected in [(False, (set(), 20, 6)), (True, ({"a", "b"}, 1988, 6))]:
        for _ in range(3):
            for table in tables:
                table.remove(IDS[-copies.count :][:1])
            copies.checkpoint(base=is_base)
        ctl.run(source, "checkpoint", "prune", "--to", copies.url, "--keep-last", "1", "--yes")
        assert len(source.checkpoints(copies.url)) == 1 and copies.follow() == expected


def test_readers_of_a_copy_continue_while_its_table_is_replaced(source, serving, copies):
    def create(rule, value):
        source.create_table("items", 2, rule).assign(IDS, np.full((len(IDS), 2), value, np.float32))
        copies.checkpoint()

    create(es.SGD(lr=1), 1)
    copies.follow()
    reader = serving.table("items")
    source.drop_table("items")
    create(es.Adagrad(lr=1), 2)
    seen = set()

    def has_new_rows():
        seen.update(reader.pull(IDS)[:, 0].tolist())
        return 2 in seen

    with copies.follower():
        eventually(has_new_rows)
    assert seen <= {1, 2}
    assert contents(serving) == contents(source)


def test_only_copies_are_overwritten_unless_forced(source, serving, copies):
    filled(source)
    copies.checkpoint()
    for name in ("items", "own"):
        filled(serving, name, ids=[5, 6])
    before = contents(serving)
    for cluster in (serving, source):
        with pytest.raises(es.InvalidArgument, match="table items exists, and is not a copy"):
            ctl.run(cluster, *copies.words, "--once")
    assert contents(serving) == before
    ctl.run(serving, *copies.words, "--once", "--force")
    assert contents(serving) == {**before, **contents(source)}
    # A copy that was dropped by mistake comes back.
    serving.drop_table("items")
    ctl.run(serving, *copies.words, "--once")
    assert contents(serving) == {**before, **contents(source)}


def test_a_table_under_the_name_of_a_dropped_copy_is_neither_overwritten_nor_dropped(source, serving, copies):
    filled(source)
    filled(source, "other")
    copies.checkpoint()
    copies.follow()
    serving.drop_table("items")
    own = by_id(*filled(serving, "items", ids=[5, 6]).export())
    with pytest.raises(es.InvalidArgument, match="table items exists, and is not a copy"):
        ctl.run(serving, *copies.words, "--once")
    source.drop_table("items")
    copies.checkpoint()
    ctl.run(serving, *copies.words, "--once")
    assert contents(serving) == {"items": own, **contents(source)}


def test_a_second_source_leaves_the_copies_of_the_first(shared, name, source, serving, copies, tmp_path):
    filled(source)
    copies.checkpoint()
    copies.follow()
    with es.connect(shared.endpoints, namespace=f"{name}-second") as second:
        filled(second, "other")
        others = Copies(second, serving, tmp_path / "second")
        others.checkpoint()
        for words in (others.words, copies.words):
            ctl.run(serving, *words, "--once")
            assert contents(serving) == {**contents(source), **contents(second)}


def test_a_tensor_returns_to_before_its_first_write(source, copies):
    bias = source.create_tensor("bias", 8, optimizer=es.SGD(lr=1.0))
    copies.checkpoint()
    bias.push(np.ones(8, np.float32))
    copies.checkpoint()
    copies.follow()
    source.restore(copies.url, "c1")
    copies.checkpoint()
    copies.follow()


def test_a_converted_model_reads_the_copy(source, serving, copies):
    torch = pytest.importorskip("torch")
    from torch_models import Net, batch

    import evershard.torch as est

    def model_on(cluster, optimizer=None, **options):
        options.update(eviction=es.Eviction(max_rows=1000), initializer=es.Normal(std=1.0))
        model = est.convert(Net(), cluster, optimizer, **options)
        return model, est.DenseParameters(model, cluster, "dense", optimizer=optimizer)

    trainer, _ = model_on(source, es.Adagrad(lr=0.1))
    optimizer, reader, losses = est.Optimizer(trainer), None, set()
    for seed in range(3):
        trainer(batch(seed)).backward()
        optimizer.step()
        optimizer.zero_grad()
        copies.checkpoint()
        copies.follow()
        reader = reader or model_on(serving, consistency="bounded", max_staleness_ms=1)[0].eval()
        with torch.no_grad():
            assert reader(batch(9)) == trainer(batch(9))
            losses.add(reader(batch(9)).item())
    assert len(losses) == 3


def test_a_consumer_can_crash_after_any_change(source, copies):
    """The source then undoes the checkpoint that was being applied."""
    items = filled(source)
    filled(source, "dropped", ids=IDS[:5])
    copies.checkpoint()
    copies.store.take(copies.changes(once=True))
    expected = contents(source)
    push(items, [1, 2, *IDS[:5]])
    items.remove(IDS[5:10])
    source.drop_table("dropped")
    source.create_tensor("new", 3).assign([1, 2, 3])
    copies.checkpoint()
    changes = list(copies.changes(copies.store.token, once=True))
    kinds = {es.FollowProgress, es.TableDropped, es.RowsChanged, es.TableReset, es.TensorChanged}
    assert set(map(type, changes)) == kinds
    for wanted in (contents(source), expected):
        for at, change in enumerate(changes):
            store = copy.deepcopy(copies.store)
            store.take(changes[:at])
            store.apply(change)
            store.take(copies.changes(store.token, once=True))
            assert store.contents() == wanted, at
        if wanted is not expected:
            source.delete_checkpoint(copies.url, "c2")


def test_a_prune_during_the_first_copy_is_survived(source, copies):
    # More than the pipe holds, so that the command has not opened the last shard's files.
    items = filled(source, dim=2048, optimizer=es.SGD())
    copies.checkpoint()
    with contextlib.closing(copies.changes()) as changes:
        copies.store.take(next(changes) for _ in range(3))
        items.remove(IDS[::2])
        copies.checkpoint(base=True)
        source.delete_checkpoint(copies.url, "c1")
        assert copies.store.take(changes)[-1].checkpoint == "c2"
    assert copies.store.contents() == contents(source)


def children():
    return {pid for path in Path("/proc/self/task").glob("*/children") for pid in path.read_text().split()}


def test_a_failure_is_retried_until_the_timeout(source, copies, monkeypatch):
    items, before = filled(source), children()
    copies.checkpoint()
    with contextlib.closing(copies.changes(interval=0.02)) as changes, contextlib.ExitStack() as failure:
        failure.enter_context(hidden(copies.newest_run(items)))
        monkeypatch.setattr(following.log, "warning", lambda *_: failure.close())
        for _ in range(2):
            copies.store.take(changes)
            assert copies.store.contents() == contents(source)
            assert len(children() - before) == 1
            push(items, IDS[:5])
            copies.checkpoint()
    assert children() == before
    with hidden(copies.newest_run(items)), pytest.raises(es.EvershardError, match=r"\.run is missing"):
        list(copies.changes(copies.store.token, interval=60, timeout=0.2))
    with hidden(copies.newest_run(items), is_stuck=True), pytest.raises(es.Unavailable, match="sent nothing"):
        list(copies.changes(copies.store.token, timeout=0.2))
    assert children() == before


def test_a_token_is_valid_only_for_its_tables(source, copies, caplog):
    for name in "ab":
        filled(source, name, ids=IDS[:5])
    source.create_tensor("random", 3, initializer=es.Normal())
    copies.checkpoint()
    with pytest.raises(es.EvershardError, match="tensor 'random': a part of it was never written"):
        list(copies.changes(once=True))
    copies.store.take(copies.changes(once=True, tables=["b", "typo"]))
    assert "no table 'typo'" in caplog.text
    assert copies.store.contents() == {"b": contents(source)["b"]}
    assert list(copies.changes(copies.store.token, once=True, tables=("typo", "b"))) == []
    for tables in (None, ["a", "b"]):
        with pytest.raises(es.InvalidArgument, match="pass the same tables="):
            copies.changes(copies.store.token, tables=tables)


def test_bad_arguments_are_named(binary, tmp_path):
    url = tmp_path.as_uri()
    for arguments, error, message in [
        ({"url": url, "after": "es1.AAAA"}, es.InvalidArgument, "not a token"),
        ({"url": url, "after": b"es1."}, TypeError, "not bytes"),
        ({"url": str(tmp_path)}, es.InvalidArgument, "file://"),
        ({"url": f"{url}/absent"}, es.InvalidArgument, "absent"),
        ({"url": url, "once": True}, es.EvershardError, "no checkpoint"),
        ({"url": url, "namespace": "*"}, es.InvalidArgument, "one namespace"),
        ({"url": url, "namespace": "Not valid"}, es.InvalidArgument, "namespace"),
        ({"url": url, "tables": "items"}, TypeError, "list of names"),
        ({"url": url, "interval": 0}, es.InvalidArgument, "interval"),
    ]:
        with pytest.raises(error, match=message):
            next(es.follow(**arguments))
