"""The seeded programs of habit_programs.py have no fault. HABIT_SEEDS sets how many of each run."""

import os

import habit_programs
import pytest
from test_run import team  # noqa: F401

# ruff: noqa: F811
SEEDS = int(os.environ.get("HABIT_SEEDS", 4))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_an_interrupted_script_ends_like_plain_pytorch(team, tmp_path, seed):
    outcome = habit_programs.one_run(team, tmp_path, seed)
    assert outcome.faults == [], outcome.habits


@pytest.mark.parametrize("seed", range(SEEDS))
def test_runs_that_share_objects_end_like_plain_pytorch(team, tmp_path, seed):
    assert habit_programs.runs_that_share_objects(team, tmp_path, seed).faults == []
