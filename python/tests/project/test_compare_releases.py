"""The verdicts of compare_releases.py, which ``make test-upgrade`` runs, and the records that they rest on."""

import math
import warnings

import pytest
import torch
from compare_releases import compare
from corpus import Difference, Program
from corpus.script import Script

import evershard as es

GOOD = {"values": {"stored": "a", "steps": 4}, "files": {"best.pt": "a"}, "exit_code": 0, "faults": []}
UNSTORED = {**GOOD, "values": {"stored": "b", "steps": 4}, "faults": ["stored is b instead of a"]}
CHANGES = [
    {"values": {"stored": "b", "steps": 4}},
    {"values": {"stored": "a"}},
    {"files": {"best.pt": "b"}},
    {"files": {}},
    {"exit_code": 1},
    {"faults": ["the model differs from plain PyTorch's"]},
]
CHANGELOG = """# Changelog

## Unreleased

### Upgrade steps

#### Runs

- Readers get the
  last layers.

### Added

- A new option.

## 0.9.0

### Upgrade steps

- An older step.
"""
STEP = "Readers get the last layers"


def verdict(old, new, *differences):
    breaks, steps = compare(Program("name", print, True, "0.9.0", (), differences), CHANGELOG, old, new)
    return "broken" if breaks else "intended" if steps else "equal"


@pytest.mark.parametrize("change", CHANGES)
def test_any_difference_that_is_not_listed_is_a_break(change):
    assert verdict(GOOD, GOOD) == "equal"
    assert verdict({**GOOD, **change}, GOOD) == "broken"


def test_warnings_are_not_compared():
    warned = {**GOOD, "wrong_warnings": ["unexpected LoopWarning: text"]}
    assert verdict(warned, {**GOOD, "wrong_warnings": []}) == "equal"


def test_a_difference_covers_only_its_fields_and_its_direction():
    difference = Difference(STEP, fields=("stored",))
    assert verdict(UNSTORED, GOOD, difference) == "intended"
    assert verdict({**UNSTORED, "files": {}}, GOOD, difference) == "broken"
    assert verdict(GOOD, UNSTORED, difference) == "broken"


def test_a_difference_without_fields_needs_a_release_that_fails():
    assert verdict({**UNSTORED, "files": {}}, GOOD, Difference(STEP)) == "intended"
    assert verdict({**UNSTORED, "faults": []}, GOOD, Difference(STEP)) == "broken"


@pytest.mark.parametrize("quotation", ["", "Not in the changelog", "A new option", "An older step"])
def test_a_difference_must_quote_an_upgrade_step_of_the_coming_release(quotation):
    assert verdict(UNSTORED, GOOD, Difference(quotation)) == "broken"


def test_a_wrong_value_and_a_missing_or_unexpected_warning_are_recorded(tmp_path):
    script = Script([], "", tmp_path)
    script.expect("right", [math.nan, (1, 2)], [math.nan, [1, 2]])
    script.expect("layers", {"bias": torch.zeros(2)}, {"bias": torch.tensor([0.0, 1e-30])})
    script.expect_warning("StateWarning: given")
    script.expect_warning("StateWarning: missing")
    with warnings.catch_warnings():
        script.record_warnings()
        warnings.warn("given: advice", es.StateWarning, stacklevel=1)
        warnings.warn("other: advice", es.LoopWarning, stacklevel=1)
    (wrong,) = script.outcome()["faults"]
    assert wrong.startswith("layers is ")
    assert script.outcome()["wrong_warnings"] == ["unexpected LoopWarning: other", "no StateWarning: missing"]
