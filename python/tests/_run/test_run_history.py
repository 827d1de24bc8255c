"""``run show`` and ``health`` after faults. Durations are compared with those that the test measures."""

import contextlib
import itertools
import os
import signal
import sys
import time
import unicodedata

import forks
import pytest
import teams
from conftest import CALM
from teams import eventually, terminal
from test_run import IDS, Crash, team  # noqa: F401
from test_run_script_changes import loop, open_run
from test_run_stalls import diverge

import evershard as es
from evershard import ctl
from evershard._run.ranks.reports import describe

# ruff: noqa: F811
#: The servers sample four times a second, and later on a busy machine.
SLACK_SECONDS = 1.5
DATA = [IDS] * 10_000


def show(cluster, check=bool):
    def attempt():
        found = ctl.run(cluster, "run", "show", "run")
        assert check(found), found
        return found

    return eventually(attempt)


def ended(cluster, starts):
    return show(cluster, lambda found: found["starts"] == starts and found["history"][-1]["end_ms"])


def marks(found, kind):
    return [mark for mark in found["marks"] if mark["kind"] == kind]


def train(cluster, until, error=None, at=None, **options):
    """Trains to a step, where it raises or ends in order. `at` has calls by step. Returns the times of the commits."""
    times = []
    with contextlib.suppress(Crash), open_run(cluster, harmless=["times"], **options) as run:
        for index, ids in enumerate(run.batches(DATA)):
            times += [time.time()] * (index > 0)
            (at or {}).get(run.step, bool)()
            if run.step >= until:
                if error is None:
                    break
                raise error
            time.sleep(0.1)
            run.model(ids).pow(2).mean().backward()
            run.optimizer.step(), run.optimizer.zero_grad()
    return times


@pytest.mark.parametrize("resident", [True, False])
def test_the_lost_time_is_that_of_the_faults(team, resident):
    first = train(team, 20, Crash("part 17 is unreadable"), {10: lambda: time.sleep(5)}, resident=resident)
    time.sleep(3)
    second = train(team, 30, resident=resident)
    found = ended(team, 2)

    assert [(one["step"], one["end_step"]) for one in found["history"]] == [(0, 20), (20, 30)]
    assert "Crash: part 17 is unreadable" in found["history"][0]["cause"]
    lost = {cause: ms / 1000 for cause, ms in found["lost_ms"].items()}
    gaps = [later - earlier for times in (first, second) for earlier, later in zip(times, times[1:])]
    stall, restart, elapsed = gaps.pop(9), second[0] - first[-1], second[-1] - first[0]
    # On resident rows, the servers notice a stall only after the commit that follows two spans.
    slack = SLACK_SECONDS + 2 * resident + sum(gap for gap in gaps if gap > 0.5)
    assert lost == pytest.approx({"stalls": stall, "restarts": restart, "discarded": 0}, abs=slack)
    assert 10 in [mark["step"] for mark in marks(found, "stall")]
    assert elapsed - slack < found["elapsed_ms"] / 1000 < time.time() - first[0] + slack
    assert found["goodput"] == pytest.approx(1 - 1000 * sum(lost.values()) / found["elapsed_ms"], abs=0.01)

    # Time after an orderly end does not count.
    time.sleep(1)
    assert [show(team)[key] for key in ("elapsed_ms", "goodput")] == [found["elapsed_ms"], found["goodput"]]


def test_the_history_survives_a_failover_and_a_rewind(binary, tmp_path):
    url = tmp_path.as_uri()
    with es.local(3, 1, server_args=CALM) as cluster:
        killed = []

        def kill_leader():
            show(cluster, lambda found: found["starts"] == 2)
            killed.append(cluster.routing()["meta_leader"])
            cluster.kill_node(killed[0])
            show(cluster, lambda found: killed[0] in [mark["node"] for mark in marks(found, "failover")])

        train(cluster, 10, Crash("first"), {5: lambda: cluster.checkpoint(url, "good")})
        before = ended(cluster, 1)["history"][0]
        train(cluster, 25, Crash("second"), {22: kill_leader})
        earlier = ended(cluster, 2)
        cluster.start_node(killed[0])
        ctl.run(cluster, "run", "rewind", "run", "--before-step=8", f"--url={url}", "--yes")
        train(cluster, 9)
        found = ended(cluster, 3)

    steps = [(one["kind"], one["step"], one["end_step"]) for one in found["history"]]
    assert steps == [("start", 0, 10), ("start", 10, 25), ("rewind", 25, 5), ("start", 5, 9)]
    assert [found["history"][0][key] for key in ("time_ms", "cause")] == [before["time_ms"], before["cause"]]
    assert "Crash: second" in found["history"][1]["cause"] and marks(found, "failover")
    # The rewind has discarded 20 of the 25 steps, each of which took over 0.1 s.
    assert 1000 < found["lost_ms"]["discarded"] < earlier["elapsed_ms"]
    assert found["lost_ms"]["discarded"] == pytest.approx(0.8 * earlier["goodput"] * earlier["elapsed_ms"], rel=0.4)


def test_a_crash_loop_degrades_health_and_its_text_is_inert_and_private(binary):
    error = Crash("classified \x1b[2J\x1b]0;title\x07\r\n\x9b31m\u202e\udc80" + "é" * 5000)
    commands = [["run", "show", "run"], ["job", "show", "run"], ["run", "list"], ["job", "list"], ["health"]]
    with es.local(1, 1, tls=True) as cluster, teams.team(cluster, "own") as own, teams.team(cluster, "ads") as other:
        for start in range(1, 5):
            train(own, 2, error)
            found = ended(own, start)
            assert found["problem"] == ("crash loop" if start == 4 else None)
        eventually(lambda: "degraded" in terminal(own, "health"))
        assert len(found["history"][-1]["cause"].encode()) < 400

        printed = [terminal(own, *words) for words in commands]
        assert "Crash: classified" in printed[0] and "Crash: classified" in printed[1]
        assert {one for one in "".join(printed) if unicodedata.category(one) in ("Cc", "Cf")} == {"\n"}
        for words, more in itertools.product(commands, [[], ["--output=json"], ["--namespace=own"]]):
            assert "classified" not in terminal(other, *words, *more)

        train(own, 4)
        show(own, lambda found: found["problem"] is None)
        eventually(lambda: "healthy" in terminal(own, "health"))


def test_a_run_without_finite_gradients_is_diverged_until_its_next_step(team):
    with pytest.warns(es.LoopWarning, match="without a step"), open_run(team) as run:
        for epoch in run.epochs(3):
            if epoch == 2:
                show(team, lambda found: found["problem"] == "diverged")
                eventually(lambda: f'{team.namespace}/run" may have diverged' in terminal(team, "health"))
            [diverge(run, ids) for ids in run.batches([IDS] * 2)] if epoch == 1 else loop(run)
            run.optimizer.zero_grad()
    show(team, lambda found: found["problem"] is None)


def main(cause, endpoints, namespace, home):
    def fault():
        if cause == "SIGTERM":
            os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(90)

    timeout = 4 if cause == "step_timeout" else None
    train(es.connect(endpoints, namespace=namespace), 9, at={2: fault}, step_timeout=timeout, directory=home)


@pytest.mark.parametrize("cause, code", [("SIGTERM", -signal.SIGTERM), ("step_timeout", 1)])
def test_an_end_without_an_exception_has_its_cause(team, tmp_path, cause, code):
    done = forks.run(__file__, cause, ",".join(team.endpoints), team.namespace, tmp_path)
    assert done.returncode == code, done.stderr
    train(team, 3, directory=tmp_path)
    assert cause in ended(team, 2)["history"][0]["cause"]


def test_an_exception_that_cannot_be_printed_has_its_type():
    class Broken(Exception):
        __str__ = None

    assert describe(Broken()) == "Broken"


if __name__ == "__main__":
    main(*sys.argv[1:])
