"""Reads tests/tiers.toml for the test scripts and for pytest, and checks that every test is in a tier."""

from __future__ import annotations

import argparse
import ast
import dataclasses
import json
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from xml.etree import ElementTree

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib  # pytest depends on it.

ROOT = Path(__file__).resolve().parents[1]
TIERS = ("core", "gate", "long")


@dataclasses.dataclass(frozen=True)
class Tiers:
    """The lists of tests/tiers.toml. A Rust test is named ``BINARY TEST``, and a Python test ``FILE::TEST``."""

    core_packages: list[str]
    core_python: list[str]
    long_rust: list[str]
    long_python: list[str]
    samples: list[str]
    not_tests: list[str]
    elsewhere: dict[str, list[str]]

    def of_python(self, test: str) -> str:
        if any(_names_python(entry, test) for entry in self.long_python):
            return "long"
        if test not in self.samples and any(test.startswith(f"{_function_of(one)}[") for one in self.samples):
            return "long"
        if any(_names_python(entry, test) for entry in self.core_python):
            return "core"
        return "gate"

    def missing_samples(self, collected: list[str]) -> list[str]:
        """Those whose function has only other cases. The gate would run none of them."""
        functions = set(map(_function_of, collected))
        return sorted(one for one in set(self.samples) - set(collected) if _function_of(one) in functions)

    def python_files(self, tier: str) -> list[str]:
        """What pytest has to collect. Importing all test files takes many seconds."""
        if tier == "gate":
            return ["python/tests"]
        entries = self.core_python if tier == "core" else [*self.long_python, *self.samples]
        return sorted({f"python/tests/{entry.partition('::')[0]}" for entry in entries})

    def rust_filter(self, tier: str) -> str:
        """The tier as a filter expression of nextest."""
        core = " or ".join(f"binary_id(={package})" for package in self.core_packages)
        long = " or ".join(_as_filter(entry) for entry in self.long_rust)
        return {"core": core, "long": long, "gate": f"not ({core} or {long})"}[tier]


def read(root: Path = ROOT) -> Tiers:
    lists = tomllib.loads((root / "tests/tiers.toml").read_text())
    return Tiers(
        core_packages=lists["core"]["packages"],
        core_python=lists["core"]["python"],
        long_rust=lists["long"]["rust"],
        long_python=lists["long"]["python"],
        samples=lists["long"]["samples"],
        not_tests=lists["not_tests"],
        elsewhere=lists["elsewhere"],
    )


def _names_python(entry: str, test: str) -> bool:
    """An entry is a file, a function with all its parameters, or one case."""
    return test == entry or test.startswith((f"{entry}::", f"{entry}["))


def _function_of(case: str) -> str:
    return case.partition("[")[0]


def _as_filter(entry: str) -> str:
    binary, test = entry.split()
    return f"(binary_id(={binary}) and test(#{test}))"


def rust_problems(tiers: Tiers, every: set[str], selected: dict[str, set[str]]) -> Iterator[str]:
    """`every` has all Rust tests, ignored ones too, and `selected` those that each tier runs."""
    for test in sorted(every - set(tiers.not_tests)):
        found = [tier for tier in TIERS if test in selected[tier]]
        if len(found) != 1:
            yield f"{test} is in {' and '.join(found) or 'no tier'}"
    for entry in [*tiers.long_rust, *tiers.not_tests]:
        if not any(fnmatchcase(test, entry) for test in every):
            yield f"no test is named {entry}"


def gate_problems(gate: set[str], root: Path = ROOT) -> Iterator[str]:
    """The gate, which includes the core, must run each mutant's test, and a test of each row of the fault matrix."""
    script = (root / "scripts/mutants.sh").read_text()
    for line in script.partition('MUTANTS="\\\n')[2].partition('"')[0].split("\n"):
        mutant, binary, test = line.split()
        if f"{binary} {test}" not in gate:
            yield f"the gate lacks the test of the mutant {mutant}: {binary} {test}"

    rows: dict[str, list[str]] = {}
    for line in (root / "tests/fault-matrix.txt").read_text().splitlines():
        if not line.startswith("#"):
            row, binary, test = line.split()
            rows.setdefault(row, []).extend([f"{binary} {test}", f"{binary} *::{test}"])
    for row, patterns in rows.items():
        if not any(fnmatchcase(test, pattern) for pattern in patterns for test in gate):
            yield f"the gate has no test of row {row} of the fault matrix"


def python_problems(tiers: Tiers, files: Iterable[str], root: Path = ROOT) -> Iterator[str]:
    """pytest gives a tier to the tests of python/tests/**/test_*.py. Every other file with tests needs a target."""
    workflow = (root / ".github/workflows/ci.yml").read_text()
    for target in tiers.elsewhere:
        if target not in re.findall(r"[\w-]+", workflow):
            yield f"the workflow does not run `make {target}`"

    patterns = ["python/tests/test_*.py", "python/tests/*/test_*.py"]
    patterns += [pattern for own in tiers.elsewhere.values() for pattern in own]
    for file in files:
        is_run = any(fnmatchcase(file, pattern) for pattern in patterns)
        if not is_run and "tests" in Path(file).parts and _tests_in(root / file):
            yield f"{file} has tests, but is in no tier"

    for entry in [*tiers.core_python, *tiers.long_python, *tiers.samples]:
        file, _, test = entry.partition("::")
        defined = _tests_in(root / "python/tests" / file)
        if not defined or (test and _function_of(test) not in defined):
            yield f"no test is named {entry}"


def _tests_in(path: Path) -> set[str]:
    if not path.is_file():
        return set()
    functions = [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.FunctionDef)]
    return {function.name for function in functions if function.name.startswith("test_")}


def _listed(command: list[str], *options: str) -> set[str]:
    """The tests that this `cargo nextest list` selects."""
    output = subprocess.check_output([*command, "--cargo-quiet", "--message-format=json", *options], timeout=3600)
    return {
        f"{binary} {test}"
        for binary, suite in json.loads(output)["rust-suites"].items()
        for test, case in suite["testcases"].items()
        if case["filter-match"]["status"] == "matches"
    }


def check(tiers: Tiers, nextest_list: list[str]) -> list[str]:
    every = _listed(nextest_list, "--run-ignored=all")
    selected = {tier: _listed(nextest_list, "-E", tiers.rust_filter(tier)) for tier in TIERS}
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.py"]
    files = subprocess.check_output(command, cwd=ROOT, text=True, timeout=60).splitlines()
    return [
        *rust_problems(tiers, every, selected),
        *gate_problems(selected["core"] | selected["gate"]),
        *python_problems(tiers, files),
    ]


def slowest(count: int, reports: Iterable[str]) -> list[str]:
    """The slowest tests of these JUnit reports."""
    cases = [case for report in reports for case in ElementTree.parse(report).iter("testcase")]
    times = [(float(case.get("time", 0)), f"{case.get('classname')} {case.get('name')}") for case in cases]
    return [f"{seconds:7.1f}  {test}" for seconds, test in sorted(times, reverse=True)[:count]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("packages", help="the packages whose unit tests are in the core")
    commands.add_parser("files", help="a tier's Python files").add_argument("tier", choices=TIERS)
    commands.add_parser("filter", help="a tier's Rust tests, for nextest").add_argument("tier", choices=TIERS)
    checking = commands.add_parser("check", help="fail if a test is in no tier, or the gate lacks one that it needs")
    checking.add_argument("nextest_list", nargs=argparse.REMAINDER)
    timing = commands.add_parser("slowest", help="the slowest tests of JUnit reports")
    timing.add_argument("count", type=int)
    timing.add_argument("reports", nargs="+")
    arguments = parser.parse_args()

    tiers = read()
    if arguments.command == "packages":
        print("\n".join(tiers.core_packages))
    elif arguments.command == "files":
        print("\n".join(tiers.python_files(arguments.tier)))
    elif arguments.command == "filter":
        print(tiers.rust_filter(arguments.tier))
    elif arguments.command == "slowest":
        print("\n".join(slowest(arguments.count, arguments.reports)))
    elif problems := check(tiers, arguments.nextest_list):
        sys.exit("\n".join(f"tests/tiers.toml: {problem}" for problem in problems))


if __name__ == "__main__":
    main()
