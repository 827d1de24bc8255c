"""How `table import` decodes Parquet, NumPy and text files."""

import gzip
import re
from decimal import Decimal

import numpy as np
import pytest
from table_files import COLUMNS, IDS, NUMBERS, VECTORS, WORDS, Ctl, lines, offered, pa, write

import evershard as es


@pytest.fixture
def ctl(binary, small, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Ctl(binary, small, name)


@pytest.mark.parametrize("codec", ["none", "snappy", "gzip", "brotli", "lz4", "zstd"])
@pytest.mark.parametrize("pages", ["1.0", "2.0"])
def test_parquet_codecs(ctl, codec, pages):
    ctl.reads(write("a.parquet", {"id": IDS, "v": VECTORS}, compression=codec, data_page_version=pages))


def test_parquet_encodings_across_pages_and_groups(ctl):
    ids, vectors = np.arange(1000) * 7, np.random.default_rng(0).normal(size=(1000, 333))
    encodings = {"id": "DELTA_BINARY_PACKED", "v.list.element": "BYTE_STREAM_SPLIT"}
    options = {"use_dictionary": False, "column_encoding": encodings, "row_group_size": 900, "data_page_size": 5000}
    ctl.reads(write("a.parquet", {"id": ids, "v": vectors}, **options), ids=ids, vectors=vectors)


@pytest.mark.parametrize("code", ["f2", "f4", "f8", "i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8"])
def test_numeric_types(ctl, code):
    if code[0] == "f":
        ids, vectors = (NUMBERS * 3).astype(code), (VECTORS / 3).astype(code)
    else:
        ids = np.array([np.iinfo(code).min, np.iinfo(code).max, 7], code)
        vectors = np.stack([ids, ids[::-1]], axis=1)
    for form, order in [("parquet", "<"), ("safetensors", "<"), ("npz", "<"), ("npz", ">")]:
        fields = {"id": ids.astype(order + code), "v": vectors.astype(order + code)}
        ctl.reads(write(f"a.{form}", fields), ids=ids, vectors=vectors)


@pytest.mark.parametrize("as_integer", [False, True])
@pytest.mark.parametrize("kind", [pa.decimal128(3, 3), pa.decimal128(18, 9), pa.decimal256(50, 20)], ids=str)
def test_decimals(ctl, kind, as_integer):
    ids = pa.array(map(Decimal, IDS.tolist()), pa.decimal128(18, 0))
    vectors = pa.array([[Decimal("0.5"), Decimal("-0.123")]] * 6, pa.list_(kind))
    path = write("a.parquet", {"id": ids, "vector": vectors}, store_decimal_as_integer=as_integer)
    ctl.reads(path, vectors=[[0.5, -0.123]] * 6)


@pytest.mark.parametrize("prefix", ["d", "", "id_emb_"])
def test_columns_are_read_in_numeric_order(ctl, prefix):
    vectors = np.random.default_rng(0).normal(size=(6, 12))
    columns = {f"{prefix}{at}": vectors[:, at] for at in sorted(range(12), key=str)}
    ctl.reads(write("a.parquet", {"id": IDS, **columns}, row_group_size=4), vectors=vectors)


def test_one_float_per_row(ctl):
    ctl.reads(write("a.parquet", {"id": IDS, "bias": COLUMNS["d0"]}), vectors=VECTORS[:, :1])


def test_a_score_does_not_replace_unreadable_vectors(ctl):
    ctl.refuses(write("a.parquet", {"id": IDS, "embedding": [row.tobytes() for row in VECTORS], "score": IDS / 8}))


@pytest.mark.parametrize("sparse", [[], [0, 2, 3], range(6)], ids=["dense", "mixed", "sparse"])
def test_spark_vectors(ctl, sparse):
    vectors = np.where(VECTORS > 0.25, VECTORS, 0)
    rows = [{"type": 1, "values": row.tolist()} for row in vectors]
    for at in sparse:
        indices = np.flatnonzero(vectors[at]).tolist()
        rows[at] = {"type": 0, "size": 4, "indices": indices, "values": vectors[at, indices].tolist()}
    kind = {"type": pa.int8(), "size": pa.int32(), "indices": pa.list_(pa.int32()), "values": pa.list_(pa.float64())}
    ctl.reads(write("a.parquet", {"id": IDS, "features": pa.array(rows, pa.struct(kind))}), vectors=vectors)


@pytest.mark.parametrize(
    ("key", "row"), [(2, None), (2, []), (2, [0.5]), (2, [0.5, None]), (2, [None, 0.5]), (None, [0.5, 0.5])]
)
def test_nulls_and_ragged_lists_are_refused(ctl, key, row):
    assert "column" in ctl.refuses(write("a.parquet", {"id": [1, key], "vector": [[0.5, 1.5], row]}))


@pytest.mark.parametrize("dtype", ["<f4", ">f8"])
@pytest.mark.parametrize("order", ["C", "F"])
def test_npy_layouts(ctl, dtype, order):
    ctl.reads(write("a.npy", VECTORS.astype(dtype, order=order)), ids=NUMBERS)
    cube = np.arange(7 * 50 * 61).reshape(7, 50, 61).astype(dtype, order=order)
    ctl.reads(write("a.npy", cube), "--dense", vectors=cube)


BODY = lines("{},{},{},{},{}")
CSV = "id,d0,d1,d2,d3\n" + BODY
TEXTS = {
    "plain": CSV,
    "no-header": BODY,
    "tabs": CSV.replace(",", "\t"),
    "pipes": CSV.replace(",", "|"),
    "padded": CSV.replace(",", ", "),
    "spaces": BODY.replace(",", " "),
    "decimal-commas": CSV.replace(",", ";").replace(".0", "").replace(".", ","),
    "quoted-decimal-commas": "ID,w,x,y,z\n" + lines('{},"{}","{}","{}","{}"').replace(".", ","),
    "bom-crlf": "\ufeff" + CSV.replace("\n", "\r\n"),
    "utf-16": CSV.replace(",", "\t").encode("utf-16"),
    "empty-rows": CSV.replace("\n", "\n\n,,,,\n"),
    "empty-columns": CSV.replace("\n", ",,\n"),
    "title": "Item vectors,,,,\n,,,,\n" + CSV,
    "separator-line": "sep=;\n" + CSV.replace(",", ";"),
    "pandas": ",0,1,2,3\n" + BODY,
    "lists": "id,embedding\n" + lines('{},"[{}, {}, {}, {}]"'),
    "bare-lists": lines("{}\t{},{},{},{}"),
    "gzip": gzip.compress(CSV.encode()),
}
BAD_TEXTS = {
    "empty": "",
    "empty-cell": CSV.replace("3.25", ""),
    "error-cell": CSV.replace("3.25", "#N/A"),
    "short-row": CSV.replace(",3.75", ""),
    "rounded-id": CSV.replace("900001", "1.23457E+15"),
    "grouped-id": CSV.replace("1007", "1.000"),
    "grouped-value": CSV.replace("3.25", '"3,250"'),
    "grouped-by-points": "id;d0;d1\n3;1.234;2.500\n1007;12;7\n",
    "missing-word": "7 4\n" + BODY.replace(",", " "),
    "accounting-negatives": "id,bias\n7,(0.5)\n9,(1.5)\n",
    "index-and-id": "".join(f"{n},{line}\n" for n, line in enumerate(BODY.split())),
}


@pytest.mark.parametrize("case", TEXTS)
def test_text(ctl, case):
    ctl.reads(write("a.csv", TEXTS[case]))


@pytest.mark.parametrize("case", BAD_TEXTS)
def test_doubtful_text_is_refused(ctl, case):
    ctl.refuses(write("a.csv", BAD_TEXTS[case]))


JSON_LINES = lines('{{"id": {}, "v": [{}, {}, {}, {}]}}')
HEADER = "id,name,d0,d1,d2,d3\n"
NAMED = lines("{},cat,{},{},{},{}")
CAUSES = {
    "csv-fence": (f"```csv\n{CSV}```\n", "line 9 .* code fence"),
    "json-fence": (f"```jsonl\n{JSON_LINES}```\n", "line 1 .* code fence"),
    "json-comment": (f"// items\n{JSON_LINES}", "line 1 is a comment"),
    "json-late-comment": (f"{JSON_LINES}# end\n", "line 7 is a comment"),
    "json-nan": (JSON_LINES + '{"id": 9, "v": [1, NaN, 1, 1]}', "line 7 .* has NaN"),
    "json-infinity": ('{"id": 9, "v": [1, Infinity, 1, 1]}\n' + JSON_LINES, "line 1 .* has Infinity"),
    "json-minus-infinity": (JSON_LINES + '{"id": 9, "v": [-Infinity, 1, 1, 1]}', "line 7 .* has Infinity"),
    "json-comma-in-list": (JSON_LINES.replace("]", ", ]"), "line 1 .* trailing comma"),
    "json-comma-in-object": (JSON_LINES.replace("}", ",}"), "line 1 .* trailing comma"),
    "json-comma-after-object": (JSON_LINES.replace("}", "},"), "line 1 .* trailing comma"),
    "json-quotes": (lines('{{"id": {}, "v": ["{}", "{}", "{}", "{}"]}}'), "'v' has lists of numbers in quotes"),
    "nul": (HEADER + NAMED.replace("42,cat", "42,cat\0"), "line 4 .*NUL"),
    "units-as-header": (f"{HEADER},,-,-,-,-\n{NAMED}", "id,name.* row of units"),
    "units-as-row": (f"{HEADER},,m,m,m,\n{NAMED}", "line 2.* row of units"),
    "empty-column": (HEADER + NAMED.replace("cat", ""), "column 'name' is empty.*'d0..d3'"),
    "header-only": (HEADER, "a header but no rows"),
}


@pytest.mark.parametrize("case", CAUSES)
def test_a_refusal_names_its_cause(ctl, case):
    text, cause = CAUSES[case]
    assert re.search(cause, ctl.refuses(write("a", text)))


def test_the_flags_that_refusals_name_give_the_rows(ctl):
    ctl.reads(write("a", CAUSES["json-comment"][0]), "--skip-lines", "1")
    ctl.reads(write("a", CAUSES["empty-column"][0]), "--array", "d0..d3")


def test_words_may_look_like_fences_and_comments(ctl):
    words = ["```", "//", "#", "{}", "a", "~~~"]
    ctl.reads(write("a", lines("{} {} {} {} {}", words)), "--hash-ids", ids=es.hash_ids(words))
    ctl.reads(write("a.npy", VECTORS), "--ids", write("b", "\n".join(words)), "--hash-ids", ids=es.hash_ids(words))


def test_a_numeric_header_needs_a_flag(ctl):
    path = write("a.csv", "0,1,2\n" + lines("{2},{3},{4}"))
    assert "--header" in ctl.refuses(path)
    ctl.reads(path, "--header", "true", ids=NUMBERS, vectors=VECTORS[:, 1:])
    ctl.reads(path, "--header", "false", ids=range(7), vectors=[[0, 1, 2], *VECTORS[:, 1:]])


def test_savetxt_ids_are_offered(ctl):
    np.savetxt("a.txt", np.column_stack([IDS, VECTORS]))
    assert offered(ctl.refuses("a.txt")) == ["c1"]
    ctl.reads("a.txt", "--ids", "c1")


KEYED = {
    "glove.txt": lines("{} {} {} {} {}", WORDS),
    "fasttext.vec": "6 4\n" + lines("{} {} {} {} {} ", WORDS),
    "a.csv": "word,d0,d1,d2,d3\n" + lines('"{}",{},{},{},{}', [word.replace('"', '""') for word in WORDS]),
    "a.parquet": {"word": WORDS, "vector": VECTORS},
    "a.npz": {"words": WORDS, "vectors": VECTORS},
}


@pytest.mark.parametrize("path", KEYED)
def test_string_keys_are_hashed_on_request(ctl, path):
    assert "--hash-ids" in ctl.refuses(write(path, KEYED[path]))
    ctl.reads(path, "--hash-ids", ids=es.hash_ids(WORDS))


def test_a_vocabulary_file(ctl):
    vocabulary = write("vocab.txt", "\n".join(WORDS))
    ctl.reads(write("a.npy", VECTORS), "--ids", vocabulary, "--hash-ids", ids=es.hash_ids(WORDS))


def test_stray_quotes_do_not_swallow_rows(ctl):
    ctl.refuses(write("a.tsv", lines("{}\t{}\t{}\t{}\t{}", ["a", "b", '"', "c", '"d', "e"])), "--hash-ids")


@pytest.mark.parametrize(("large", "dtype"), [(-5, np.int64), (2**64 - 5, np.uint64)])
def test_imported_ids_come_back_as_they_were_written(ctl, large, dtype):
    ctl.load("--optimizer", "sgd", write("a.csv", f"id,x,y\n1,0.5,1.5\n{large},2.5,3.5\n"))
    ids, _ = ctl.cluster.table(ctl.name).export()
    assert ids.dtype == dtype
    assert sorted(ids.tolist()) == sorted([1, large])
