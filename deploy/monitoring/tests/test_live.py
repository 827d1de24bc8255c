"""Checks the rules and the dashboard's queries against a TLS cluster that loses its meta leader during training."""

import concurrent.futures
import contextlib
import json
import re
import threading
import time
import types
import urllib.parse

import numpy as np
import pytest
import torch
from prometheus_server import SHIPPED, run_prometheus, wait_for

import evershard as es
import evershard.torch as est

SHARDS, ROWS = 4, 1000
IDS, GRADIENTS = np.arange(ROWS), np.ones((ROWS, 8), np.float32)
# Needs escaping in a label value.
STUCK = 'stuck "job" \\ é'
DASHBOARD = json.loads((SHIPPED / "grafana-dashboard.json").read_text())
PANELS = {panel["title"]: panel["targets"] for panel in DASHBOARD["panels"] if panel["type"] != "row"}

# For each query of a panel, the range of its largest value a minute after the kill.
EXPECTED = {
    "Nodes down": (1, 1),
    "Leaderless shards": (0, 0),
    "Under-replicated shards": (SHARDS, SHARDS),
    "Certificate validity": (14 * 86400, 20 * 366 * 86400),
    "Firing alerts": (1, 1),
    "Elections": (1, 50),
    "Shards led": (SHARDS / 2, SHARDS),
    "Clock": (50, 5000),
    "Steps per second": (0.5, 20),
    "Clock spread": (10, 5000),
    "Workers": (2, 2),
    "Checkpoint age": (30, 300),
    "Scheduled checkpoints": (5, 100),
    "Stream lag": (0, 0),
    "Run step": (10, 10),
    "Goodput": (0.001, 0.5),
    "Time since the last step": (60, 600),
    "Starts": (4, 4),
    "Failed starts": (3, 3),
    "Slow or hung workers": (0, 0),
    "Rows pulled": (ROWS, 60 * ROWS),
    "Gradients received": (GRADIENTS.nbytes / 2, 100 * GRADIENTS.nbytes),
    "Requests": (SHARDS, 60 * SHARDS),
    "Pull latency": (1e-5, 1),
    "Push latency": (1e-5, 1),
    "Denied requests": (0.001, 1),
    "Fsync latency, p99": (1e-5, 1),
    "Disk writes": (GRADIENTS.nbytes, 1e8),
    "Free disk space": (1e8, 1e15),
    "Row memory": (GRADIENTS.nbytes, 1e13),
    "Rows": (ROWS, 2 * ROWS),
    "Unarchived log": (0, 1e8),
    "Table rows": (ROWS, ROWS),
    "Table size": (GRADIENTS.nbytes, 1e9),
    "Non-finite values": (1, 100),
}


def train(job, rank, table, stop):
    with job.worker(rank) as worker:
        while not stop.wait(0.1 + 0.2 * rank):
            worker.pull(table, IDS)
            worker.push(table, IDS, GRADIENTS)
            worker.tick()


def follow(job, folder):
    with job.worker(0) as worker:
        for events in es.Stream(es.Files(folder), batch_size=1).batches(worker):
            worker.tick()
            if events == [b"last"]:
                return


def die(worker):
    with contextlib.suppress(InterruptedError), worker:
        raise InterruptedError


def crash_at_step_ten(cluster):
    model = torch.nn.Sequential(torch.nn.Embedding(4, 2))
    with contextlib.suppress(InterruptedError), est.Run(cluster, "looping", model, es.SGD(lr=0.1), lease=5) as run:
        for ids in run.batches([torch.arange(4)] * 20):
            time.sleep(0.2)
            if run.step == 10:
                raise InterruptedError
            run.model(ids).sum().backward()
            run.optimizer.step(), run.optimizer.zero_grad()


def alerts(prometheus):
    """Pending and firing alerts, by name and job."""
    return {
        (alert["labels"]["alertname"].removeprefix("Evershard"), alert["labels"].get("training_job")): alert
        for alert in prometheus.get("alerts")["alerts"]
    }


def meta_leader(prometheus):
    found = prometheus.query('evershard_job_step{training_job="bsp"}')
    return found[0][0]["instance"] if len(found) == 1 else None


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    scratch = tmp_path_factory.mktemp("monitoring")
    settings = ["--archive", (scratch / "archive").as_uri(), "--scrub-interval-seconds", "5"]
    # No elections on a busy machine, except after the kill.
    settings += ["--heartbeat-ms", "200", "--election-min-ms", "1000", "--election-max-ms", "1500"]

    def schedule(name):
        return es.CheckpointEvery((scratch / name).as_uri(), seconds=3, keep_last=2)

    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(es.local(3, SHARDS, scratch / "cluster", tls=True, server_args=settings))
        certs = cluster.dir / "certs"
        targets = [f"127.0.0.1:{urllib.parse.urlsplit(url).port + 1}" for url in cluster.endpoints]
        prometheus = stack.enter_context(run_prometheus(scratch, certs, targets))
        wait_for("three scraped nodes", lambda: prometheus.query("sum(evershard_node_ready) == 3"))
        assert alerts(prometheus) == {}

        table = cluster.create_table("items", dim=8, optimizer=es.SGD(lr=0.1))
        with cluster.job("finished", workers=1, checkpoints=schedule("finished")).worker(0) as worker:
            worker.tick()
            wait_for("a checkpoint", lambda: prometheus.query("evershard_job_checkpoint_age_seconds"))

        stack.enter_context(cluster.job(STUCK, workers=2).worker(0))
        die(cluster.job("aborted", workers=1, on_dead_worker="abort", lease=2).worker(0))
        crashing = cluster.job("crashed", workers=1, lease=5).worker(0)
        wait_for("a live worker", lambda: ("JobStalled", "crashed") in alerts(prometheus))
        die(crashing)

        for _ in range(4):
            crash_at_step_ten(cluster)

        stop = threading.Event()
        pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor(5))
        stack.callback(stop.set)
        bsp = cluster.job("bsp", workers=2, checkpoints=schedule("bsp"))
        asp = cluster.job("asp", workers=3, staleness=None, lease=5, checkpoints=schedule("asp"))
        die(asp.worker(2))
        training = [pool.submit(train, job, rank, table, stop) for job in (bsp, asp) for rank in (0, 1)]
        events = scratch / "events"
        events.mkdir()
        (events / "a.txt").write_text("1\n2\n")
        training.append(pool.submit(follow, cluster.job("quiet", workers=1), events))
        stack.callback((events / "b.txt").write_text, "last\n")
        wait_for("all checkpoints", lambda: prometheus.query("count(evershard_job_checkpoint_age_seconds) == 3"))
        # A file in place of its directory makes the target fail.
        (scratch / "asp").rename(scratch / "asp-moved")
        (scratch / "asp").touch()
        with open(certs / "access.toml", "a") as access:
            access.write("not TOML")
        for name in [("CheckpointOverdue", "asp"), ("JobWorkersDead", "asp"), ("TlsReloadFailed", None)]:
            wait_for(name, lambda name=name: name in alerts(prometheus))

        before = alerts(prometheus)
        killed = wait_for("the meta leader", lambda: meta_leader(prometheus))
        cluster.kill_node(targets.index(killed) + 1)
        wait_for("another meta leader", lambda: meta_leader(prometheus) not in (None, killed))
        reader = es.connect(cluster.endpoints, tls_ca=str(certs / "ca.crt"), token_file=str(certs / "read.token"))
        with reader, pytest.raises(es.EvershardError):
            reader.create_table("denied", dim=1, optimizer=es.SGD(lr=0.1))

        def push_nan():
            with pytest.raises(es.NonFiniteGradient):
                table.push([0], GRADIENTS[:1] * np.nan)
            return ("NonFiniteValues", None) in alerts(prometheus)

        wait_for("NonFiniteValues", push_nan)
        wait_for("NodeDown", lambda: alerts(prometheus).get(("NodeDown", None), {}).get("state") == "firing", 90)
        result = types.SimpleNamespace(
            prometheus=prometheus, killed=killed, before=before, after=alerts(prometheus), at=time.time()
        )
        stop.set()
        (events / "b.txt").write_text("last\n")
        for future in training:
            future.result(60)
        yield result


def test_exactly_the_expected_alerts_are_active(run):
    states = {name: alert["state"] for name, alert in run.after.items()}
    # These two depend on the machine.
    for name in ("DiskFilling", "SlowFsync"):
        states.pop((name, None), None)
    assert states == {
        ("NodeDown", None): "firing",
        ("CheckpointFailed", None): "firing",
        ("JobAborted", "aborted"): "firing",
        ("JobCrashLooping", "looping"): "firing",
        ("NonFiniteValues", None): "firing",
        ("JobCrashed", "looping"): "pending",
        ("ShardsUnderReplicated", None): "pending",
        ("TlsReloadFailed", None): "pending",
        ("JobStalled", STUCK): "pending",
        ("JobCrashed", "crashed"): "pending",
        ("JobWorkersDead", "asp"): "pending",
        ("CheckpointOverdue", "asp"): "pending",
    }
    assert run.after["NodeDown", None]["labels"]["instance"] == run.killed


def test_job_alerts_keep_their_timers_under_a_new_meta_leader(run):
    for name in [("JobStalled", STUCK), ("JobWorkersDead", "asp"), ("CheckpointOverdue", "asp")]:
        assert run.after[name]["activeAt"] == run.before[name]["activeAt"], name


def test_every_rule_evaluates_and_names_existing_metrics(run):
    rules = [rule for group in run.prometheus.get("rules")["groups"] for rule in group["rules"]]
    assert {rule["health"] for rule in rules} == {"ok"}
    selectors = {found for rule in rules for found in re.findall(r"[\w:]*evershard_[\w:]+(?:{.*?})?", rule["query"])}
    assert len(selectors) > 20
    assert [name for name in selectors if not run.prometheus.query(f"count_over_time({name}[10m])")] == []


def test_the_dashboard_lists_the_cluster(run):
    variable = next(variable for variable in DASHBOARD["templating"]["list"] if variable["name"] == "cluster")
    selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
    assert run.prometheus.get(f"label/{label}/values", **{"match[]": selector}) == ["production"]


@pytest.mark.parametrize("title", PANELS)
def test_a_panel_shows_plausible_values_of_its_cluster_only(run, title):
    def values(target, cluster):
        expression = target["expr"].replace("$cluster", cluster).replace("$__rate_interval", "80s")
        found = run.prometheus.query(expression, time=run.at)
        for labels, _ in found:
            assert set(re.findall(r"{{(\w+)}}", target.get("legendFormat", ""))) <= set(labels)
        return [value for _, value in found]

    low, high = EXPECTED[title]
    for target in PANELS[title]:
        shown = values(target, "production")
        assert shown and all(value >= 0 for value in shown), target["expr"]
        assert low <= max(shown) <= high, target["expr"]
        assert values(target, "another") == []
