"""The command line of all benchmarks: `python python/bench NAME [OPTION...]`.

A benchmark is a module whose docstring is its help, and whose `options(add)` declares its flags. It has either
`run(args)`, or `CASES`: such functions by name, of which those in `OPTIONAL` run only on request.
"""

from __future__ import annotations

import argparse
import importlib
import io
import sys
from collections.abc import Callable

import report

NAMES = ["peers", "growth", "storage", "failover", "scale", "elastic", "large", "training", "top-k", "sharing"]
NAMES += ["torch-modules", "steps", "slack", "increments", "checkpoint-cost", "text-import", "stream", "follow"]
NAMES += ["network", "ageing", "mirror", "frozen", "restart", "accuracy", "compare", "page", "wide", "models"]
NAMES += ["values", "commits", "device-counts", "diff"]
#: `ArgumentParser.add_argument`.
Add = Callable[..., object]
Args = argparse.Namespace


class UsageError(argparse.ArgumentTypeError):
    """Ends the program with the usage and exit code 2."""


def positive(text: str) -> float:
    if not float(text) > 0:
        raise UsageError(f"expected a number above 0, not {text}")
    return float(text)


def count(text: str) -> int:
    positive(text)
    return int(text)


def check_names(given: list[str], known: list[str]) -> list[str]:
    if unknown := set(given) - set(known):
        raise UsageError(f"unknown name {min(unknown)!r}; choose from {', '.join(known)}")
    return given


def names(known: list[str]) -> Callable[[str], list[str]]:
    """The type of an option with comma-separated names."""
    return lambda text: check_names(text.split(","), known)


def main(name: str = "--help", *words: str) -> None:
    parser = argparse.ArgumentParser("python/bench", description="Runs a benchmark. NAME --help describes it.")
    parser.add_argument("name", choices=NAMES)
    parser.parse_args([name.replace("_", "-")])
    module = importlib.import_module(name.replace("-", "_"))
    layout = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(f"python/bench {name}", description=module.__doc__, formatter_class=layout)
    if cases := getattr(module, "CASES", {}):
        parser.add_argument("cases", nargs="*", metavar="CASE", help="cases to run, given before the options")
    module.options(parser.add_argument)
    args = parser.parse_args(words)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    print(report.machine())
    default = [case for case in cases if case not in getattr(module, "OPTIONAL", ())]
    try:
        for run in [cases[case] for case in check_names(args.cases or default, list(cases))] if cases else [module.run]:
            run(args)
    except UsageError as error:
        parser.error(str(error))
