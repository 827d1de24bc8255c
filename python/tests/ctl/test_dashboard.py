"""The dashboard in headless Chromium: against a real cluster, and its rules against constructed answers."""

import contextlib
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import grpc
import numpy as np
import pytest
from browser import chromium
from test_run import Crash
from test_run_history import ended, train

import evershard as es
from evershard import ctl

TABLE = "<img src=x onerror=alert(1)>"
JOB = '"><script>alert(2)</script>'
WORKER = "<iframe src=x></iframe>&amp;"


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


def dashboard(cluster, node):
    """In a development cluster the HTTP port follows the gRPC port."""
    return f"http://127.0.0.1:{urlsplit(cluster.endpoints[node - 1]).port + 1}/"


def expect(browser, selector, pattern):
    """Waits until the text of the matching elements, one per line, contains the pattern."""
    script = "return [...document.querySelectorAll(arguments[0])].map((e) => e.textContent).join('\\n')"
    deadline = time.monotonic() + 30
    while not (match := re.search(pattern, text := browser.execute_script(script, selector))):
        assert time.monotonic() < deadline, f"{selector} shows {text!r}; console: {browser.get_log('browser')}"
        time.sleep(0.1)
    return match


def count(browser, selector):
    return len(browser.find_elements("css selector", selector))


@contextlib.contextmanager
def training(job, table):
    stop = threading.Event()

    def train():
        ids = np.arange(100)
        with job.worker(0) as worker:
            while not stop.wait(0.05):
                worker.push(table, ids, worker.pull(table, ids) + 1)
                worker.tick()

    with ThreadPoolExecutor(1) as pool:
        trained = pool.submit(train)
        try:
            yield
        finally:
            stop.set()
        trained.result(timeout=60)


def join_with_name(cluster, job, rank, name):
    """Sends a JoinJobRequest to the meta leader. The Python client does not let a worker choose its name."""
    fields = [(0x0A, job.encode()), (0x1A, bytes(16)), (0x22, name.encode())]
    request = bytes([0x10, rank]) + b"".join(bytes([tag, len(value)]) + value for tag, value in fields)
    errors = []
    for endpoint in cluster.endpoints:
        with grpc.insecure_channel(urlsplit(endpoint).netloc, [("grpc.enable_http_proxy", 0)]) as channel:
            try:
                return channel.unary_unary("/evershard.v1.JobService/JoinJob")(request, timeout=10)
            except grpc.RpcError as error:
                errors.append(error)
    pytest.fail(f"no node let the worker join: {errors}")


def test_it_shows_training_through_a_node_kill_and_recovery(binary, browser):
    with es.local(3, 4) as cluster:
        table = cluster.create_table("items", dim=4, optimizer=es.SGD(lr=0.1))
        browser.get(dashboard(cluster, 1))
        with training(cluster.job("ml", workers=1, staleness=1), table):
            expect(browser, "#headline", "Training is healthy")
            expect(browser, "#tables td", r"items\n4\n100\n")
            expect(browser, "figure:nth-child(1) .legend", r"ml[1-9]")
            expect(browser, "figure .legend", r"pushes[1-9].*\nbytes[1-9].*\npulls[1-9]")
            expect(browser, "figure:nth-child(7) .legend", r"p50≤ [\d.]+ m?sp99")
            expect(browser, "#shards .leader", r"^(\d\n){4}\d$")

            victim = int(expect(browser, "#shards .leader", "[23]")[0])
            cluster.kill_node(victim)
            expect(browser, "#headline", "Degraded, but training continues")
            expect(browser, "#reasons", f"node {victim} is down → restart")
            expect(browser, "#reasons", "shards 0, 1, 2, 3 have 2 of 3 voters")
            expect(browser, "#failovers li", f"Node {victim} stopped answering.* took over")
            expect(browser, "#shards .lost", rf"^({victim}\n){{3,4}}{victim}$")
            expect(browser, "figure:nth-child(1) .legend", r"ml[1-9]")

            cluster.start_node(victim)
            expect(browser, "#headline", "Training is healthy")
        expect(browser, "#reasons", "no job is running")

        loaded = browser.execute_script("return performance.getEntriesByType('resource').map((e) => e.name)")
        assert {urlsplit(url).netloc for url in loaded} == {urlsplit(browser.current_url).netloc}
        # This includes whatever the Content-Security-Policy blocked.
        assert browser.get_log("browser") == []

        cluster.kill_node(1)
        expect(browser, "#verdict", r"(?s)Node 1 is not answering.*stale")
        assert count(browser, "main.stale") == 1
        cluster.start_node(1)
        expect(browser, "#headline", "The cluster is healthy")
        assert count(browser, "main.stale") == 0


def test_it_shows_namespaces_and_bsp_pushes(binary, browser):
    with es.local(1, 1) as cluster, es.connect(cluster.endpoints, namespace="ads") as ads:
        table = ads.create_table("items", dim=4, optimizer=es.SGD(lr=0.1))
        browser.get(dashboard(cluster, 1))
        with training(ads.job("ml", workers=1, staleness=0), table):
            expect(browser, "#jobs h3", "^ads/ml$")
            expect(browser, "#tables td", r"^ads/items\n4\n100\n")
            expect(browser, "figure:nth-child(2) .legend", r"pushes[1-9]")
        ctl.run(cluster, "namespace", "set-quota", "ads", "--bytes=1000", "--tables=5")
        expect(browser, "#namespaces td", r"ads\n1 / 5\n1\n[\d.]+ kB / 1 kB")
        expect(browser, "#verdict", "(?s)Degraded.*namespace ads has reached its quota")


def test_it_charts_the_lag_of_a_stream(binary, browser, tmp_path):
    (tmp_path / "a.txt").write_text("1\n2\n3\n")
    with es.local(1, 1) as cluster:
        browser.get(dashboard(cluster, 1))
        browser.get_log("browser")  # The previous page has polled a cluster that is gone.
        expect(browser, "figure[hidden]", "Stream lag")
        with cluster.job("online", workers=1).worker(0) as worker:
            batches = iter(es.Stream(es.Files(tmp_path), batch_size=3).batches(worker))
            assert len(next(batches)) == 3
            expect(browser, "#jobs .heading", "stream lag 6 offsets")
            expect(browser, "figure:not([hidden])", r"Stream lag.*online6")
            worker.tick()
            expect(browser, "#jobs .heading", "stream lag 0 offsets, waiting for events")
        assert browser.get_log("browser") == []


def test_names_stay_text(binary, browser):
    with es.local(1, 1) as cluster:
        table = cluster.create_table(TABLE, dim=4, optimizer=es.SGD(lr=0.1))
        job = cluster.job(JOB, workers=2, staleness=None, lease=2)
        browser.get(dashboard(cluster, 1))
        browser.get_log("browser")
        with training(job, table):
            expect(browser, "#jobs h3", re.escape(JOB))
            join_with_name(cluster, JOB, 1, WORKER)  # It never renews its lease.
            expect(browser, "#jobs td", re.escape(WORKER))
            expect(browser, "#tables td", re.escape(TABLE))
            expect(browser, ".legend", re.escape(JOB))
            expect(browser, "#reasons", re.escape(f"job “{JOB}”: worker 1 ({WORKER}) dead"))
        assert count(browser, "body :is(img, script, iframe)") == 0
        assert browser.get_log("browser") == []


def test_a_page_that_opens_later_shows_what_happened_to_a_run(binary, browser, tmp_path):
    url = tmp_path.as_uri()

    def look():
        browser.get(dashboard(cluster, 1))
        browser.get_log("browser")
        expect(browser, "#headline", INTERRUPTED)
        expect(browser, "#reasons", "job “run”: 1 restart, 1 rewind in the last 15 min; goodput")
        expect(browser, "#jobs .heading", "step 5,.* batch 5")
        expect(browser, ".goodput", r"Goodput [\d.]+% over .* 2 starts.* to stalls, .* to discarded steps")
        for title in ("checkpoint at step 3 · good", "stall at step 9", "rewind at step 12 · to step 3", "restart at"):
            expect(browser, ".timeline svg title", title)
        expect(browser, ".events", re.escape(f"Crash: {TABLE}{JOB}"))
        expect(browser, "#tables .name", r"^run\.0$")
        expect(browser, "#tables .key", "internal table")
        assert count(browser, "body :is(img, script)") == 0
        assert browser.get_log("browser") == []

    with es.local(1, 1) as cluster:
        train(cluster, 12, Crash(TABLE + JOB), {3: lambda: cluster.checkpoint(url, "good"), 9: lambda: time.sleep(6)})
        ended(cluster, 1)
        ctl.run(cluster, "run", "rewind", "run", "--before-step=5", f"--url={url}", "--yes")
        train(cluster, 5, at={5: look})


@pytest.fixture
def evaluate(browser, small):
    """Calls a JavaScript function with one of the page's modules, in a document that does not poll."""
    browser.get(dashboard(small, 1) + "dashboard.css")
    return lambda module, function, *args: browser.execute_script(
        f"return import('./{module}').then((module) => ({function})(module, ...arguments))", *args
    )


def node(id, uptime_ms=60_000, up=True, **metrics):
    return {"id": id, "up": up, "ready": up, "uptime_ms": uptime_ms, "disk": None, "metrics": metrics}


def health(status, *findings):
    return {"health": {"status": status, "findings": [{"verdict": status, "text": text} for text in findings]}}


def answer(second, **fields):
    return {
        "time_ms": 1000 * second,
        "node": 1,
        "cluster_id": "c",
        "nodes": [node(1), node(2), node(3)],
        **health("healthy"),
        "jobs": [],
        **fields,
    }


def job(*clocks, waits=None, states=None, delay=None, lags=(), **fields):
    workers = [
        {"rank": rank, "clock": clock, "state": (states or {}).get(rank, "live"), "waits_for": waits or []}
        for rank, clock in enumerate(clocks)
    ]
    for rank in waits or []:
        workers[rank].update(waits_for=[], delay=delay, name=delay and "gpu-7")
    for worker, lag in zip(workers, lags):
        worker["ready_lag"] = lag
        fields["ready_lag"] = sum(lags)
    return {"jobs": [{"name": "j", "aborted": None, "checkpoint": None, "workers": workers, **fields}]}


def checkpoint(**fields):
    return {"every_ms": 10_000, "every_steps": 0, "name": "c", "step": 5, "age_ms": 0, "failure": None, **fields}


def run(*starts, marks=(), problem=None):
    """`starts` are in seconds, and `marks` are kinds with their durations."""
    history = [{"kind": "start", "time_ms": 1000 * second, "end_ms": None} for second in starts]
    marks = [{"kind": kind, "time_ms": 0, "duration_ms": 1000 * seconds} for kind, seconds in marks]
    return {"history": history, "starts": len(starts), "marks": marks, "goodput": 0.5, "problem": problem}


INTERRUPTED = "Training was interrupted recently"
HEALTHY, DEGRADED = "Training is healthy", "Degraded, but training continues"
STOPPED, UNAVAILABLE = "A job has stopped", "The cluster is unavailable"
# The fields of the answer in second t, and the verdict after 60 seconds.
VERDICTS = {
    "progress": (lambda t: job(t, t, t, waits=[t % 3]), HEALTHY, None),
    "slow steps": (lambda t: job(min(t // 12, 2), min(t // 12, 2)), HEALTHY, None),
    "BSP straggler": (lambda t: job(t, t, t, waits=[2]), DEGRADED, "job “j”: worker 2 straggling"),
    "ASP straggler": (lambda t: job(9 * t, t, 9 * t), DEGRADED, "job “j”: worker 1 straggling"),
    "stalled worker": (lambda t: job(t, 3, t), DEGRADED, "job “j”: worker 1 stalled"),
    "stalled job": (lambda t: job(3, 3, waits=[1]), STOPPED, "job “j”: no step for 60 s, waiting for worker 1"),
    "slow rank": (lambda t: job(t, t, waits=[1], delay="slow"), DEGRADED, "job “j”: worker 1 (gpu-7) slow"),
    "hung rank on a new page": (
        lambda t: job(3, 3, waits=[1], delay="hung") if t == 60 else {},
        STOPPED,
        "job “j”: worker 1 (gpu-7) hung",
    ),
    "stall on a new page": (lambda t: job(3, state="stalled") if t == 60 else {}, STOPPED, "job “j”: stalled"),
    "crash loop": (lambda t: job(t, run=run(0, problem="crash loop")), STOPPED, "job “j”: crash loop"),
    "recent restart": (lambda t: job(t, run=run(-2000, 0)), INTERRUPTED, None),
    "old restart": (lambda t: job(t, run=run(-2000, -1000)), HEALTHY, None),
    "recent failover": (lambda t: job(t, run=run(0, marks=[("failover", 1)])), INTERRUPTED, None),
    "long stall": (lambda t: job(t, run=run(0, marks=[("stall", 40)])), INTERRUPTED, None),
    "validation": (lambda t: job(t, run=run(0, marks=[("stall", 5)])), HEALTHY, None),
    "internal job": (lambda t: job(3, internal=True), "The cluster is healthy", None),
    "quiet stream": (lambda t: job(3, 3, lags=[0, 0]), HEALTHY, None),
    "events that are held back": (lambda t: job(3, lags=[0], stream_lag=9), HEALTHY, None),
    "ASP worker without events": (lambda t: job(9 * t, 3, 9 * t, lags=[9, 9 * (t > 55), 9]), HEALTHY, None),
    "hung ASP worker": (lambda t: job(t, 3, t, lags=[9, 9 * (t > 20), 9]), DEGRADED, "job “j”: worker 1 stalled"),
    "BSP worker without events": (lambda t: job(t, t, t, waits=[2], lags=[9, 9, 0]), HEALTHY, None),
    "events after a quiet period": (lambda t: job(3, lags=[9 * (t > 50)]), HEALTHY, None),
    "stalled stream": (lambda t: job(3, lags=[9 * (t > 20)]), STOPPED, "job “j”: no step for 40 s"),
    "hung step of a stream": (
        lambda t: job(3, 3, waits=[1], lags=[0, 0]),
        STOPPED,
        "job “j”: no step for 60 s, waiting for worker 1",
    ),
    "dead worker": (lambda t: job(t, 3, states={1: "dead"}), DEGRADED, "job “j”: worker 1 dead"),
    "paused": (lambda t: job(min(t, 50), 3, states={1: "dead"}), "Degraded", "job “j”: worker 1 dead"),
    "all dead": (lambda t: job(3, states={0: "dead"}), STOPPED, "job “j”: worker 0 dead, and none is live"),
    "aborted": (lambda t: job(3, aborted="why"), STOPPED, "job “j”: aborted (why)"),
    "recent checkpoint": (lambda t: job(t, checkpoint=checkpoint(age_ms=15_000)), HEALTHY, None),
    "old checkpoint": (lambda t: job(t, checkpoint=checkpoint(age_ms=40_000)), DEGRADED, "job “j”: checkpoint overdue"),
    "no checkpoint": (
        lambda t: job(t, checkpoint=checkpoint(name=None, step=0, age_ms=None)),
        DEGRADED,
        "job “j”: checkpoint overdue",
    ),
    "degraded": (lambda t: {**job(t), **health("degraded", "why")}, DEGRADED, "why"),
    "unavailable": (lambda t: health("unavailable", "why"), UNAVAILABLE, "why"),
    "warning": (lambda t: {**job(t), **health("healthy", "soon")}, HEALTHY, None),
    "one missed answer": (lambda t: job(t) if t < 60 else {"jobs": None}, HEALTHY, None),
    "ten missed answers": (
        lambda t: job(t) if t < 50 else {"jobs": None},
        "Degraded",
        "jobs: unknown, because the meta leader did not answer",
    ),
}


@pytest.mark.parametrize("case", VERDICTS)
def test_verdict(evaluate, case):
    fields, headline, reason = VERDICTS[case]
    answers = [answer(second, **fields(second)) for second in range(61)]
    verdict = evaluate("health.js", "(m, all) => all.map((c) => m.verdict(c, m.judgeJobs(c))).at(-1)", answers)
    assert verdict["headline"] == headline
    assert [found["text"] for found in verdict["reasons"] if "verdict" in found] == ([reason] if reason else [])


def test_rates_and_percentiles_are_right_or_absent(evaluate):
    def pulls(rows, *below):
        buckets = zip(["0.001", "0.004", "+Inf"], below)
        series = {f'evershard_pull_seconds_bucket{{le="{bound}"}}': events for bound, events in buckets}
        return {"evershard_pull_rows_total": rows, **series}

    def measure(*nodes):
        before = answer(0, nodes=[node(1, **pulls(100, 50, 50, 50)), node(2, evershard_node_ready=1)])
        function = """(m, before, after) => {
            const found = m.increases(before, after);
            const lines = [m.rate("pull_rows_total"), ...[0.5, 0.99].map((p) => m.percentile("pull_seconds", p))];
            return found && lines.map((line) => line(found));
        }"""
        return evaluate("charts.js", function, before, answer(2, nodes=nodes))

    idle = node(2, 62_000, evershard_node_ready=1)
    busy = node(1, 62_000, **pulls(300, 100, 110, 110))
    assert measure(busy, node(2, 62_000, **pulls(40, 0, 30, 30))) == [120, 0.001, 0.004]
    assert measure(node(1, 62_000, **pulls(100, 50, 50, 50)), idle) == [0, None, None]
    assert measure(busy, node(2, up=False)) is None
    assert measure(node(1, 1_000, **pulls(300, 100, 110, 110)), idle) is None  # It has restarted.


def test_step_rates_ignore_joining_workers_and_restores(evaluate):
    def rates(before, after):
        function = "(m, before, after) => [...m.stepRates(before, after)]"
        return evaluate("charts.js", function, answer(0, **before), answer(2, **after))

    assert rates(job(10, 10, 0, states={2: "absent"}), job(20, 16, 16)) == [["j", 4]]
    assert rates(job(10), job(2)) == []
    assert rates({"jobs": None}, job(2)) == []
