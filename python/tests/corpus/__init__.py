"""Whole programs that follow the manual, and so must keep working. README.md says how to add one."""

import dataclasses
import functools
import importlib
import importlib.util
import pkgutil
from collections.abc import Callable
from pathlib import Path

CHANGELOG = Path(__file__).parents[3] / "CHANGELOG.md"


@dataclasses.dataclass(frozen=True)
class Difference:
    """An intended difference from the previous release."""

    #: A quotation from the first "Upgrade steps" section of the changelog.
    upgrade_step: str
    #: The names of the values that may differ, or "files" and "exit_code". By default everything may, but only if the
    #: release fails the program.
    fields: tuple = ()
    #: Limits it to these entries of `each`.
    only: tuple = ()

    def covers(self, field, has_failed):
        return field in self.fields if self.fields else has_failed

    def is_in(self, changelog):
        """Whether the newest upgrade steps in this text have the quotation. Line breaks do not matter."""
        newest = changelog.split("\n## ")[1]
        steps = newest.partition("\n### Upgrade steps\n")[2].partition("\n### ")[0]
        quotation = " ".join(self.upgrade_step.split())
        return bool(quotation) and quotation in " ".join(steps.split())


@dataclasses.dataclass(frozen=True)
class Program:
    name: str
    function: Callable
    is_quick: bool
    since: str
    needs: tuple
    differences: tuple

    def runs_on(self, release):
        return _numbers(release) >= _numbers(self.since)

    def missing_modules(self):
        return [one for one in self.needs if importlib.util.find_spec(one) is None]


_PROGRAMS = {}


def program(*, quick=False, each=None, since="0.10.0", needs=(), differences=()):
    """Adds a function to the corpus, under the name ``FILE.FUNCTION``, or ``FILE.FUNCTION-CASE`` for each case."""
    cases = {"": {}} if each is None else each
    quick_cases = list(cases) * quick if isinstance(quick, bool) else quick
    unknown = set(quick_cases).union(*(one.only for one in differences)).difference(cases)
    assert not unknown, f"each= lacks {sorted(unknown)}"

    def add(function):
        stem = f"{function.__module__.partition('.')[2]}.{function.__name__}"
        for case, arguments in cases.items():
            name = f"{stem}-{case}" if case else stem
            assert name not in _PROGRAMS, f"two programs are named {name}"
            own = tuple(one for one in differences if not one.only or case in one.only)
            bound = functools.partial(function, **arguments)
            _PROGRAMS[name] = Program(name, bound, case in quick_cases, since, tuple(needs), own)
        return function

    return add


def programs():
    """All of them, by name."""
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
    return dict(sorted(_PROGRAMS.items()))


def _numbers(release):
    return tuple(map(int, release.split(".")))
