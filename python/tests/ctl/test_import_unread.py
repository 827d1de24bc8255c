"""Import finds ids and vectors by elimination only if it has read everything, and joins only the parts of a series."""

import argparse
import datetime
import json
import pickle
import uuid
from pathlib import Path

import numpy as np
import pytest
from table_files import IDS, NUMBERS, VECTORS, Ctl, lines, pa, safetensors, write

import evershard as es

KEYS = list("abcdef")
INDEX = dict(zip(KEYS, range(6)))


@pytest.fixture
def ctl(binary, small, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Ctl(binary, small, name)


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


class Holder:
    def __init__(self, *values):
        self.values = values

    def __reduce__(self):
        return Holder, self.values


HIDDEN_IDS = {
    "floats": (IDS * 1.0).tolist(),
    "array": Holder(IDS),
    "set": set(KEYS),
    "range": range(1, 7),
    "bytes": IDS.tobytes(),
    "numpy keys": dict(zip(IDS, range(6))),
    "pairs": list(INDEX.items()),
    "nested vocabulary": {"words": KEYS[:5]},
}


@pytest.mark.parametrize("protocol", [2, 4])
@pytest.mark.parametrize("case", HIDDEN_IDS)
def test_an_unread_entry_may_hold_the_ids(ctl, torch, case, protocol):
    torch.save({"extra": HIDDEN_IDS[case], "emb": torch.tensor(VECTORS)}, "a.pt", pickle_protocol=protocol)
    assert "extra" in ctl.refuses("a.pt")
    ctl.reads("a.pt", "--row-numbers", ids=NUMBERS)


def test_the_usual_entries_of_a_checkpoint_are_not_ids(ctl, torch):
    model = torch.nn.ModuleDict({"emb": torch.nn.Embedding.from_pretrained(torch.tensor(VECTORS), freeze=False)})
    entries = {
        "args": argparse.Namespace(lr=0.1, data=Path("/a/b/c/d/e"), layers=[64, 32], device=torch.device("cpu")),
        "optimizer": torch.optim.Adam(model.parameters()).state_dict(),
        "losses": [0.9, 0.8, 0.7, 0.6, 0.5, 0.4],
        "best": np.float64(0.5),
        "saved": datetime.datetime(2020, 1, 1, tzinfo=datetime.timezone.utc),
        "random": np.random.RandomState(0).get_state(),
    }
    torch.save({"model": model.state_dict(), **entries}, "a.pt")
    ctl.reads("a.pt", "--array", "model.emb.weight", ids=NUMBERS)


def test_ids_that_are_read_are_no_rivals_of_themselves(ctl, torch):
    rows = torch.tensor(VECTORS)
    torch.save((IDS.tolist(), rows), "a.pt")
    ctl.reads("a.pt", "--ids", "0")
    torch.save({"ids": IDS.tolist(), "index": dict(zip(IDS.tolist(), range(6))), "x": rows}, "a.pt")
    ctl.reads("a.pt")
    write("in/titles.json", json.dumps(KEYS))
    write("in/a.npz", {"id": IDS, "x": VECTORS})
    ctl.reads("in")


def test_an_unread_entry_may_hold_the_vectors(ctl, torch):
    bias = VECTORS[:, :1]
    torch.save({"id": IDS.tolist(), "rows": VECTORS.tolist(), "bias": torch.tensor(bias)}, "a.pt")
    quantized = write("a.safetensors", {"id": IDS, "rows": VECTORS.astype("i1"), "bias": bias})
    objects = [
        {"id": int(key), "rows": {"text": row.tolist()}, "bias": row[:1].tolist()} for key, row in zip(IDS, VECTORS)
    ]
    for path in ["a.pt", quantized, write("a.jsonl", "\n".join(map(json.dumps, objects)))]:
        assert "'rows'" in ctl.refuses(path)
        ctl.reads(path, "--array", "bias", vectors=bias)


SIDECARS = {
    "emb.pkl": pickle.dumps(INDEX),
    "index.json": json.dumps(INDEX, indent=1),
    "meta.json": json.dumps({"dim": 4, "items": KEYS}),
    "items.vocab": "\n".join(KEYS),
    "items.h5": b"\x89HDF\r\n\x1a\n\0\0",
}


@pytest.mark.parametrize("file", SIDECARS)
def test_a_skipped_file_may_hold_the_ids(ctl, file):
    write("in/emb.npy", VECTORS)
    write("in/args.pkl", pickle.dumps({"dim": 4, "lr": 0.1}))
    write("in/settings.json", json.dumps({"dim": 4, "rows": 6, "epochs": 30, "seed": 1, "batch": 64, "name": "a"}))
    write("in/README.md", "\n".join(KEYS))
    ctl.reads("in", ids=NUMBERS)
    write(f"in/{file}", SIDECARS[file])
    assert file in ctl.refuses("in")
    ctl.reads("in", "--row-numbers", ids=NUMBERS)


def test_objects_and_structs_may_hold_the_ids(ctl):
    assert "'index'" in ctl.refuses(write("a.npz", {"emb": VECTORS, "index": np.array(INDEX)}))
    table = pa.table({"meta": [{"id": key} for key in IDS], "emb": VECTORS.tolist()})
    with pa.ipc.new_file("a.arrow", table.schema) as out:
        out.write_table(table)
    assert "meta" in ctl.refuses("a.arrow")


@pytest.mark.parametrize(
    "names",
    [("best", "last"), ("epoch_1", "epoch_2"), ("a", "old/a"), ("step-5/a", "step-9/a"), ("a", "a (1)")],
    ids=str,
)
@pytest.mark.parametrize("ids", [{}, {"id": IDS}], ids=["numbers", "ids"])
def test_alternatives_are_listed(ctl, names, ids):
    paths = [write(f"in/{name}.npz", {**ids, "emb": VECTORS + at}) for at, name in enumerate(names)]
    for message in (ctl.refuses("in"), ctl.refuses(*paths)):
        assert all(str(path) in message for path in paths)
    if ids:
        ctl.reads(*paths, "--ids", "id", vectors=VECTORS + 1)
    else:
        ctl.reads(*paths, "--row-numbers", ids=range(12), vectors=[*VECTORS, *VECTORS + 1])


def test_files_with_distinct_ids_are_parts_whatever_their_names(ctl):
    rows = [json.dumps({"id": int(key), "v": row.tolist(), "about": {"year": 1}}) for key, row in zip(IDS, VECTORS)]
    for file, part in {"a.json": rows[:2], "a_2.json": rows[2:4], "test.jsonl": rows[4:]}.items():
        write(f"in/{file}", "\n".join(part))
    ctl.reads("in")


def test_shards_of_a_weight_are_joined_only_by_rows(ctl):
    def save(pieces):
        for at, (offsets, piece) in enumerate(pieces):
            info = {"DCP_SHARDING_INFO": json.dumps({"emb.weight": {"saved_offsets": offsets}})}
            safetensors.save_file({"emb.weight": piece.copy()}, f"{at}.safetensors", info)
        return "0.safetensors", "1.safetensors"

    ctl.reads(*save([([0, 0], VECTORS[:3]), ([3, 0], VECTORS[3:])]), ids=NUMBERS)
    assert "offsets" in ctl.refuses(*save([([0, 0], VECTORS[:, :2]), ([0, 2], VECTORS[:, 2:])]))
    copies = [write(f"rank{at}.safetensors", {"emb.weight": VECTORS}) for at in range(2)]
    assert "alternatives" in ctl.refuses(*copies)


def test_two_saves_to_one_file(ctl, torch):
    for save in (torch.save, lambda rows, file: np.save(file, rows)):
        with open("a", "wb") as file:
            save(torch.tensor(VECTORS[:2]), file)
            save(torch.tensor(VECTORS[2:]), file)
        assert "several" in ctl.refuses("a")


@pytest.mark.parametrize("delimiter", " ,\t")
@pytest.mark.parametrize("header", ["model v3\n6 items", "6 4", "lr=0.1, seed=7"])
def test_comment_lines(ctl, delimiter, header):
    np.savetxt("a.txt", VECTORS, delimiter=delimiter, header=header, footer="end of 6 rows")
    assert "comment" in str(ctl.reads("a.txt", ids=NUMBERS)["notes"])


def test_a_comment_may_name_the_columns_and_a_key_may_start_like_one(ctl):
    assert ctl.reads(write("a", "# made today\n# id,d0,d1,d2,d3\n" + lines("{},{},{},{},{}")))["id_source"] == "id"
    keys = ["#", "##ing", "#tag", "a", "b", "#1"]
    ctl.reads(write("a", "# made today\n" + lines("{} {} {} {} {}", keys)), "--hash-ids", ids=es.hash_ids(keys))
    ctl.reads(write("a.npy", VECTORS), "--ids", write("b", "\n".join(keys)), "--hash-ids", ids=es.hash_ids(keys))


def test_numeric_labels_need_the_header_flag(ctl):
    path = write("a.csv", "word,5,2,3,4\n" + lines("{},{},{},{},{}", KEYS))
    assert "--header" in ctl.refuses(path, "--hash-ids")
    ctl.reads(path, "--hash-ids", "--header", "true", ids=es.hash_ids(KEYS), vectors=VECTORS[:, [1, 2, 3, 0]])


def test_uuid_keys(ctl):
    keys = [uuid.UUID(int=int(key) << 90 | 0xAB) for key in IDS]
    table = pa.table({"id": pa.array([key.bytes for key in keys], pa.uuid()), "v": VECTORS.tolist()})
    with pa.ipc.new_file("a.arrow", table.schema) as out:
        out.write_table(table)
    for path in ("a.arrow", write("a.parquet", {"id": table["id"], "v": VECTORS})):
        ctl.reads(path, "--hash-ids", ids=es.hash_ids(list(map(str, keys))))


def test_control_characters_as_separators(ctl):
    assert "--separator" in ctl.refuses(write("a", lines("{}\x01{}\x02{}\x02{}\x02{}")))
    ctl.reads("a", "--separator", "\x01")
