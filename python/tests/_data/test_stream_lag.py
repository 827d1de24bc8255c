"""A stream's lag in the tool, the metrics and the dashboard."""

import json
import urllib.request

import pytest
from test_partitions import counter
from test_streams import (
    MODES,
    Log,
    Team,
    apart,  # noqa: F401
    frequent_syncs,  # noqa: F401
    until,
)

import evershard as es
from evershard import ctl


def page(cluster, path):
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(cluster.dashboard + path).read().decode()


def shows(cluster, name, lag, *ready_lags):
    """Whether the metrics and the dashboard have the job's lag, and that which each worker can train."""
    metrics, jobs = page(cluster, "metrics").splitlines(), json.loads(page(cluster, "api/cluster"))["jobs"] or ()
    gauges = {"stream_lag": lag, "stream_ready_lag": sum(ready_lags)}
    shown = [
        (job["stream_lag"], job["ready_lag"], *(worker["ready_lag"] for worker in job["workers"]))
        for job in jobs
        if job["name"] == name
    ]
    lines = [f'evershard_job_{gauge}{{training_job="{name}"}} {value}' for gauge, value in gauges.items()]
    return shown == [(lag, sum(ready_lags), *ready_lags)] and set(lines) <= set(metrics)


def test_lag_shows_in_the_tool_the_metrics_and_the_dashboard(apart, name):  # noqa: F811
    with apart.job(name, 1).worker(0) as worker:
        batches = es.Stream(Log(a=range(10)), 4).batches(worker)
        next(batches)
        worker.tick()
        assert [one["lag"] for one in ctl.run(apart, "job", "show", name)["stream"]] == [60]
        until(lambda: shows(apart, name, 60, 60))
        batches.close()


@pytest.mark.parametrize("mode", ["BSP", "ASP"])
def test_events_that_are_too_few_for_a_batch_are_not_ready(apart, name, mode):  # noqa: F811
    counter(apart, name)
    log = Log(a=[0, 1], b=[])
    with Team(apart.job(name, 2, staleness=MODES[mode]), log, min_batch_size=3).start(0, 1) as team:
        team.until(lambda: shows(apart, name, 20, 0, 0))
        log.partitions["a"].append(2)
        team.until(lambda: shows(apart, name, 0, 0, 0))


def test_an_unfinished_line_is_not_ready(apart, name, tmp_path):  # noqa: F811
    counter(apart, name)
    (tmp_path / "a").write_bytes(b"1\n234")
    with Team(apart.job(name, 1), es.Files(tmp_path, decode=int)).start(0) as team:
        team.until(lambda: shows(apart, name, 3, 0))
