"""Listing and deleting checkpoints from Python."""

import numpy as np
import pytest

import evershard as es


def test_a_deleted_checkpoint_leaves_the_others_whole(small, name, tmp_path):
    url, ids = (tmp_path / "a b").as_uri(), np.arange(1000)
    table = small.create_table(name, 4, es.SGD(lr=1.0), es.Zeros())
    table.push(ids, np.ones((1000, 4)))
    small.checkpoint(url, "base")
    table.push([0], np.ones((1, 4)))
    small.checkpoint(url, "delta")
    assert [entry["name"] for entry in small.checkpoints(url)] == ["base", "delta"]

    small.delete_checkpoint(url, "base")
    assert [entry["name"] for entry in small.checkpoints(url)] == ["delta"]
    small.restore(url, "delta", tables=[name])
    assert small.table(name).pull(ids)[:, 0].tolist() == [-2] + [-1] * 999

    for missing in ("base", "../manifests/delta"):
        with pytest.raises(es.InvalidArgument, match="no checkpoint"):
            small.delete_checkpoint(url, missing)
    small.delete_checkpoint(url, "delta")
    assert small.checkpoints(url) == []
    assert not [path for path in (tmp_path / "a b" / "files").rglob("*") if path.is_file()]


def test_a_damaged_checkpoint_is_listed(small, tmp_path):
    small.checkpoint(tmp_path.as_uri(), "one")
    (tmp_path / "manifests" / "one.json").write_text("{")
    assert "problem" in small.checkpoints(tmp_path.as_uri())[0]
    with pytest.raises(es.EvershardError, match="not a target"):
        small.checkpoints((tmp_path / "nothing").as_uri())
