"""Runs the programs of habit_programs.py on a release and on this tree, and compares their outcomes.

Usage: compare_releases.py VERSION RELEASE_DIRECTORY DIRECTORY. Each side has its own package and servers.
A program must succeed on this tree, and may differ from the release only as `CORRECTIONS` says.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

FIELDS = ("weights", "stored", "warnings", "is_diverged", "exit_code")
#: Earlier releases lack options that the programs use.
OLDEST = (0, 6, 0)
SIDE_SECONDS = 3600


class Correction(NamedTuple):
    """A wrong result of some releases. Each has an entry in the changelog."""

    releases: str
    #: It affects the programs that have all habits of any of these groups, and none of those after `unless`.
    habits: tuple
    fields: str
    what: str
    unless: str = ""

    def applies(self, release, habits):
        has_habits = any(habits.issuperset(group.split()) for group in self.habits)
        return release in self.releases.split() and has_habits and habits.isdisjoint(self.unless.split())


CORRECTIONS = [
    Correction(
        "0.7.0",
        ("batchnorm", "by_hand", "fisher"),
        "warnings is_diverged exit_code",
        "an epoch without steps counted as divergence",
        unless="outside",
    ),
    Correction(
        "0.6.0 0.7.0",
        ("batchnorm", "by_hand"),
        "stored exit_code",
        "the stored run lacked what a last epoch or loop without steps had done",
    ),
    Correction(
        "0.6.0 0.7.0",
        ("batchnorm days", "by_hand days"),
        "weights",
        "so did the next stage",
    ),
    Correction(
        "0.6.0",
        ("diverge",),
        "warnings is_diverged exit_code",
        "a diverged run went unreported",
        unless="outside",
    ),
    Correction(
        "0.6.0",
        ("shared",),
        "weights stored warnings exit_code",
        "all epochs had one order with a sampler that an earlier run had used",
    ),
]


def compare(release, old, new):
    """Returns the breaks, and the corrections that some program has shown. The sides have outcomes by name."""
    breaks = []
    corrected = set()
    for name, ours in new.items():
        theirs = old[name]
        habits = set(ours.get("habits", ()))
        problems = list(ours["faults"])
        for field in FIELDS:
            if ours.get(field) == theirs.get(field):
                continue
            # Nothing corrects a program that succeeded into one that fails.
            known = [] if ours["exit_code"] else [one for one in CORRECTIONS if one.applies(release, habits)]
            reasons = {one.what for one in known if field in one.fields.split()}
            corrected |= reasons
            if not reasons:
                problems.append(f"{field} was {theirs.get(field)} and is now {ours.get(field)}")
        if problems or ours["exit_code"]:
            breaks.append("\n    ".join([f"{name}, with {' '.join(sorted(habits))}:", *problems]))
    return breaks, sorted(corrected)


def record(directory, environment):
    directory.mkdir(parents=True)
    program = Path(__file__).with_name("record_programs.py")
    command = [sys.executable, program, directory, os.environ.get("HABIT_SEEDS", "8")]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", **environment}
    subprocess.run(command, env=environment, check=True, timeout=SIDE_SECONDS)
    return json.loads((directory / "outcomes.json").read_text())


def main(release, built, directory):
    if tuple(map(int, release.split("."))) < OLDEST:
        print(f"nothing was compared, because the programs need a later release than {release}")
        return 0
    old = record(directory / "old", {"PYTHONPATH": str(built), "EVERSHARD_BIN": str(built / "bin/evershard")})
    new = record(directory / "new", {})
    breaks, corrected = compare(release, old, new)
    for text in corrected:
        print(f"corrected since {release}: {text}")
    for text in breaks:
        print(f"BROKEN: {text}")
    equal = sum(all(old[name].get(field) == new[name].get(field) for field in FIELDS) for name in new)
    print(f"of {len(new)} programs, {equal} are equal on both sides, and {len(breaks)} are broken")
    return int(bool(breaks))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])))
