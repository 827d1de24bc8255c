"""What compat/interpreter.py concludes from bytecode. It needs only pytest, so that any Python can run it:

    python -m pytest --noconftest python/tests/test_interpreter.py
"""

import contextlib
import itertools
import runpy
import signal
import types
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[1] / "evershard/_torch/compat/interpreter.py"
interpreter = types.SimpleNamespace(**runpy.run_path(str(SOURCE)))
pytestmark = pytest.mark.skipif(not interpreter.IS_KNOWN, reason="the package does not read this Python's bytecode")

SCRIPT = """
def script():
    try:
        for _ in {}:
            try:
                float("n/a")
            except ValueError as error:
                kept.append(error)
            {}
    except (ZeroDivisionError, KeyboardInterrupt):
        pass
"""


@pytest.mark.parametrize(
    "loop, body, is_raising",
    [
        ("batches()", "break", False),
        ("batches()", "return kept", False),
        ("enumerate(batches())", "with nullcontext(): break", False),
        ("islice(batches(), 2)", "pass", False),
        ("zip(range(2), batches())", "pass", False),
        ("batches()", "1 / 0", True),
        ("batches()", "(lambda: 1 / 0)()", True),
        ("batches()", "[1 / n for n in (1, 0)]", True),
        ("batches()", "raise ZeroDivisionError", True),
        ("batches()", "signal.default_int_handler(2, None)", True),
        ("batches()", "with nullcontext(): 1 / 0", True),
        ("batches()", "try: 1 / 0\nfinally: len(kept)", True),
        ("batches()", "try: 1 / 0\nexcept KeyError: pass", True),
        ("batches()", "try: 1 / 0\nexcept Exception as error: raise", True),
        ("zip((1 / n for n in (1, 0)), batches())", "pass", True),
        ("(one for one in batches())", "1 / 0", True),
    ],
)
def test_only_an_exception_that_leaves_the_loop_counts(loop, body, is_raising):
    def batches():
        try:
            yield from range(9)
        except GeneratorExit:
            seen.append(interpreter.is_raising(interpreter.consumers()))

    seen, names = [], {"islice": itertools.islice, "nullcontext": contextlib.nullcontext, "signal": signal}
    names.update(batches=batches, kept=[])
    exec(SCRIPT.format(loop, body.replace("\n", "\n" + " " * 12)), names)
    names["script"]()
    assert seen == [is_raising]


def test_an_iter_method_that_only_returns_the_iterator_resets_nothing():
    kinds = [type("Loader", (), {"__iter__": one}) for one in (lambda self: self, lambda self: self.rewound())]
    assert [interpreter.may_reset(one) for one in (iter([]), kinds[0](), kinds[1]())] == [False, False, True]
