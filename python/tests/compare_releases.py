"""Runs the programs of corpus/ on releases and on this tree, and compares their outcomes.

Each side has its own package and servers. This tree's are the package that Python imports, and EVERSHARD_BIN.
A program must have its right values on this tree, and may differ from a release only as its corrections say.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import corpus

SIDE_SECONDS = 3600


def compare(program, release, theirs, ours):
    """Returns the differences that are breaks, and the corrections that explain the others."""
    breaks = []
    corrected = set()
    old = _fields(theirs)
    new = _fields(ours)
    # Nothing corrects a program into one that fails.
    known = [] if ours["faults"] else program.corrections
    for field in {**old, **new}:
        if field in old and field in new and old[field] == new[field]:
            continue
        reasons = {one.what for one in known if one.covers(release, field, has_failed=bool(theirs["faults"]))}
        corrected |= reasons
        if not reasons:
            breaks.append(f"{field} was {old.get(field, 'absent')} in {release}, and is {new.get(field, 'absent')}")
    if theirs["faults"] and not (ours["faults"] or breaks or corrected):
        corrected = {one.what for one in known if release in one.releases.split()}
        breaks += [] if corrected else [f"no correction says why in {release} {theirs['faults'][0]}"]
    return breaks, corrected


def _fields(outcome):
    return {**outcome["values"], **{name: outcome[name] for name in ("files", "warnings", "exit_code")}}


def record(directory, programs, environment):
    if not programs:
        return {}
    directory.mkdir()
    command = [sys.executable, Path(__file__).with_name("record_programs.py"), directory]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", **environment}
    subprocess.run([*command, *(one.name for one in programs)], env=environment, check=True, timeout=SIDE_SECONDS)
    return json.loads((directory / "outcomes.json").read_text())


def select(pattern):
    selected = []
    for program in corpus.programs().values():
        if not re.search(pattern, program.name):
            continue
        if missing := program.missing_modules():
            print(f"SKIPPED: {program.name}, which needs {' and '.join(missing)}")
        else:
            selected.append(program)
    if not selected:
        sys.exit(f"no program that can run here matches {pattern!r}")
    return selected


def main(releases, pattern):
    programs = select(pattern)
    directory = Path(tempfile.mkdtemp(prefix="corpus-"))
    new = record(directory / "tree", programs, {})
    problems = {name: list(outcome["faults"]) for name, outcome in new.items()}
    for release, built in releases.items():
        shared = [one for one in programs if one.runs_on(release)]
        environment = {"PYTHONPATH": str(built), "EVERSHARD_BIN": str(built / "bin/evershard")}
        old = record(directory / release, shared, environment)
        equal = 0
        for program in shared:
            breaks, corrected = compare(program, release, old[program.name], new[program.name])
            problems[program.name] += breaks
            equal += not (breaks or corrected)
            for text in sorted(corrected):
                print(f"corrected since {release}: {program.name}: {text}")
        print(f"{equal} of {len(shared)} programs are equal on {release} and on this tree", flush=True)
    broken = {name: found for name, found in problems.items() if found}
    for name, found in broken.items():
        print("\n    ".join([f"BROKEN: {name}", *found]))
    if broken:
        sys.exit(f"{len(broken)} of {len(programs)} programs are broken. Their output is in {directory}")
    shutil.rmtree(directory)


def _release(text):
    version, _, built = text.partition("=")
    if not re.fullmatch(r"\d+\.\d+\.\d+", version) or not Path(built, "bin/evershard").exists():
        raise argparse.ArgumentTypeError(f"{text!r} is not a version and a directory with bin/evershard")
    return version, Path(built).resolve()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("releases", nargs="*", type=_release, metavar="VERSION=DIRECTORY", help="a built release")
    parser.add_argument("--only", default="", metavar="PATTERN", help="a regular expression for the programs' names")
    options = parser.parse_args()
    main(dict(options.releases), options.only)
