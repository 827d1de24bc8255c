"""Random tables in random dialects. An import is exact or refused, and a clean one is not refused.

IMPORT_SEEDS=1000:3000 runs other seeds.
"""

import bz2
import csv
import gzip
import io
import json
import lzma
import os
import random

import numpy as np
import pytest
from table_files import Ctl, by_id, pa, pq, write

import evershard as es

SEEDS = range(*map(int, os.environ.get("IMPORT_SEEDS", "0:300").split(":")))
PLAIN_KEYS = ["w{}", "naïve{}", "東京{}", "duck{}|NOUN", "Paris{},_Texas", "a{};b", "#tag{}", "it's{}"]
AWKWARD_KEYS = ["new york{}", "user {}", "k{0} {0}", "{0}|{0}", "{0}.5,{0}.25", 'say "{}"', "[{}]", "a\n{}", "00{}"]
LISTS = ["[, ]", "[ ]", "{,}", "(, )", ",", " ", ";", "|"]
CODECS = {"": bytes, ".gz": gzip.compress, ".bz2": bz2.compress, ".xz": lambda data: lzma.compress(data, preset=0)}


class Case:
    """A table, and how it is written. None stands for a missing value."""

    def __init__(self, seed):
        self.random = rng = random.Random(seed)
        self.form = rng.choice(["columns"] * 3 + ["cells"] * 3 + ["words", "jsonl", "parquet", "arrow"])
        self.separator = rng.choice(",;\t|")
        self.header = rng.random() < 0.6
        self.list = rng.choice(LISTS)
        self.line_end = rng.choice(["\n", "\r\n"])
        self.quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
        self.missing = rng.choice(["", "", "NA", "nan", "null"])
        self.mark = rng.choice(".,") if (self.form, self.separator) == ("columns", ";") else "."
        self.number = rng.choice(["{!r}", "{:.6f}", "{:.8e}"])
        self.dim = rng.choice([2, 3, 8, 33] if self.form == "cells" else [1, 2, 3, 8, 33])
        count = rng.choice([2, 3, 7, 40])
        self.rows = [[rng.randrange(-999, 999, 2) / 64 for _ in range(self.dim)] for _ in range(count)]
        self.kind = rng.choice(["integers", "plain", "awkward"] + ["none"] * (self.form != "words"))
        self.keys = list(range(count)) if self.kind == "none" else rng.sample(range(2 ** rng.choice([10, 62])), count)
        if self.kind in ("plain", "awkward"):
            shapes = rng.sample(PLAIN_KEYS if self.kind == "plain" else AWKWARD_KEYS, rng.choice([1, 3]))
            self.keys = [rng.choice(shapes).format(key) for key in self.keys]
        self.is_complete = rng.random() < 0.7
        if not self.is_complete:
            row = self.rows[rng.choice([0, 1, -1])]
            for at in rng.choice([range(self.dim), [rng.randrange(self.dim)]]):
                row[at] = None

    def is_clean(self):
        """Whether the files say enough to be read in only one way."""
        if self.form in ("jsonl", "parquet", "arrow"):
            return self.is_complete
        has_names = self.header and self.form != "words"
        if self.kind == "none" and self.dim == 1 and self.mark == ",":
            return False
        has_two_separators = (self.form == "cells" and len(self.list) == 1) or self.mark == ","
        return self.is_complete and (has_names or not (self.kind == "awkward" or has_two_separators))

    def cells(self, row):
        return [self.missing if value is None else self.number.format(value).replace(".", self.mark) for value in row]

    def delimited(self, keys, rows):
        names, body = [f"d{at}" for at in range(self.dim)], [self.cells(row) for row in rows]
        if self.form == "cells":
            start, between, end = (
                (self.list[0], self.list[1:-1], self.list[-1]) if self.list[1:] else ("", self.list, "")
            )
            names, body = ["embedding"], [[start + between.join(cells) + end] for cells in body]
        if self.kind != "none":
            names, body = ["id", *names], [[key, *cells] for key, cells in zip(keys, body)]
        out = io.StringIO()
        writer = csv.writer(out, delimiter=self.separator, lineterminator=self.line_end, quoting=self.quoting)
        writer.writerows([names] * self.header + body)
        return out.getvalue().encode()

    def encode(self, keys, rows):
        if self.form in ("columns", "cells"):
            return self.delimited(keys, rows)
        if self.form == "words":
            lines = [" ".join([str(key), *self.cells(row)]) for key, row in zip(keys, rows)]
            return "".join(line + self.line_end for line in [f"{len(rows)} {self.dim}"] * self.header + lines).encode()
        columns = {"embedding": rows} if self.kind == "none" else {"id": keys, "embedding": rows}
        if self.form == "jsonl":
            return "".join(json.dumps(dict(zip(columns, row))) + "\n" for row in zip(*columns.values())).encode()
        table, out = pa.table(columns), io.BytesIO()
        if self.form == "parquet":
            pq.write_table(table, out, row_group_size=5)
        else:
            with pa.ipc.new_stream(out, table.schema) as writer:
                writer.write_table(table, max_chunksize=5)
        return out.getvalue()

    def save(self, directory):
        cuts = sorted(self.random.choices(range(len(self.rows) + 1), k=self.random.choice([0, 0, 1, 3])))
        for number, (start, end) in enumerate(zip([0, *cuts], [*cuts, None])):
            suffix = self.random.choice(["", "", *CODECS])
            content = self.encode(self.keys[start:end], self.rows[start:end])
            write(directory / f"part-{number}{suffix}", CODECS[suffix](content))


def has_a_second_meaning(case):
    """Whether the same bytes are also a clean file of another table, so that no reader can tell."""
    if case.form == "words":
        return not case.header and any(" " in str(key) or "\n" in str(key) for key in case.keys)
    return case.kind == "none" and case.dim == 1 and case.mark == "," and not case.header


@pytest.mark.parametrize("seed", SEEDS)
def test_an_import_is_exact_or_refused(binary, small, name, tmp_path, seed):
    case = Case(seed)
    while has_a_second_meaning(case):
        case = Case(case.random.random())
    case.save(tmp_path)
    flags = ["--hash-ids"] * (case.kind in ("plain", "awkward"))
    done = Ctl(binary, small).run("table", "import", tmp_path, "--table", name, "--optimizer", "sgd", *flags)
    seen = f"{done.stderr!r} for {case.encode(case.keys, case.rows)[:200]!r}"
    if done.returncode != 0:
        assert done.returncode == 1 and "panicked" not in done.stderr, seen
        assert not case.is_clean(), f"refused: {seen}"
        assert name not in small.tables()
        return
    stored = by_id(*small.table(name).export())
    small.drop_table(name)
    assert case.is_complete, f"a missing value was accepted: {seen}"
    assert stored == by_id(es.hash_ids(case.keys) if flags else case.keys, np.float32(case.rows)), f"misread: {seen}"
