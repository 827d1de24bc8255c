"""Input with several readings is refused, and the flags in the message choose each."""

import numpy as np
import pytest
from table_files import IDS, NUMBERS, VECTORS, Ctl, lines, write

import evershard as es

KEYS = list("abcdef")


@pytest.fixture
def ctl(binary, small, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Ctl(binary, small, name)


def test_two_separators(ctl):
    message = ctl.refuses(write("a", lines("{} {},{},{},{}", KEYS)), "--hash-ids")
    assert "--separator space" in message and "--separator comma" in message
    ctl.reads("a", "--hash-ids", "--separator", "space", ids=es.hash_ids(KEYS))
    keys = lines("{} {}", KEYS).splitlines()
    ctl.reads("a", "--hash-ids", "--separator", ",", ids=es.hash_ids(keys), vectors=VECTORS[:, 1:])


def test_numbered_keys_are_not_split(ctl):
    keys = [f"user {key}" for key in IDS]
    ctl.reads(write("a", lines("{},{},{},{},{}", keys)), "--hash-ids", ids=es.hash_ids(keys))


@pytest.mark.parametrize("separator", "\t,")
def test_quotes_as_keys(ctl, separator):
    keys = ["a", '"', "b", 'c"', "d", "e"]
    assert "--quotes false" in ctl.refuses(write("a", lines(separator.join(["{}"] * 5), keys)), "--hash-ids")
    ctl.reads("a", "--hash-ids", "--quotes", "false", ids=es.hash_ids(keys))


def test_a_title_or_a_row_without_values(ctl):
    assert "--skip-lines 1" in ctl.refuses(write("a", "the,,,,\n" + lines("{},{},{},{},{}", KEYS)), "--hash-ids")
    ctl.reads("a", "--hash-ids", "--skip-lines", "1", ids=es.hash_ids(KEYS))


@pytest.mark.parametrize("at", [0, 3, 6])
def test_an_empty_row_does_not_shift_row_numbers(ctl, at):
    rows = lines("{1},{2},{3},{4}").splitlines()
    assert f"line {at + 1} " in ctl.refuses(write("a", "\n".join([*rows[:at], ",,,", *rows[at:]])))
    ctl.reads("a", "--skip-empty-rows", ids=NUMBERS)


def test_a_lost_part_does_not_shift_row_numbers(ctl):
    for number, rows in zip((0, 1, 3), np.split(VECTORS, 3)):
        write(f"in/emb_{number}.npy", rows)
    assert "missing" in ctl.refuses("in")
    ctl.reads("in", "--row-numbers", ids=NUMBERS)
    write("in/emb_2.npy", "")
    assert "emb_2" in ctl.refuses("in", "--row-numbers")


def test_a_declared_number_of_parts(ctl):
    path = write("in/train-00000-of-00002.parquet", {"id": IDS, "v": VECTORS})
    assert "2 parts" in ctl.refuses("in")
    ctl.reads(path)


def test_a_directory_has_parts_of_any_extension_and_other_files(ctl):
    write("in/a.parquet", {"id": IDS[:3], "v": VECTORS[:3]})
    write("in/b.c000", {"id": IDS[3:], "v": VECTORS[3:]})
    write("in/a.parquet.bak", {"id": IDS[:3], "v": -VECTORS[:3]})
    write("in/LICENSE", "Version 2.0, January\n")
    assert len(ctl.reads("in")["notes"]) == 2


@pytest.mark.parametrize(
    "cell", [b"\0\0\x80?" * 4, "AACAPwAAgD8AAIA/AACAPw==", "1:0.5 7:0.25", [[0.5], [1.5]]], ids=repr
)
def test_a_scalar_is_not_the_vector_beside_a_column_that_could_be(ctl, cell):
    assert "'x'" in ctl.refuses(write("a", {"id": IDS, "x": [cell] * 6, "norm": VECTORS[:, 1]}))
    ctl.reads("a", "--array", "norm", vectors=VECTORS[:, 1:2])


def test_a_bad_id_among_integers_is_no_reason_to_hash(ctl):
    assert "--hash-ids" not in ctl.refuses(write("a", lines("{},{},{},{},{}", [*IDS[:5], "total"])))


def test_a_repeated_key_is_named(ctl):
    assert '"cat"' in ctl.refuses(write("a", lines("{} {} {} {} {}", ["a", "cat", "b", "cat"])), "--hash-ids")


def test_a_single_line_is_not_an_empty_table(ctl):
    assert "no rows" in ctl.refuses(write("a", "the,0.5x,0.25x\n"))


def test_a_header_alone_is_an_empty_table(ctl):
    assert ctl.load(write("a", "id,d0,d1\n"), "--dry-run")["shape"] == [0, 2]
    assert "--header" in ctl.refuses(write("a", "id,0.5/0.25\n"))


def test_an_empty_inner_column_may_be_a_dimension(ctl):
    assert "--array" in ctl.refuses(write("a", lines("{},,{},{},{},{}")))
    ctl.reads("a", "--array", "c3..c6")


@pytest.mark.parametrize("cell", ["nan", "1e39", "", "0.5 1", "0.12345x7890123", "0.1234x6789"])
@pytest.mark.parametrize("form", ["id,d0,d1\n|{},{},0.25\n", 'id,v\n|{},"[{}, 0.25]"\n'])
def test_one_bad_value_after_many_plain_rows(ctl, form, cell):
    header, row = form.split("|")
    rows = [row.format(key, 0.5) for key in range(9000)]
    assert "900" in ctl.refuses(write("a", "".join([header, *rows, row.format(9000, cell)])))


def halves(*stems):
    return [write(f"in/{stem}.npy", part) for stem, part in zip(stems, np.split(VECTORS[:, 0], 2))]


@pytest.mark.parametrize("stems", [("bias_0", "bias_1"), ("scores_0", "scores_1"), ("v2_scores-01", "v2_scores-02")])
def test_listed_1d_parts_of_one_length_are_joined(ctl, stems):
    first, last = halves(*stems)
    [note] = ctl.reads(first, last, ids=NUMBERS, vectors=VECTORS[:, :1])["notes"]
    assert f"2 files, from {first} to {last}, as rows of one value" in note and "numpy.stack" in note


def test_a_directory_with_the_parts_of_a_bias(ctl):
    halves("item_bias_0", "item_bias_1")
    ctl.reads("in", ids=NUMBERS, vectors=VECTORS[:, :1])


def test_a_vector_per_file_is_not_joined(ctl):
    halves("item_0", "item_1")
    assert "one vector" in ctl.refuses("in")
    assert ctl.reads("in", "--row-numbers", ids=NUMBERS, vectors=VECTORS[:, :1])["notes"] == []
    for stems in [("item_3", "item_17"), ("item_7", "item_8"), ("0", "1")]:
        assert "one vector" in ctl.refuses(*halves(*stems))
