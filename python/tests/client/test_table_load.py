"""`Table.load`."""

import sys

import numpy as np
import pytest
from table_files import FORMATS, IDS, VECTORS, WORDS, Ctl, by_id, lines, write

import evershard as es


@pytest.fixture
def table(small, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield small.create_table(name, dim=4)
    small.drop_table(name)


def test_load_stores_rows_and_reports(table, capsys):
    paths = [write("-vectors.npy", VECTORS), write("ids.npy", IDS)]
    assert table.load(paths, dry_run=True)["rows"] == 6 and table.size() == 0
    assert table.load(paths[0], ids=paths[1])["id_source"] == "ids.npy"
    assert by_id(*table.export()) == by_id(IDS, VECTORS)
    assert capsys.readouterr().err == ""


def test_load_raises_the_refusal_and_takes_the_options(table):
    path = write("a.tsv", "title\n" + lines("{}\t{}\t{}\t{}\t{}", WORDS))
    with pytest.raises(es.EvershardError, match="quote"):
        table.load(path, hash_ids=True, progress=True)
    table.load(path, hash_ids=True, separator="\t", quotes=False, header=False, skip_lines=1)
    assert by_id(*table.export()) == by_id(es.hash_ids(WORDS), VECTORS)


def test_load_says_how_it_joined_1d_parts(small, name, tmp_path, caplog):
    table = small.create_table(name, dim=1)
    paths = [write(tmp_path / f"bias_{n}.npy", part) for n, part in enumerate(np.split(VECTORS[:, 0], 2))]
    with caplog.at_level("INFO", "evershard"):
        [note] = table.load(paths)["notes"]
    assert "as rows of one value" in note and note in caplog.text
    assert by_id(*table.export()) == by_id(range(6), VECTORS[:, :1])
    small.drop_table(name)


def test_a_terminal_gets_a_progress_bar(table, capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    table.load(write("a.npy", VECTORS))
    assert f"writing [{'#' * 30}] 6 of 6 rows" in capsys.readouterr().err


@pytest.mark.parametrize("count", [0, 1, 100_000])
def test_an_export_loads_bit_for_bit(binary, small, table, tmp_path, count):
    # Directory listings leave out other names that start with an underscore.
    source, ctl, url = small.create_table("_source", dim=4), Ctl(binary, small), (tmp_path / "target").as_uri()
    ids, rows = np.arange(count) * 977, np.random.default_rng(0).normal(size=(count, 4)).astype(np.float32)
    source.assign(ids, rows)
    ctl.json("checkpoint", "create", "--to", url, "--name", "c")
    small.drop_table("_source")
    for form in FORMATS:
        split = ["--file-bytes", "65536"] * (form == "safetensors")
        out = ctl.export(url, "c", tmp_path / form, form, "--table", "_source", *split)
        for path in [out, *out.glob("*.index.json")]:
            table.clear()
            assert table.load(path, array="_source")["shape"] == [count, 4]
            assert by_id(*table.export()) == by_id(ids, rows)
