"""The verdicts of compare_releases.py, which ``make test-upgrade`` runs."""

import pytest
from compare_releases import FIELDS, compare

GOOD = {"weights": ["a"], "stored": ["a"], "warnings": [], "is_diverged": False, "exit_code": 0, "faults": []}
UNSTORED = {**GOOD, "stored": ["b"], "exit_code": 1, "faults": ["the stored run differs from the live model"]}


def verdict(old, new, *habits, release="0.7.0"):
    breaks, corrected = compare(release, {"program": old}, {"program": {**new, "habits": habits}})
    return "broken" if breaks else "corrected" if corrected else "equal"


@pytest.mark.parametrize("field", FIELDS)
def test_any_difference_that_is_not_listed_is_a_break(field):
    assert verdict(GOOD, GOOD, "shuffle") == "equal"
    assert verdict({**GOOD, field: "other"}, GOOD, "shuffle") == "broken"


def test_a_correction_covers_only_its_release_its_fields_and_its_direction():
    assert verdict(UNSTORED, GOOD, "batchnorm") == "corrected"
    assert verdict(UNSTORED, GOOD, "batchnorm", release="0.8.0") == "broken"
    assert verdict({**UNSTORED, "weights": ["b"]}, GOOD, "batchnorm") == "broken"
    assert verdict(GOOD, UNSTORED, "batchnorm") == "broken"
    assert verdict(UNSTORED, UNSTORED, "batchnorm") == "broken"
