"""`table import` recognizes formats by their content. No file here has a telling extension."""

import bz2
import gzip
import io
import json
import lzma
import os
import pickle
import random
import zipfile

import pytest
from table_files import COLUMNS, IDS, NUMBERS, VECTORS, WORDS, Ctl, lines, pa, write

import evershard as es


@pytest.fixture
def ctl(binary, small, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Ctl(binary, small, name)


def zipped(*members):
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w", zipfile.ZIP_DEFLATED) as archive:
        for number, content in enumerate(members):
            archive.writestr(f"data/part-{number}", content)
    return out.getvalue()


def arrow(columns, new=pa.ipc.new_file, codec=None, metadata=None):
    table, out = pa.table(columns, metadata=metadata), io.BytesIO()
    with new(out, table.schema, options=pa.ipc.IpcWriteOptions(compression=codec)) as writer:
        writer.write_table(table, max_chunksize=4)
    return out.getvalue()


def word2vec(end=b"", rows=6):
    return b"%d 4\n" % rows + b"".join(key.encode() + b" " + row.tobytes() + end for key, row in zip(WORDS, VECTORS))


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


CODECS = {
    "gzip": gzip.compress,
    "bz2": bz2.compress,
    "xz": lzma.compress,
    "zip": zipped,
    "zstd": lambda data: pa.compress(data, "zstd", asbytes=True),
}


@pytest.mark.parametrize("codec", CODECS)
def test_compression(ctl, codec):
    binary = [write(f"a.{form}", {"id": IDS, "v": VECTORS}).read_bytes() for form in ("parquet", "safetensors")]
    for content in [lines("{},{},{},{},{}").encode(), *binary]:
        ctl.reads(write("a", CODECS[codec](content)))
        ctl.refuses(write("a", CODECS[codec](content)[:-9]))


def test_the_members_of_a_zip_archive_are_parts(ctl):
    rows = lines("{},{},{},{},{}").splitlines(keepends=True)
    ctl.reads(write("a", zipped("".join(rows[:2]), "", "".join(rows[2:]))))


@pytest.mark.parametrize("codec", [None, "lz4", "zstd"])
@pytest.mark.parametrize("new", [pa.ipc.new_file, pa.ipc.new_stream])
def test_arrow(ctl, new, codec):
    others = {
        "genre": pa.array(WORDS).dictionary_encode(),
        "title": pa.array([word * 9 for word in WORDS], pa.string_view()),
        "details": [{"tags": ["a"], "seen": True}] * 6,
        "nothing": [None] * 6,
    }
    for kind in [pa.list_(pa.float32()), pa.large_list(pa.float64()), pa.list_(pa.float32(), 4)]:
        ctl.reads(write("a", arrow({**others, "id": IDS, "v": pa.array(VECTORS.tolist(), kind)}, new, codec)))
    keys = [word * 4 for word in WORDS]
    for kind in [pa.string(), pa.large_string(), pa.string_view()]:
        path = write("a", arrow({"word": pa.array(keys, kind), **COLUMNS}, new, codec))
        ctl.reads(path, "--hash-ids", ids=es.hash_ids(keys))


@pytest.mark.parametrize("keys", [pa.array(WORDS), pa.array(WORDS, pa.string_view()), pa.array(IDS)])
@pytest.mark.parametrize(("new", "extends"), [(pa.ipc.new_file, 1), (pa.ipc.new_stream, 1), (pa.ipc.new_stream, 0)])
def test_categorical_keys_in_arrow(ctl, keys, new, extends):
    """The second batch extends the dictionary of the first, or replaces it."""
    parts = [([2, 1, 0], keys[:3]), ([5, 4, 3], keys) if extends else ([2, 1, 0], keys[3:])]
    ids = pa.chunked_array([pa.DictionaryArray.from_arrays(pa.array(at, pa.int8()), values) for at, values in parts])
    table = pa.table({"genre": pa.array(list("ababab")).dictionary_encode(), "id": ids, "v": VECTORS.tolist()})
    with new("a", table.schema, options=pa.ipc.IpcWriteOptions(compression="lz4", emit_dictionary_deltas=True)) as out:
        out.write_table(table)
    if keys.type == pa.int64():
        ctl.reads("a", ids=ids.to_pylist())
    else:
        ctl.reads("a", "--hash-ids", ids=es.hash_ids(ids.to_pylist()))


def test_the_pandas_index_of_a_feather_file(ctl):
    index = {"kind": "range", "name": "item", "start": 1, "stop": 7, "step": 1}
    ctl.reads(write("a", arrow(COLUMNS, metadata={"pandas": json.dumps({"index_columns": [index]})})), ids=NUMBERS + 1)


def test_json_lines(ctl):
    rows = [{"id": int(key), "v": row.tolist()} for key, row in zip(IDS, VECTORS)]
    rows[3] = {"title": "late", **dict(reversed(rows[3].items()))}
    assert "title" in str(ctl.reads(write("a", "\n".join(map(json.dumps, rows))))["notes"])
    assert "JSON numbers" in ctl.refuses("a", "--hash-ids")
    ctl.reads(write("a", lines("[{1}, {2}, {3}, {4}]")), ids=NUMBERS)


@pytest.mark.parametrize("end", [b"", b"\n"])
def test_binary_word2vec(ctl, end):
    ctl.reads(write("a", word2vec(end)), "--hash-ids", ids=es.hash_ids(WORDS))
    for rows in (0, 5, 7):
        assert "declares" in ctl.refuses(write("a", word2vec(end, rows)), "--hash-ids")


@pytest.mark.parametrize(
    "cell",
    ["[[{1}, {2}, {3}, {4}]]", "{1};{2};{3};{4}", "tensor([{1}, {2}, {3}, {4}])", "[np.float32({1}), {2}, {3}, {4}]"],
)
def test_vectors_as_text(ctl, cell):
    ctl.reads(write("a", "id,x,count\n" + lines('{0},"' + cell + '",7')))
    columns = {"id": IDS, "x": lines(cell).splitlines(), "count": NUMBERS}
    ctl.reads(write("a", columns))
    ctl.reads(write("a", arrow(columns)), "--array", "x")


@pytest.mark.parametrize("options", [{}, {"pickle_protocol": 4}, {"_use_new_zipfile_serialization": False}], ids=str)
def test_torch_save(ctl, torch, options):
    def saved(value):
        torch.save(value, "a.data", **options)
        return "a.data"

    rows = torch.tensor(VECTORS)
    for tensor in [rows, rows.bfloat16(), rows.T.contiguous().T, torch.cat([-rows, rows, -rows])[6:12]]:
        ctl.reads(saved(tensor), ids=NUMBERS)
    model = torch.nn.ModuleDict({"emb": torch.nn.Embedding.from_pretrained(rows), "out": torch.nn.Linear(4, 2)})
    ctl.reads(saved({"epoch": 3, "model": model.state_dict()}), "--array", "model.emb.weight", ids=NUMBERS)
    ctl.reads(saved(model), "--array", "emb.weight", ids=NUMBERS)
    ctl.reads(saved({"ids": torch.tensor(IDS), "v": rows}))
    ctl.reads(saved({"items": IDS.tolist(), "v": rows}), "--ids", "items")
    ctl.reads(saved({"words": WORDS, "v": rows}), "--hash-ids", ids=es.hash_ids(WORDS))
    assert "NumPy" in ctl.refuses(saved({"ids": IDS, "v": rows}))
    pairs = torch.tensor([NUMBERS.tolist(), IDS.tolist()]).T.contiguous()
    ctl.reads(saved({"ids": pairs[::2, 1], "v": rows[::2, 1:3]}), ids=IDS[::2], vectors=VECTORS[::2, 1:3])
    ctl.reads(saved(torch.cat([rows, torch.ones(6, 200_000)], 1)[:, :4]), ids=NUMBERS)
    assert "contiguous" in ctl.refuses(saved(rows[:1].expand(6, 4)))
    assert "torch.stack" in ctl.refuses(saved(dict(zip(IDS.tolist(), rows))))


def test_a_pickle_is_not_executed(ctl, torch):
    class Call:
        def __reduce__(self):
            return os.mkdir, ("executed",)

    torch.save({"call": Call(), "v": torch.tensor(VECTORS)}, "a.data")
    ctl.reads("a.data", ids=NUMBERS)
    assert not os.path.exists("executed")


FOREIGN = {
    "pickle": pickle.dumps({1: [0.5]}),
    "git lfs pull": "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n",
    "HDF5": b"\x89HDF\r\n\x1a\n\0\0",
    "JSON document": json.dumps(dict(zip(WORDS, VECTORS.tolist()))),
    "JSON Lines": json.dumps(VECTORS.tolist(), indent=1),
    "HTML": "<!DOCTYPE html>\n<p>404</p>",
}


@pytest.mark.parametrize("word", FOREIGN)
def test_other_formats_are_refused_by_name(ctl, word):
    assert word in ctl.refuses(write("a", FOREIGN[word]), "--row-numbers")


@pytest.mark.parametrize("form", ["arrow", "feather", "torch", "legacy"])
def test_corrupt_files_of_real_writers_do_not_crash(ctl, torch, name, form):
    columns, out = {"id": list(map(str, IDS)), "v": VECTORS.tolist()}, io.BytesIO()
    torch.save({"id": IDS.tolist(), "v": torch.tensor(VECTORS)}, out, _use_new_zipfile_serialization=form == "torch")
    if form == "arrow":
        columns["id"] = pa.array(columns["id"]).dictionary_encode()
    intact = {"arrow": arrow(columns, pa.ipc.new_stream), "feather": arrow(columns, codec="lz4")}.get(
        form, out.getvalue()
    )
    rng = random.Random(0)
    for _ in range(60):
        content = bytearray(intact)
        for at in rng.sample(range(len(content)), 2):
            content[at] = rng.choice([0, 127, 255, rng.randrange(256)])
        done = ctl.run("table", "import", write("a", bytes(content)), "--table", name, "--dry-run")
        assert done.returncode in (0, 1) and "panicked" not in done.stderr, done.stderr


def test_parquet_with_a_writers_private_metadata(ctl):
    content = write("a", {"bias": VECTORS[:, 0]}, use_dictionary=False, write_statistics=False).read_bytes()
    # After data_page_offset: a dictionary offset of 0. It moves the following fields to numbers with other types.
    before, after = content[:-8].split(b"\x26\x08\x49")
    length = int.from_bytes(content[-8:-4], "little") + 2
    content = before + b"\x26\x08\x26\x00\x49" + after + length.to_bytes(4, "little") + b"PAR1"
    assert "write it again with PyArrow" in ctl.refuses(write("a", content))
