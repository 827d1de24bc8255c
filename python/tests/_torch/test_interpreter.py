"""What compat/ concludes from bytecode and the heap. It needs only pytest, so that any Python can run it:

python -m pytest --noconftest python/tests/_torch/test_interpreter.py
"""

import gc
import itertools
import random
import runpy
import sys
import threading
import types
from pathlib import Path

import pytest

COMPAT = Path(__file__).parents[2] / "evershard/_torch/compat"


def loaded(name):
    return types.SimpleNamespace(**runpy.run_path(str(COMPAT / name)))


interpreter = loaded("interpreter.py")
iterators = loaded("iterators.py")


def test_only_an_exception_that_leaves_the_loop_counts():
    assert interpreter.failed_tests() == []


def test_a_later_python_is_known_if_it_passes_the_self_test(monkeypatch):
    monkeypatch.setattr(sys, "version_info", (3, 99))
    assert loaded("interpreter.py").IS_KNOWN
    monkeypatch.setattr(gc, "get_referrers", lambda *_: [])
    assert not loaded("interpreter.py").IS_KNOWN


def passed_on(items):
    for item in items:  # noqa: UP028
        yield item


def delegated(items, is_quiet=True):
    if is_quiet:
        yield from items
    for item in items:
        yield print(item)


def doubled(items):
    for item in items:
        yield from (item, item)


def drained(items):
    for _ in items:
        pass
    yield


class Reader:
    def __init__(self, items):
        self.items = items

    def __iter__(self):
        return self

    def __next__(self):
        return next(self.items)


@pytest.mark.parametrize(
    "wrap, expected",
    [
        (lambda items: itertools.islice(passed_on(enumerate(items)), 3), [("enumerate", True), ("islice", True)]),
        (lambda items: enumerate(Reader(zip(items, "ab"))), [("zip", True), ("enumerate", True)]),
        (lambda items: enumerate(filter(None, items)), [("filter", True), ("enumerate", False)]),
        (lambda items: enumerate(delegated(items)), [("enumerate", True)]),
        (lambda items: enumerate(doubled(items)), [("enumerate", False)]),
        (lambda items: enumerate(drained(items)), []),
    ],
)
def test_the_wrappers_of_a_running_generator_are_found(wrap, expected):
    def source():
        wrappers = iterators.wrappers_of(iterators.readers(iterators.stack(threading.get_ident())))
        found.extend((type(one.iterator).__name__, one.is_in_step) for one in wrappers)
        yield 1

    found = []
    for _ in wrap(source()):
        break
    assert found == expected and iterators.can_count()


def test_an_iterator_in_a_variable_is_shared():
    named = iter("ab")
    assert [iterators.is_shared(zip(named, "ab"), at) for at in range(2)] == [True, False]
    assert [iterators.is_shared(itertools.islice(one, 1), 0) for one in (named, "ab")] == [True, False]


@pytest.mark.parametrize("size", [0, 3, 9, 40, 3000])
def test_a_restored_set_yields_the_same_items(size):
    pytest.importorskip("numpy")
    sets, dice = loaded("sets.py"), random.Random(size)
    first, second = {dice.randrange(10**6) for _ in range(size)}, {"other"}
    [first.pop() for _ in range(size // 2)]
    sets.fill(second, [int(str(one)) for one in first], sets.layout_of(first))
    for number in dice.sample(range(10**6), 3 * size):
        first.add(number), second.add(number)
        assert number % 3 or first.pop() == second.pop()
    assert list(first) == list(second) and first == second and sets.is_supported()


def test_an_iter_method_that_only_returns_the_iterator_resets_nothing():
    kinds = [type("Loader", (), {"__iter__": one}) for one in (lambda self: self, lambda self: self.rewound())]
    assert [interpreter.may_reset(one) for one in (iter([]), kinds[0](), kinds[1]())] == [False, False, True]
