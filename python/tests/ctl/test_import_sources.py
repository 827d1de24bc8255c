"""Which fields and files `table import` takes for ids and vectors, and what it reports."""

import numpy as np
import pytest
from table_files import COLUMNS, FORMATS, IDS, NUMBERS, VECTORS, Ctl, by_id, offered, pq, write


@pytest.fixture
def ctl(binary, small, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Ctl(binary, small, name)


def range_index(name, start, stop, step=1):
    return {"kind": "range", "name": name, "start": start, "stop": stop, "step": step}


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize(("ids", "vectors"), [("ID", "vector"), ("item_id", "embedding"), ("movieId", "vectors")])
def test_fields_of_any_name(ctl, form, ids, vectors):
    report = ctl.reads(write(f"a.{form}", {vectors: VECTORS, ids: IDS}))
    assert [report[key] for key in ("id_source", "vector_source", "rows", "dim")] == [ids, vectors, 6, 4]


@pytest.mark.parametrize("form", FORMATS)
def test_numbers_of_another_name_may_be_counts(ctl, form):
    path = write(f"a.{form}", {"vectors": VECTORS, "sku": IDS})
    assert "--ids with one of: 'sku'" in ctl.refuses(path)
    ctl.reads(path, "--ids", "sku")


def test_an_id_name_wins_and_other_columns_are_reported(ctl):
    report = ctl.reads(write("a.parquet", {"clicks": NUMBERS, "movieId": IDS, "vector": VECTORS}))
    assert "clicks" in str(report["notes"])


@pytest.mark.parametrize(
    ("index", "columns", "ids"),
    [
        (range_index("id", 1, 7), {}, NUMBERS + 1),
        (range_index("id", 1, 7), {"id": NUMBERS + 1}, NUMBERS + 1),
        (range_index("item", 50, -1, -10), {}, 50 - 10 * NUMBERS),
        (range_index(None, 1, 7), {}, NUMBERS + 1),
        (range_index(None, 0, 6), {}, NUMBERS),
        (range_index(None, 0, 6), {"item_id": IDS}, IDS),
        ("item", {"item": IDS, "clicks": NUMBERS}, IDS),
        ("__index_level_0__", {"__index_level_0__": IDS}, IDS),
        ("__index_level_0__", {"__index_level_0__": NUMBERS[::-1], "item_id": IDS}, IDS),
    ],
)
def test_pandas_index(ctl, index, columns, ids):
    ctl.reads(write("a.parquet", {"vector": VECTORS, **columns}, index), ids=ids)


@pytest.mark.parametrize("flag", [[], ["--ids"]])
@pytest.mark.parametrize("form", ["npy", "txt", "parquet"])
def test_ids_in_a_second_file(ctl, form, flag):
    content = {"npy": IDS, "txt": "\n".join(map(str, IDS)), "parquet": {"item_id": IDS}}[form]
    ctl.reads(write("vectors.npy", VECTORS), *flag, write(f"ids.{form}", content))


@pytest.mark.parametrize("form", FORMATS)
def test_every_offered_id_field_is_accepted(ctl, form):
    fields = {"user_id": IDS + 1, "Item ID": IDS}
    path = write(f"a.{form}", {**fields, "vector": VECTORS})
    message = ctl.refuses(path)
    assert "--ids" in message and "--row-numbers" in message
    assert set(offered(message)) == set(offered(ctl.refuses(path, "--ids", "typo"))) == set(fields)
    for name, ids in fields.items():
        ctl.reads(path, "--ids", name, ids=ids)
    assert ctl.reads(path, "--row-numbers", ids=NUMBERS)["id_source"] is None


@pytest.mark.parametrize(
    ("form", "fields", "choices"),
    [
        *[(form, {"text": VECTORS, "image": -VECTORS}, {"text": VECTORS, "image": -VECTORS}) for form in FORMATS],
        ("parquet", {**COLUMNS, "b": VECTORS[:, 1]}, {"d0..d3": VECTORS, "d0,d1,d2,d3,b": VECTORS[:, [0, 1, 2, 3, 1]]}),
    ],
)
def test_every_offered_vector_field_is_accepted(ctl, form, fields, choices):
    path = write(f"a.{form}", {"id": IDS, **fields})
    message = ctl.refuses(path)
    assert "--array" in message and set(offered(message)) == set(choices)
    for name, vectors in choices.items():
        ctl.reads(path, "--array", name, vectors=vectors)


DOUBTFUL = {
    "short": {"vectors": VECTORS, "ids": IDS[:5]},
    "short-dotted": {"emb.weight": VECTORS, "emb.ids": IDS[:5]},
    "short-floats": {"vectors": VECTORS, "ids": IDS[:5] * 1.0},
    "short-words": {"vectors": VECTORS, "words": list("abcde"), "counts": IDS[:5]},
    "nan": {"vectors": VECTORS, "item": [*IDS[:5], np.nan]},
    "repeated-float": {"vectors": VECTORS, "item": [*IDS[:5], 3.0]},
    "fraction": {"vectors": VECTORS, "id": IDS + 0.5},
    "rounded": {"vectors": VECTORS, "id": np.float32(IDS + 2**24)},
    "labels": {"vectors": VECTORS, "label": NUMBERS % 2},
    "model-buffer": {"emb.weight": VECTORS, "sampler.order": NUMBERS[::-1]},
    "half-an-export": {"items.vectors": VECTORS},
}


@pytest.mark.parametrize("case", DOUBTFUL)
def test_doubtful_ids_need_a_flag(ctl, case):
    path = write("a.npz", DOUBTFUL[case])
    ctl.refuses(path)
    ctl.reads(path, "--row-numbers", ids=NUMBERS)


@pytest.mark.parametrize(
    ("other", "values", "rows"),
    [("attention.key.bias", VECTORS[:, 1], 6), ("net.position_ids", NUMBERS[None], 6), ("net.bias", np.ones(1), 1)],
)
def test_other_parameters_of_a_model_are_not_ids(ctl, other, values, rows):
    path = write("model.safetensors", {"net.weight": VECTORS[:rows], other: values})
    ctl.reads(path, "--array", "net.weight", ids=NUMBERS[:rows], vectors=VECTORS[:rows])


def test_a_gensim_array_is_not_half_an_export(ctl):
    ctl.reads(write("model.wv.vectors.npy", VECTORS), ids=NUMBERS)


def test_named_ids_may_repeat_and_the_last_row_wins(ctl):
    rows = np.arange(600_000, dtype=np.float32).reshape(600, -1)
    path = write("a.npz", {"item": np.tile(IDS, 100), "vectors": rows})
    assert "more than once" in str(ctl.reads(path, "--ids", "item", vectors=rows[-6:])["notes"])


@pytest.mark.parametrize("form", FORMATS)
def test_parts_keep_their_own_ids(ctl, form):
    paths = [write(f"in/rank{n}.{form}", {"items.ids": IDS[n::2], "items.vectors": VECTORS[n::2]}) for n in (1, 0)]
    ctl.reads(*paths, "--array", "items")
    ctl.reads("in")


def test_spark_directory(ctl, tmp_path):
    table = pq.read_table(write("whole.parquet", {"id": IDS, "features": VECTORS}))
    write("in/_SUCCESS", "")
    write("in/.part-0.parquet.crc", b"crc\0")
    for n, part in enumerate([table[:0], table[:4], table[4:]]):
        pq.write_table(part, f"in/part-{n}.parquet")
    ctl.reads("in")
    ctl.reads(*tmp_path.glob("in/[!.]*"))
    write("in/_delta_log/0.json", "{}")
    assert "Delta" in ctl.refuses("in")


def test_numbered_files_are_ordered_and_paired_by_number(ctl):
    paths = [write("in/vectors_10.npy", VECTORS[3:]), write("in/vectors_2.npy", VECTORS[:3])]
    ctl.reads("in", ids=NUMBERS)
    assert "order" in ctl.refuses(*paths)
    paths.append(write("in/ids_2.npy", IDS[:3]))
    ctl.refuses(*paths)
    ctl.reads(*paths, write("in/ids_10.npy", IDS[3:]))


@pytest.mark.parametrize("second", [{"vector": VECTORS}, {"id": IDS + 1, "vector": VECTORS[:, :2]}, {"id": IDS + 1}])
def test_parts_must_agree(ctl, second):
    assert "b.parquet" in ctl.refuses(write("a.parquet", {"id": IDS, "vector": VECTORS}), write("b.parquet", second))


def test_ids_of_another_files_vectors_are_not_borrowed(ctl):
    items = write("items.npz", {"item_ids": IDS, "item_emb": -VECTORS})
    ctl.refuses(write("users.npz", {"user_emb": VECTORS}), items, "--array", "user_emb")


@pytest.mark.parametrize("order", [[0, 5, 3, 1, 2, 4], [5, 4, 3, 2, 1, 0]])
def test_dense_rows_are_placed_by_id(ctl, order):
    ctl.reads(write("a.parquet", {"id": order, "vector": VECTORS[order]}), "--dense")


@pytest.mark.parametrize("ids", [NUMBERS + 1, NUMBERS // 2])
def test_dense_ids_must_name_each_row_once(ctl, ids):
    assert "dense" in ctl.refuses(write("a.parquet", {"id": ids, "vector": VECTORS}), "--dense")


def test_dry_run_reports_and_creates_nothing(ctl, small, name):
    done = ctl.run("table", "import", write("a.parquet", {"id": IDS, **COLUMNS}), "--table", name, "--dry-run")
    assert done.returncode == 0 and "ids: 'id'; vectors: 'd0..d3'; 6 rows of dim 4" in done.stderr
    assert name not in small.tables()


@pytest.mark.parametrize("damage", ["nan", "truncated", "id"])
def test_dry_runs_and_refusals_leave_rows_unchanged(ctl, small, name, damage):
    rows = np.ones((600, 1000), np.float32)
    good = write("a.npz", {"id": np.arange(600), "vector": rows})
    last = rows[:1] * (np.nan if damage == "nan" else 1)
    bad = write("b.npz", {"id": [0.5 if damage == "id" else 600], "vector": last})
    if damage == "truncated":
        write(bad, bad.read_bytes()[:-200])
    ctl.refuses(good, bad)
    ctl.refuses(good, bad, "--dry-run")
    table = small.create_table(name, dim=1000)
    table.assign(IDS, -rows[:6])
    assert ctl.load(good, "--dry-run")["dry_run"]
    assert ctl.run("table", "import", good, bad, "--table", name, "--yes").returncode == 1
    assert by_id(*table.export()) == by_id(IDS, -rows[:6])


def test_a_steps_column_outside_an_export_is_not_state(ctl):
    assert not ctl.reads(write("a.parquet", {"id": IDS, "vector": VECTORS, "steps": NUMBERS}))["optimizer_state"]
