"""Releases stay, channels move by compare-and-set, and their readers get only the released run."""

import pytest
from daily_models import Day, Model, digest, loaded, resize, train
from test_follow import Store
from test_run import team  # noqa: F401

import evershard as es
import evershard.torch as est
from evershard import ctl

# ruff: noqa: F811
FIRST, SECOND = Day(1), Day(2)
TABLE = "daily.tables.user"


@pytest.fixture
def url(tmp_path):
    return tmp_path.as_uri()


def release(cluster, url, day):
    """Trains the day. Returns the digest of its model."""
    trained = train(cluster, day).split()[1]
    cluster.checkpoint(url, f"day-{day.number}")
    cluster.release(url, f"v{day.number}", run="daily", checkpoint=f"day-{day.number}", metrics={"auc": day.number / 8})
    return trained


def test_a_channel_serves_only_its_releases_and_rolls_back_by_the_rows_that_differ(team, url):
    def serve():
        words = ["checkpoint", "follow", f"--from={url}", f"--from-namespace={team.namespace}", "--once"]
        ctl.run(serving, *words, "--channel=production")
        changes = store.take(es.follow(url, store.token, once=True, channel="production", namespace=team.namespace))
        return [one for one in changes if not isinstance(one, es.FollowProgress)]

    def from_channel(day):
        return digest(est.load(url, "daily", Model(day), channel="production", namespace=team.namespace))

    store = Store()
    first = release(team, url, FIRST)
    team.fork("daily", "trial", url=url)
    second = release(team, url, SECOND)
    train(team, Day(3))
    team.checkpoint(url, "unreleased")
    with es.connect(team.endpoints, namespace=f"{team.namespace}-s") as serving:
        team.set_channel(url, "production", "v2")
        serve()
        assert serving.tables() == [TABLE, "evershard.state.daily"] and list(store.tables) == [TABLE]
        assert loaded(serving, SECOND) == second == from_channel(SECOND)

        with pytest.raises(es.Conflict, match="points to release v2, not to no release"):
            team.set_channel(url, "production", "v1")
        team.set_channel(url, "production", "v1", expect="v2")
        sent = [key for change in serve() for key in change.ids.tolist()]
        assert sorted(sent) == sorted({key for batch in SECOND.batches() for key in batch.tolist()})
        assert loaded(serving, FIRST) == first

        reader = est.load(serving, "daily", Model(FIRST))
        wider = Day(4, tables={"user": 6}, migrate={"tables.user": resize, "heads": resize})
        fourth = release(team, url, wider)
        team.set_channel(url, "production", "v4", expect="v1")
        serve()
        with pytest.raises(es.UnknownTable, match="again"):
            digest(reader)
        assert loaded(serving, wider) == fourth
    assert team.channels(url) == {"production": "v4"}


def test_a_release_outlasts_its_checkpoint_and_bad_requests_change_nothing(team, url):
    release(team, url, FIRST)
    again = team.release(url, "v1", run="daily", checkpoint="day-1")
    assert (again["step"], again["metrics"]) == (3, {"auc": 0.125})
    team.set_channel(url, "production", "v1")
    after = train(team, SECOND)
    team.checkpoint(url, "day-2", base=True)
    for options, message in [
        ({"name": "v1"}, "is taken"),
        ({"name": "day-1"}, "is taken"),
        ({"run": "nightly"}, "no such run"),
        ({"metrics": {"auc": float("nan")}}, "finite"),
    ]:
        with pytest.raises(es.InvalidArgument, match=message):
            team.release(url, **{"name": "v2", "run": "daily", "checkpoint": "day-2", **options})
    with pytest.raises(es.InvalidArgument, match="no release"):
        team.set_channel(url, "production", "day-2", expect="v1")
    with pytest.raises(es.Conflict, match="channel production points to v1"):
        team.delete_checkpoint(url, "v1")

    pruned = ctl.run(team, "checkpoint", "prune", f"--from={url}", "--keep-last=1", "--yes")
    assert pruned["removed"] == ["day-1"] and pruned["files"] == 0
    assert [(one["name"], one["channels"]) for one in team.releases(url)] == [("v1", ["production"])]
    team.rewind("daily", checkpoint="v1", url=url)
    assert train(team, SECOND) == after
    team.set_channel(url, "production", None, expect="v1")
    team.delete_checkpoint(url, "v1")
    assert team.releases(url) == [] and team.channels(url) == {}
