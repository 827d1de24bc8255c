"""An incremental export, applied to the earlier export, equals the later one bit for bit."""

import functools
import itertools
import shutil
import time

import numpy as np
import pytest
from table_files import FORMATS, Ctl, by_id, pq, safetensors

import evershard as es

IDS = np.arange(1000) * 977 - 977
EVENTS = ["first", "idle", "push", "remove", "evict", "base", "clear", "recreate", "restore-table", "restore", "resume"]


def read(directory):
    """The arrays of an export, by table and then by their name within the table."""
    tables = {}
    for path in directory.iterdir():
        if path.suffix == ".parquet":
            columns = pq.read_table(path).to_pydict()
            arrays = {}
            for column, values in columns.items():
                part = {"id": "" if path.stem.endswith(".removed") else ".ids"}.get(column, f".{column}")
                arrays[path.stem + part] = np.array(values, np.int64 if column == "id" else None)
        else:
            arrays = dict(np.load(path)) if path.suffix == ".npz" else safetensors.load_file(path)
        for name, array in arrays.items():
            table, _, part = name.partition(".")
            tables.setdefault(table, {})[part] = array
    return tables


def apply(model, export):
    """Returns the model after an export: removals first, then rows. Tables that the export lacks are dropped."""
    result = {}
    for table, arrays in export.items():
        removed = {int(key) % 2**64 for key in arrays.get("removed", [])}
        for part in arrays.keys() - {"removed"}:
            if "ids" in arrays:
                kept = {key: row for key, row in model.get((table, part), {}).items() if key not in removed}
                result[table, part] = kept | by_id(arrays["ids"], arrays[part])
            else:
                result[table, part] = (arrays[part].shape, arrays[part].tobytes())
    return result


def make_history(cluster, url):
    """Pauses after each of EVENTS."""
    random = np.random.default_rng(0)

    def push(table, ids):
        table.push(ids, random.normal(size=(len(ids), table.dim)).astype(np.float32))

    items = cluster.create_table("items", dim=4, optimizer=es.Adam())
    rules = {"eviction": es.Eviction(min_l2=0.5), "admission": es.Admission(filter_freq=3)}
    users = cluster.create_table("users", dim=2, optimizer=es.SGD(), **rules)
    dense = cluster.create_tensor("dense", (3, 5), optimizer=es.Adam())
    push(items, IDS)
    users.assign(IDS[:20], np.ones((20, 2), np.float32))
    yield "first"
    yield "idle"
    push(items, [*IDS[:10], 1, 2])
    push(users, [1])
    dense.push(np.ones((3, 5), np.float32))
    yield "push"
    items.remove([*IDS[5:15], 1])
    push(items, IDS[5:6])
    yield "remove"
    users.assign(IDS[:5], np.zeros((5, 2), np.float32))
    deadline = time.monotonic() + 60
    while len(users.export()[0]) > 15:
        assert time.monotonic() < deadline, "no eviction"
        time.sleep(0.02)
    yield "evict"
    push(items, IDS[20:23])
    items.remove(IDS[30:32])
    yield "base"
    items.clear()
    push(items, IDS[:30])
    yield "clear"
    cluster.drop_table("items")
    cluster.drop_table("users")
    push(cluster.create_table("items", dim=3, optimizer=es.Adagrad()), IDS[20:50])
    push(cluster.create_table("shops", dim=1, optimizer=es.SGD()), IDS[:5])
    yield "recreate"
    cluster.restore(url, "remove", tables=["items"])
    yield "restore-table"
    cluster.drop_table("shops")
    cluster.restore(url, "push", shards=3)
    yield "restore"
    push(cluster.table("items"), IDS[:3])
    yield "resume"


@pytest.fixture(scope="module")
def history(binary, tmp_path_factory):
    """A driver and a directory. `all` has a checkpoint for each event, and `first` is a copy made after the first."""
    root = tmp_path_factory.mktemp("since")
    url = f"file://{root}/all"
    with es.local(1, 2, str(root / "cluster"), server_args=["--eviction-interval-ms", "100"]) as cluster:
        for event in make_history(cluster, url):
            cluster.checkpoint(url, event, base=event == "base")
            if event == "first":
                shutil.copytree(root / "all", root / "first")
        yield Ctl(binary, cluster, "copy"), root


@pytest.fixture(scope="module")
def export(history):
    ctl, root = history
    directories = (root / f"out-{n}" for n in itertools.count())
    return functools.cache(lambda name, *args: read(ctl.export(f"file://{root}/all", name, next(directories), *args)))


@pytest.mark.parametrize("options", [*(f"{form} --with-slots" for form in FORMATS), "npz"])
@pytest.mark.parametrize(
    ("earlier", "later"),
    [*zip(EVENTS, EVENTS[1:]), ("first", "evict"), ("first", "resume"), ("evict", "first"), ("push", "push")],
)
def test_applying_the_changes_gives_the_later_export(export, earlier, later, options):
    args = options.split()
    model = apply({}, export(earlier, *args))
    assert apply(model, export(later, *args, "--since", earlier)) == apply({}, export(later, *args))


@pytest.mark.parametrize(
    ("earlier", "later", "table", "changed", "removed"),
    [
        ("first", "idle", "items", [], []),
        ("idle", "push", "items", [*IDS[:10], 1, 2], []),
        ("push", "remove", "items", IDS[5:6], [*IDS[6:15], 1]),
        ("remove", "evict", "users", [], IDS[:5]),
        ("evict", "base", "items", IDS[20:23], IDS[30:32]),
    ],
)
def test_only_changes_are_written(export, earlier, later, table, changed, removed):
    arrays = export(later, "npz", "--since", earlier)[table]
    assert sorted(arrays["ids"].view(np.int64)) == sorted(changed)
    assert sorted(arrays["removed"].view(np.int64)) == sorted(removed)


def test_the_base_is_not_read(history, export, tmp_path):
    ctl, root = history
    copy = shutil.copytree(root / "all", tmp_path / "copy")
    for path in (root / "first").rglob("*.run"):
        (copy / path.relative_to(root / "first")).unlink()
    args = (f"file://{copy}", "remove", tmp_path / "out", "npz", "--table", "items")
    with pytest.raises(AssertionError, match=r"\.run"):
        ctl.export(*args)
    changes = read(ctl.export(*args, "--since", "first"))
    assert apply(apply({}, export("first", "npz")), changes) == apply({}, export("remove", "npz", "--table", "items"))


@pytest.mark.parametrize("form", FORMATS)
def test_import_ignores_removals_only_on_request(history, tmp_path, form):
    ctl, root = history
    out = ctl.export(f"file://{root}/all", "remove", tmp_path, form, "--since", "push")
    done = ctl.run("table", "import", out, "--table", "items", "--dry-run")
    assert done.returncode == 1 and "removes ids" in done.stderr
    assert ctl.load(out, "--array", "items", "--dry-run")["rows"] == 1
