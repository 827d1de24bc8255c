"""Runs the programs of corpus/ on the previous release and on this tree, and compares their outcomes.

Each side has its own package and servers. This tree's are the package that Python imports, and EVERSHARD_BIN.
A program must have its right values on this tree. Its values, stored models, files and exit code may differ from the
release's only as an upgrade step in the changelog says. Warnings are not compared.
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


def compare(program, changelog, theirs, ours):
    """Returns the differences that are breaks, and the upgrade steps that explain the others."""
    breaks = []
    steps = set()
    old = _fields(theirs)
    new = _fields(ours)
    # No upgrade step excuses a program that fails on this tree.
    intended = [] if ours["faults"] else [one for one in program.differences if one.is_in(changelog)]
    for field in {**old, **new}:
        if field in old and field in new and old[field] == new[field]:
            continue
        reasons = {one.upgrade_step for one in intended if one.covers(field, has_failed=bool(theirs["faults"]))}
        steps |= reasons
        if not reasons:
            breaks.append(f"{field} was {old.get(field, 'absent')}, and is {new.get(field, 'absent')}")
    if theirs["faults"] and not (ours["faults"] or breaks or steps):
        steps = {one.upgrade_step for one in intended}
        breaks += [] if steps else [f"no upgrade step says why, in the release, {theirs['faults'][0]}"]
    return breaks, steps


def _fields(outcome):
    return {**outcome["values"], "files": outcome["files"], "exit_code": outcome["exit_code"]}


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


def main(version, built, pattern):
    programs = select(pattern)
    shared = [one for one in programs if one.runs_on(version)]
    changelog = corpus.CHANGELOG.read_text()
    directory = Path(tempfile.mkdtemp(prefix="corpus-"))
    new = record(directory / "tree", programs, {})
    old = record(directory / version, shared, {"PYTHONPATH": str(built), "EVERSHARD_BIN": str(built / "bin/evershard")})
    problems = {name: list(outcome["faults"]) for name, outcome in new.items()}
    equal = 0
    for program in shared:
        breaks, steps = compare(program, changelog, old[program.name], new[program.name])
        problems[program.name] += breaks
        equal += not (breaks or steps)
        for step in sorted(steps):
            print(f"differs as intended: {program.name}: {step}")
    print(f"{equal} of {len(shared)} programs are equal on {version} and on this tree", flush=True)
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
    parser.add_argument("release", type=_release, metavar="VERSION=DIRECTORY", help="the built previous release")
    parser.add_argument("--only", default="", metavar="PATTERN", help="a regular expression for the programs' names")
    options = parser.parse_args()
    main(*options.release, options.only)
