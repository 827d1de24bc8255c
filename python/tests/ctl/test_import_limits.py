"""The time and memory that `table import` takes, and what `--dry-run` refuses."""

import re
import subprocess
import sys

import numpy as np
import pytest
from table_files import IDS, VECTORS, WORDS, Ctl, pa, write

import evershard as es

# A child's peak memory starts at its parent's, so a small process has to start the import.
MEASURE = """
import resource, subprocess, sys
code = subprocess.call(sys.argv[1:], timeout=100)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(code, usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024)
"""


@pytest.fixture
def ctl(binary, small, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Ctl(binary, small, name)


def dry_run(ctl, *args, code=0, seconds=3, mebibytes=512):
    """Asserts the exit code, and limits on CPU time and memory. Returns the messages."""
    command = [ctl.program, "--endpoints", ",".join(ctl.cluster.endpoints), "table", "import", "--table", ctl.name]
    command = [sys.executable, "-c", MEASURE, *command, "--optimizer", "sgd", "--dry-run", *args]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    found, cpu, memory = map(float, done.stdout.split())
    assert found == code and cpu < seconds and memory < mebibytes, (done.stdout, done.stderr[:500])
    return done.stderr


def wide(dim):
    return "id," + ",".join(f"d{at}" for at in range(dim)) + "".join(f"\n{key}" + ",0.5" * dim for key in (7, 9))


def test_the_widest_table(ctl):
    assert "2 rows of dim 65536" in dry_run(ctl, write("a.csv", wide(65536)))
    assert "3 rows of dim 65536" in dry_run(ctl, write("a.csv", ("7 " * 65536 + "\n") * 3))


@pytest.mark.parametrize("dim", [65537, 300_000])
def test_a_wider_table_is_refused_before_its_rows_are_read(ctl, dim):
    assert "65536" in dry_run(ctl, write("a.csv", wide(dim) + "\n1,2"), code=1)


def test_thousands_of_parts(ctl):
    for number in range(3000):
        write(f"in/ids_{number}.npy", np.arange(2) + 2 * number)
        write(f"in/vectors_{number}.npy", VECTORS[:2])
    assert "6000 rows" in dry_run(ctl, "in")


def test_a_huge_tensor_is_refused_from_its_header(ctl):
    with open("a.npy", "wb") as file:
        np.lib.format.write_array_header_1_0(
            file, {"descr": "|i1", "fortran_order": False, "shape": (2**20 + 1, 2**16)}
        )
        file.truncate(file.tell() + (2**20 + 1) * 2**16)
    assert "elements" in dry_run(ctl, "a.npy", "--dense", code=1, seconds=1)


@pytest.mark.parametrize(
    ("shape", "table", "flags"),
    [
        ((1,) * 9, "t", "sgd --dense"),
        ((0, 2), "t", "sgd --dense"),
        ((2, 2), "t" * 129, "sgd"),
        ((2, 2), "t ", "sgd"),
        ((2, 2), "t", "sgd --lr=-1"),
        ((2, 2), "t", "rowwise-adagrad --dense"),
    ],
)
def test_a_dry_run_refuses_what_the_import_would(ctl, shape, table, flags):
    command = ["table", "import", write("a.npy", np.ones(shape)), "--table", table, "--optimizer", *flags.split()]
    assert ctl.run(*command, "--dry-run").returncode == ctl.run(*command).returncode == 1


def test_a_huge_column_costs_no_memory(ctl):
    columns = {"id": IDS[:1], "v": VECTORS[:1].tolist(), "page": pa.array(["a" * (130 << 20)])}
    columns["pages"] = pa.ListArray.from_arrays([0, 1], columns["page"])
    write("a.parquet", columns, compression="zstd", use_dictionary=False, write_statistics=False)
    dry_run(ctl, "a.parquet", mebibytes=100)
    table = pa.table(columns)
    with pa.ipc.new_file("a.arrow", table.schema, options=pa.ipc.IpcWriteOptions(compression="zstd")) as writer:
        writer.write_table(table)
    dry_run(ctl, "a.arrow", mebibytes=100)


def test_a_safetensors_header_of_many_small_lists(ctl):
    for mebibytes, cause in [(7, "header is invalid"), (90, "8 MiB")]:
        header = b'{"a":[' + b"[0]," * (mebibytes << 18) + b"0]}"
        path = write("a.safetensors", len(header).to_bytes(8, "little") + header)
        assert cause in dry_run(ctl, path, code=1, seconds=10)


ONE_PAGE = {"data_page_size": 1 << 30, "max_rows_per_page": 1 << 30, "row_group_size": 1 << 30, "use_dictionary": False}


def test_a_column_in_one_large_page(ctl):
    write("a.parquet", {"bias": np.random.default_rng(0).random(36 << 20)}, data_page_version="1.0", **ONE_PAGE)
    assert f"{36 << 20} rows" in dry_run(ctl, "a.parquet", seconds=60, mebibytes=100 + 2 * 288)


@pytest.mark.parametrize(("codec", "version"), [("snappy", "1.0"), ("zstd", "2.0")])
def test_a_large_page_is_exact(ctl, codec, version):
    vectors = (np.arange(2100 * 1024.0) % 1009).reshape(-1, 1024)
    write("a.parquet", {"v": vectors}, compression=codec, data_page_version=version, **ONE_PAGE)
    ctl.reads("a.parquet", ids=range(2100), vectors=vectors)


def test_a_long_dictionary_of_keys(ctl):
    indices = np.array([4_999_999, 0, 70_000, 3, 2**21, 9], np.int32)
    keys = pa.DictionaryArray.from_arrays(indices, pa.array(np.arange(5_000_000)).cast(pa.string()))
    write("a.parquet", {"id": keys, "v": VECTORS}, dictionary_pagesize_limit=1 << 30)
    dry_run(ctl, "a.parquet", "--hash-ids", seconds=60)
    ctl.reads("a.parquet", "--hash-ids", ids=es.hash_ids(keys.to_pylist()))


def test_a_long_dictionary_of_values(ctl):
    vectors = np.arange(2100 * 1024, dtype=np.float32).reshape(-1, 1024)
    vectors[5] = 7
    write("a.parquet", {"v": vectors}, dictionary_pagesize_limit=1 << 30, data_page_version="2.0")
    ctl.reads("a.parquet", ids=range(2100), vectors=vectors)


@pytest.mark.parametrize("offsets", [[0, 20 << 20], [0, *range(1, 20 << 20, 1 << 20)]])
def test_huge_lists_in_a_small_page(ctl, offsets):
    column = pa.ListArray.from_arrays(offsets, np.zeros(20 << 20))
    write("a.parquet", {"v": column}, **{**ONE_PAGE, "use_dictionary": True})
    assert "millions of values" in dry_run(ctl, "a.parquet", code=1, seconds=10, mebibytes=150)


@pytest.mark.parametrize(("encoding", "array"), [("LENGTH_BYTE_ARRAY", 0), ("BYTE_ARRAY", 0), ("BYTE_ARRAY", 1)])
def test_a_corrupt_count_of_delta_encoded_strings(ctl, encoding, array):
    options = {"column_encoding": {"id": f"DELTA_{encoding}"}, "use_dictionary": False, "compression": "none"}
    content = bytearray(write("a.parquet", {"id": WORDS, "v": VECTORS}, **options).read_bytes())
    ctl.reads("a.parquet", "--hash-ids", ids=es.hash_ids(WORDS))
    # An array of lengths starts with its block size, its miniblocks per block and its count.
    at = list(re.finditer(b"\x80\x01\x04\x06", bytes(content)))[array].end() - 1
    content[at : at + 5] = b"\xff\xff\xff\x7f\x00"
    assert "column id" in ctl.refuses(write("a.parquet", bytes(content)), "--hash-ids")


def test_a_dry_run_checks_the_quota_and_the_role(binary, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with es.local(1, 1, durability="memory", tls=True) as cluster:
        ctl, certs = Ctl(binary, cluster, "t"), cluster.dir / "certs"
        monkeypatch.setenv("EVERSHARD_TLS_CA", str(certs / "ca.crt"))
        monkeypatch.setenv("EVERSHARD_TOKEN_FILE", str(certs / "admin.token"))
        ctl.json("namespace", "set-quota", "default", "--bytes=100", "--tables=1")
        fits, large = write("a.npy", VECTORS), write("b.npy", np.ones((7, 4)))
        for flags in (["--dry-run"], []):
            assert "100 bytes, with 112" in ctl.refuses(large, *flags)
            assert "train" in ctl.refuses(fits, "--token-file", certs / "read.token", *flags)
        for _ in range(2):
            assert ctl.load(fits, "--optimizer", "sgd")["rows"] == 6
        assert "1 tables" in Ctl(binary, cluster, "u").refuses(fits, "--dry-run")
        # Two of these ids are in the table, and four are new.
        more = write("c.npz", {"id": IDS, "v": VECTORS + 1})
        for flags in (["--dry-run"], []):
            done = ctl.run("table", "import", more, "--table", "t", "--yes", *flags)
            assert done.returncode == 1 and "100 bytes, with 160" in done.stderr, done.stderr
        assert cluster.table("t").size() == 6
