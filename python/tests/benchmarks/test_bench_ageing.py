"""The ageing soak tells growth from noise, and sees a real leak."""

import itertools
import os
import sys
from argparse import Namespace
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "bench"))

import ageing
import ageing_workers
from usage import MIB

STEPS = np.arange(1, 301) * 1000
NOISE = np.random.default_rng(1).uniform(-1, 1, len(STEPS))
HEAP, CPU, DESCRIPTORS = "server 1: heap bytes", "client 0: CPU microseconds per step", "server 1: descriptors"
LEAKED = []


def samples(series):
    columns = {"steps": STEPS, "seconds": STEPS / 500, "logged bytes": STEPS * 500, "checkpoints": STEPS / 1000}
    return [{name: values[at] for name, values in (columns | series).items()} for at in range(len(STEPS))]


@pytest.mark.parametrize(
    ("name", "bounded", "leak"),
    [
        pytest.param(HEAP, (20 + NOISE) * MIB, 20 * STEPS, id="noise"),
        pytest.param(HEAP, np.minimum(STEPS, 90_000) * 1000, 20 * STEPS, id="a cache fills"),
        pytest.param(HEAP, (20 + 500 * (STEPS > 295_000)) * MIB, 20 * STEPS, id="a late peak"),
        pytest.param(HEAP, (20 + NOISE) * MIB, 32 * 2 ** np.ceil(np.log2(STEPS)), id="a vector doubles"),
        pytest.param(DESCRIPTORS, 41 + STEPS // 3000 % 24, STEPS // 2000, id="a sawtooth"),
        pytest.param(CPU, 800 + 200 * NOISE, STEPS / 200, id="steps slow down"),
        pytest.param("client 0: threads", 6 + NOISE.round(), STEPS // 10_000, id="threads"),
        pytest.param("target: disk bytes", 60_000 + 20_000 * NOISE, 4 * STEPS, id="a file per checkpoint"),
    ],
)
def test_only_growth_fails(name, bounded, leak):
    assert ageing.judge(samples({name: bounded}), 1)[0] == ageing.FLAT
    assert ageing.judge(samples({name: bounded + leak}), 1) == (ageing.GROWS, f"growth in {name}")


def test_the_slope_is_in_bytes_per_step():
    assert ageing.trends(samples({HEAP: NOISE * MIB + 100 * STEPS}), 1)[HEAP].per_step == pytest.approx(100, abs=3)


def test_a_short_run_is_not_judged():
    for rounds in (1, 40):
        assert ageing.judge(samples({HEAP: NOISE})[:rounds], 1)[0] == ageing.TOO_SHORT
    for name in ageing.WARM_UP:
        code, verdict = ageing.judge(samples({HEAP: NOISE, name: STEPS / 100_000}), 1)
        assert code == ageing.TOO_SHORT and name in verdict


def leaking_step(worker, table):
    ageing_workers.tiny_step(worker, table)
    if worker.rank == 0:
        LEAKED.append((b"x" * MIB, os.open(os.devnull, os.O_RDONLY)))


def test_a_real_leak_is_measured_in_the_client_that_has_it():
    args = Namespace(nodes=1, shards=1, workers=2, durability="memory")
    with closing(ageing.rounds(args, 12, leaking_step)) as rounds:
        trends = ageing.trends(list(itertools.islice(rounds, 4)), 1)
    assert trends["client 0: resident bytes"].per_step == pytest.approx(MIB, rel=0.3)
    assert trends["client 0: resident bytes"].grows and trends["client 0: descriptors"].grows
    assert not trends["client 1: descriptors"].grows
