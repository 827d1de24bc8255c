"""Sample rows, file writers and an `evershardctl` driver for the import and export tests."""

import json
import re
import subprocess
from pathlib import Path

import numpy as np
import pytest

pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")
safetensors = pytest.importorskip("safetensors.numpy")

FORMATS = ["safetensors", "npz", "parquet"]
IDS = np.array([1007, 3, 42, 900001, 17, 5])
NUMBERS = np.arange(6)
VECTORS = np.arange(-2, 4, 0.25, dtype=np.float32).reshape(6, 4)
COLUMNS = {f"d{at}": VECTORS[:, at] for at in range(4)}
WORDS = ["the", ",", '"', "naïve", "1990", "nan"]


def write(path, content, index=None, **options):
    """Writes text, bytes, an array, or named fields in the suffix's format. `index` is a pandas index entry."""
    path = Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, (str, bytes)):
        path.write_bytes(content.encode() if isinstance(content, str) else content)
    elif path.suffix == ".npy":
        np.save(path, content)
    elif path.suffix == ".npz":
        np.savez(path, **content)
    elif path.suffix == ".safetensors":
        safetensors.save_file({name: np.ascontiguousarray(array) for name, array in content.items()}, path)
    else:
        columns = {name: list(data) if getattr(data, "ndim", 1) > 1 else data for name, data in content.items()}
        metadata = {"pandas": json.dumps({"index_columns": [index]})} if index else None
        pq.write_table(pa.table(columns, metadata=metadata), path, **options)
    return path


def lines(template, keys=IDS):
    """One line for each key and its row of `VECTORS`."""
    return "".join(template.format(key, *row) + "\n" for key, row in zip(keys, VECTORS.tolist()))


def by_id(ids, rows):
    """The bytes of each row, by unsigned id."""
    assert len(ids) == len(rows) == len(set(ids))
    return {int(key) % 2**64: row.tobytes() for key, row in zip(ids, rows)}


def offered(message):
    """The names that an ambiguity message lists."""
    return re.findall(r"'([^']*)'", message.partition("one of:")[2])


class Ctl:
    """Runs `evershardctl`. Imports go to the table `name`."""

    def __init__(self, binary, cluster, name=None):
        self.program, self.cluster, self.name = Path(binary).with_name("evershardctl"), cluster, name
        if not self.program.exists():
            pytest.skip(f"{self.program} is not built")

    def run(self, *args):
        command = [self.program, "--endpoints", ",".join(self.cluster.endpoints), *args]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    def json(self, *args):
        done = self.run("--output", "json", *args)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def export(self, url, checkpoint, out, form, *args):
        self.json("checkpoint", "export", checkpoint, "--from", url, "--out", out, "--format", form, *args)
        return out

    def load(self, *args):
        return self.json("table", "import", "--table", self.name, "--yes", *args)

    def reads(self, *args, ids=IDS, vectors=VECTORS):
        """Asserts that a new table gets exactly these rows, and drops it. Returns the report."""
        report = self.load("--optimizer", "sgd", *args)
        vectors = np.asarray(vectors, np.float32)
        if "--dense" in args:
            np.testing.assert_array_equal(self.cluster.tensor(self.name).pull(), vectors, strict=True)
        else:
            assert by_id(*self.cluster.table(self.name).export()) == by_id(ids, vectors), report
        self.cluster.drop_table(self.name)
        return report

    def refuses(self, *args):
        """Asserts that an import fails and creates no table. Returns the message."""
        done = self.run("table", "import", "--table", self.name, "--optimizer", "sgd", *args)
        assert done.returncode == 1 and "panicked" not in done.stderr, done.stderr
        assert self.name not in self.cluster.tables()
        return done.stderr
