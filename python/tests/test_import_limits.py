"""The time and memory that `table import` takes, and what `--dry-run` refuses."""

import subprocess
import sys

import numpy as np
import pytest
from table_files import IDS, VECTORS, Ctl, pa, write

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
    assert "128 MiB" in dry_run(ctl, "a.parquet", "--ids", "page", "--hash-ids", code=1, mebibytes=100)
    table = pa.table(columns)
    with pa.ipc.new_file("a.arrow", table.schema, options=pa.ipc.IpcWriteOptions(compression="zstd")) as writer:
        writer.write_table(table)
    dry_run(ctl, "a.arrow", mebibytes=100)


def test_a_page_that_declares_two_gigabytes(ctl):
    content = bytearray(write("a.parquet", {"id": IDS, "v": VECTORS}).read_bytes())
    # The first page header: its type, and then its uncompressed size as a varint.
    assert content[4] == content[6] == 0x15 and content[7] < 0x80
    content[7:8] = b"\xfe\xff\xff\xff\x0f"
    assert "128 MiB" in dry_run(ctl, write("a.parquet", bytes(content)), code=1, mebibytes=100)


def test_a_column_in_one_large_page(ctl):
    options = {"data_page_size": 1 << 30, "max_rows_per_page": 1 << 30, "row_group_size": 1 << 30}
    write("a.parquet", {"bias": pa.array(np.full(17 << 20, 0.5))}, use_dictionary=False, **options)
    assert f"{17 << 20} rows" in dry_run(ctl, "a.parquet", seconds=60)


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
