"""The verdicts of compare_releases.py, which ``make test-upgrade`` runs, and the records that they rest on."""

import math
import warnings

import pytest
import torch
from compare_releases import compare
from corpus import Correction, Program
from corpus.script import Script

import evershard as es

GOOD = {"values": {"stored": "a", "steps": 4}, "files": {"best.pt": "a"}, "warnings": [], "exit_code": 0, "faults": []}
UNSTORED = {**GOOD, "values": {"stored": "b", "steps": 4}, "faults": ["stored is b instead of a"]}
CHANGES = [
    {"values": {"stored": "b", "steps": 4}},
    {"values": {"stored": "a"}},
    {"files": {"best.pt": "b"}},
    {"files": {}},
    {"warnings": ["LoopWarning: text"]},
    {"exit_code": 1},
    {"faults": ["the model differs from plain PyTorch's"]},
]


def verdict(old, new, *corrections, release="0.7.0"):
    breaks, corrected = compare(Program("name", print, True, "0.6.0", (), corrections), release, old, new)
    return "broken" if breaks else "corrected" if corrected else "equal"


@pytest.mark.parametrize("change", CHANGES)
def test_any_difference_that_is_not_listed_is_a_break(change):
    assert verdict(GOOD, GOOD) == "equal"
    assert verdict({**GOOD, **change}, GOOD) == "broken"


def test_a_correction_covers_only_its_release_its_fields_and_its_direction():
    correction = Correction("0.6.0 0.7.0", "what", fields=("stored",))
    assert verdict(UNSTORED, GOOD, correction) == "corrected"
    assert verdict(UNSTORED, GOOD, correction, release="0.8.0") == "broken"
    assert verdict({**UNSTORED, "files": {}}, GOOD, correction) == "broken"
    assert verdict(GOOD, UNSTORED, correction) == "broken"


def test_a_correction_without_fields_needs_a_release_that_fails():
    correction = Correction("0.7.0", "what")
    assert verdict({**UNSTORED, "files": {}}, GOOD, correction) == "corrected"
    assert verdict({**UNSTORED, "faults": []}, GOOD, correction) == "broken"


def test_a_wrong_value_and_a_missing_or_unexpected_warning_are_faults(tmp_path):
    script = Script([], "", tmp_path)
    script.expect("right", [math.nan, (1, 2)], [math.nan, [1, 2]])
    script.expect("layers", {"bias": torch.zeros(2)}, {"bias": torch.tensor([0.0, 1e-30])})
    script.expect_warning("DataWarning: given")
    script.expect_warning("DataWarning: missing")
    with warnings.catch_warnings():
        script.record_warnings()
        warnings.warn("given: advice", es.DataWarning, stacklevel=1)
        warnings.warn("other: advice", es.LoopWarning, stacklevel=1)
    wrong, *others = script.outcome()["faults"]
    assert wrong.startswith("layers is ")
    assert others == ["unexpected LoopWarning: other", "no DataWarning: missing"]
