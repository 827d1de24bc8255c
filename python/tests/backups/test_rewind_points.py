"""A rewind or restore reaches the point that was asked for, and a prune spares what it may need."""

import numpy as np
import pytest
import teams
from teams import eventually, terminal
from test_run import Crash, team  # noqa: F401
from test_run_repeated_rewinds import IDS, train_with_features
from test_run_rewind import train, url  # noqa: F401

import evershard as es
from evershard import ctl

# ruff: noqa: F811


def names(cluster, url):
    return [one["name"] for one in cluster.checkpoints(url)]


def test_an_undone_rewind_brings_back_a_table_that_the_run_had_begun_to_train(team, url):
    features = team.create_table("features", dim=2, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
    train_with_features(team, "tuner", url, trains_from=3)
    team.checkpoint(url, "last")
    trained = features.pull(IDS)
    team.rewind("tuner", before_step=3, url=url)
    assert not team.table("features").pull(IDS).any()

    train_with_features(team, "other", url, trains_from=3)
    with pytest.raises(es.EvershardError, match='"other" may also train table "features"'):
        team.rewind("tuner", checkpoint="last", url=url)
    team.remove_job("other")
    team.table("features").assign(IDS, np.zeros((8, 2)))
    done = team.rewind("tuner", checkpoint="last", url=url)
    assert (done["tables"], done["read_only"]) == (["features", "tuner.own"], [])
    assert trained.any() and np.array_equal(team.table("features").pull(IDS), trained)


def test_a_neighbours_rewind_frees_none_of_a_runs_names(team, url):
    def crash(run):
        if run.step == 3:
            raise Crash

    with pytest.raises(Crash):
        train(team, "b", checkpoints=None, before_step=crash)
    train(team, "a", url=url, saves=[2], checkpoints=None)
    team.checkpoint(url, "of-b")
    team.rewind("a", before_step=3, url=url)
    train(team, "a", checkpoints=None)
    with pytest.raises(es.Conflict):
        train(team, "b", checkpoints=None, before_step=lambda run: run.step == 5 and team.checkpoint(url, "of-b"))
    assert names(team, url) == ["step-2", "of-b"]


def test_a_prune_keeps_a_recent_safeguard_and_what_the_run_descends_from(team, url):
    train(team, url=url, saves=(1, 2, 3, 4), checkpoints=None)
    team.checkpoint(url, "safeguard")
    team.rewind("ml", before_step=5, url=url)
    train(team, url=url, saves=[6], checkpoints=None)
    ctl.run(team, "checkpoint", "prune", f"--to={url}", "--keep-last=3", "--yes")
    assert names(team, url) == ["step-3", "step-4", "safeguard", "step-6"]


def test_a_rewinds_json_leads_to_a_checkpoint_of_the_cluster(binary, url):
    with es.local(1, 1, durability="memory") as cluster, es.connect(cluster.endpoints, namespace="*") as whole:
        train(cluster, checkpoints=None, before_step=lambda run: run.step == 5 and whole.checkpoint(url, "night"))
        done = cluster.rewind("ml", before_step=7, url=url)
        assert (done["checkpoint"], done["namespace"]) == ("night", "*")
        assert ctl.run(cluster, "checkpoint", "verify", done["checkpoint"], "--from", done["url"])["whole"]


def test_a_prune_spares_a_checkpoint_while_it_is_restored(binary, url, tmp_path):
    rows = np.random.default_rng(0).standard_normal((2000, 64), np.float32)
    with es.local(1, 1, durability="memory") as cluster:
        table = cluster.create_table("items", dim=64)
        table.assign(np.arange(2000), rows)
        cluster.checkpoint(url, "old")
        table.clear()
        cluster.checkpoint(url, "new", base=True)
        marker = tmp_path / "checkpoints/restoring" / f"old-{'0' * 32}.json"
        cluster.restore(url, "old")
        assert not list(marker.parent.iterdir()), "the restore has made and removed a marker"

        marker.write_text('{"about":"old","process":1}')
        assert ctl.run(cluster, "checkpoint", "prune", f"--to={url}", "--keep-last=1", "--yes")["removed"] == []
        assert "is being restored" in terminal(cluster, "checkpoint", "delete", "old", f"--from={url}", "--yes")
        assert ctl.run(cluster, "checkpoint", "verify", "old", f"--from={url}")["whole"]
        marker.unlink()
        assert ctl.run(cluster, "checkpoint", "prune", f"--to={url}", "--keep-last=1", "--yes")["removed"] == ["old"]


@pytest.mark.parametrize("kept", [0, 1], ids=["at the checkpoint", "later"])
def test_the_latest_point_is_refused_across_a_gap(binary, url, tmp_path, kept):
    def segments():
        return sorted(path for path in tmp_path.rglob("*.log") if int(path.parent.name.split("-")[-1]) != 0)

    def train_to(end):
        rows = teams.train(cluster, end)
        reach = lambda: ctl.run(cluster, "checkpoint", "reach", "first", f"--from={url}")  # noqa: E731
        eventually(lambda: reach()["jobs"][0]["last_step"] == end)
        return rows

    with es.local(1, 1, durability="memory", server_args=[f"--archive={url}", "--archive-interval-ms=100"]) as cluster:
        teams.train(cluster, 1)
        cluster.checkpoint(url, "first")
        if kept:
            train_to(3)
        before = segments()
        train_to(5)
        lost = [path for path in segments() if path not in before]
        rows = train_to(8)
        for path in lost:
            path.unlink()
        said = terminal(cluster, "checkpoint", "restore", "first", f"--from={url}", "--to-latest", "--yes")
        assert "cannot reach the latest point, because the archive lacks the log of group" in said
        assert teams.train(cluster, 0) == rows
