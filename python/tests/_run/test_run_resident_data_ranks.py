"""Several ranks train resident rows on leased data and streams. The first rank commits the progress of all."""

import json
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

import leased_programs as programs
import numpy as np
import pytest
from leased_programs import EPOCHS, LARGE, RATE, SAMPLES, SMALL, append, bytes_of, clock_of, offsets_of
from teams import eventually
from test_run_resident_ranks import launch

import evershard as es


@pytest.fixture
def start(small, name, tmp_path):
    def start(size, **options):
        """Each start is on new hosts."""
        shutil.rmtree(tmp_path / "hosts", ignore_errors=True)
        text = json.dumps({"directory": str(tmp_path / "hosts"), "resident": True, **options})
        return launch(size, programs.__file__, ",".join(small.endpoints), name, text)

    return start


def result_of(done):
    """All ranks have the same."""
    assert not any(one.returncode for one in done), "\n".join(one.stderr for one in done)
    (text,) = {one.stdout for one in done}
    return json.loads(text)


def assert_killed(done):
    assert done[-1].returncode == -signal.SIGKILL, done[-1].stderr


def test_two_ranks_count_each_sample_once(start):
    """The longest partition keeps one rank busy after the other has run out."""
    assert result_of(start(2, layout="mixed"))["counts"] == [EPOCHS] * SAMPLES


def test_two_ranks_count_each_sample_once_through_a_kill(small, name, start):
    assert_killed(start(2, layout="mixed", kill_at=3))
    assert clock_of(small, name) == 1
    assert result_of(start(2, layout="mixed"))["counts"] == [EPOCHS] * SAMPLES


@pytest.mark.parametrize("width", [SMALL, LARGE])
def test_two_ranks_have_the_bits_of_a_stepwise_run(start, width):
    """Each step has the next two partitions, and without dropout it does not matter which rank gets which."""
    options = {"layout": "aligned", "width": width, "dropout": 0.0}
    expected = result_of(start(2, **options, resident=False))
    for span in (1, 3, 100):
        assert result_of(start(2, **options, span=span, fresh=True)) == expected
    assert_killed(start(2, **options, kill_at=6, fresh=True))
    assert result_of(start(2, **options)) == expected


@pytest.mark.parametrize(
    ("layout", "before", "after"), [("mixed", 3, 2), ("empty tail", 2, 3), ("micro-batches", 1, 2), ("processes", 2, 2)]
)
def test_the_number_of_ranks_may_change_at_a_kill(start, layout, before, after):
    assert_killed(start(before, layout=layout, kill_at=2, span=1))
    assert result_of(start(after, layout=layout))["counts"] == [EPOCHS] * SAMPLES


def test_two_ranks_count_each_event_once_through_a_kill(small, name, start, tmp_path):
    append(tmp_path / "events/a", range(40))
    append(tmp_path / "events/b", range(40, SAMPLES))
    options = {"events": str(tmp_path / "events"), "steps": None}
    assert_killed(start(2, **options, kill_at=6))
    assert 1 <= clock_of(small, name) < 6
    assert result_of(start(2, **options))["counts"] == [1] * SAMPLES
    assert offsets_of(small, name) == {"a": bytes_of(range(40)), "b": bytes_of(range(40, SAMPLES))}


@pytest.mark.parametrize("cause", ["time", "write"])
def test_two_ranks_commit_while_their_stream_is_quiet(small, name, start, tmp_path, cause):
    events = tmp_path / "events"
    append(events / "a", range(20))
    append(events / "b", range(20, 32))
    options = {"events": str(events), "steps": None, "width": LARGE, "span": 100, "signs": str(tmp_path)}
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(start, 2, **options)
        try:
            eventually((tmp_path / "quiet-32").exists)
            assert clock_of(small, name) == 1
            if cause == "time":
                (tmp_path / "due").touch()
            else:
                small.table(f"{name}.user").add([0], np.full((1, 8), RATE))
            eventually(lambda: offsets_of(small, name) == {"a": bytes_of(range(20)), "b": bytes_of(range(20, 32))})
        finally:
            append(events / "b", range(32, SAMPLES))
        assert result_of(done.result())["counts"] == [1] * SAMPLES


def test_two_ranks_commit_the_steps_before_a_bad_event(small, name, start, tmp_path):
    append(tmp_path / "events/a", range(0))
    append(tmp_path / "events/b", range(20))
    with (tmp_path / "events/b").open("a") as file:
        file.write("bad\n")
    done = start(2, events=str(tmp_path / "events"), steps=None, width=LARGE, span=100)
    assert any(es.StreamError.__name__ in one.stderr for one in done), done
    assert offsets_of(small, name) == {"a": 0, "b": bytes_of(range(20))}
