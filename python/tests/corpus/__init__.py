"""Whole programs that must keep working in every release. README.md says how to add one."""

import dataclasses
import functools
import importlib
import importlib.util
import pkgutil
from collections.abc import Callable


@dataclasses.dataclass(frozen=True)
class Correction:
    """A wrong result of some releases, and so a deliberate difference from them."""

    #: Separated by spaces.
    releases: str
    what: str
    #: The names of the values that may differ, or "files", "warnings" and "exit_code". By default everything may, but
    #: only if the release fails the program.
    fields: tuple = ()
    #: Limits it to these entries of `each`.
    only: tuple = ()

    def covers(self, release, field, has_failed):
        return release in self.releases.split() and (field in self.fields if self.fields else has_failed)


@dataclasses.dataclass(frozen=True)
class Program:
    name: str
    function: Callable
    is_quick: bool
    since: str
    needs: tuple
    corrections: tuple

    def runs_on(self, release):
        return _numbers(release) >= _numbers(self.since)

    def missing_modules(self):
        return [one for one in self.needs if importlib.util.find_spec(one) is None]


_PROGRAMS = {}


def program(*, quick=False, each=None, since="0.6.0", needs=(), corrections=()):
    """Adds a function to the corpus, under the name ``FILE.FUNCTION``, or ``FILE.FUNCTION-CASE`` for each case."""
    cases = {"": {}} if each is None else each
    quick_cases = list(cases) * quick if isinstance(quick, bool) else quick
    unknown = set(quick_cases).union(*(one.only for one in corrections)).difference(cases)
    assert not unknown, f"each= lacks {sorted(unknown)}"

    def add(function):
        stem = f"{function.__module__.partition('.')[2]}.{function.__name__}"
        for case, arguments in cases.items():
            name = f"{stem}-{case}" if case else stem
            assert name not in _PROGRAMS, f"two programs are named {name}"
            own = tuple(one for one in corrections if not one.only or case in one.only)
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
