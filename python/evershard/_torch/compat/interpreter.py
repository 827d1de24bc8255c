"""What released behaviour needs from the stack, bytecode and heap. New features take an argument instead.

Functions that depend on how code is compiled answer only if `IS_KNOWN`. The others use documented interfaces alone.
"""

from __future__ import annotations

import contextlib
import dis
import gc
import inspect
import itertools
import signal
import sys
from collections.abc import Callable, Iterator
from types import FrameType, TracebackType
from typing import Any

#: python/tests/_torch/test_interpreter.py has passed up to this version. A later one runs `failed_tests` at the import.
_TESTED = (3, 15)
#: Instructions that raise an exception again, and add nothing to its traceback.
_RERAISING = ("RERAISE", "RAISE_VARARGS", "END_ASYNC_FOR", "CLEANUP_THROW")


def _callers() -> Iterator[FrameType]:
    """The frames above the function that has called into this module, innermost first."""
    frame = sys._getframe(2).f_back
    while frame is not None:
        yield frame
        frame = frame.f_back


def consumers() -> list[FrameType]:
    """The frames that drive the calling generator: other generators, such as a progress bar, and then a function."""
    frames = []
    for frame in _callers():
        frames.append(frame)
        if not frame.f_code.co_flags & inspect.CO_GENERATOR:
            break
    return frames


def is_raising(frames: list[FrameType]) -> bool:
    """Whether an exception in these `consumers` closes the generator, and not a ``break``. Needs `IS_KNOWN`.

    `Run` must commit at a ``break``: next, a rank may enter a collective or read what ``after_step`` computes, and
    neither calls this package. It must not commit at an exception, because the step may be incomplete.
    """
    instructions = {frame: dis.opname[frame.f_code.co_code[frame.f_lasti]] for frame in frames}
    if instructions[frames[-1]] == "POP_TOP":
        return False
    # islice() and zip() end a loop in an instruction that can also raise. Exceptions that were caught do not count.
    return any(
        (one.tb_lasti == one.tb_frame.f_lasti or instructions[one.tb_frame] in _RERAISING)
        and not any(isinstance(error, GeneratorExit) for error in gc.get_referrers(one))
        for one in gc.get_referrers(*frames)
        if isinstance(one, TracebackType)
    )


def may_reset(iterator: Any) -> bool | None:
    """Whether its ``__iter__`` does more than return it; None if unknown. If not, a pipeline keeps its early batch."""
    code = getattr(getattr(type(iterator), "__iter__", None), "__code__", None)
    return code is not None and (bool(code.co_names) if IS_KNOWN else None)


def enclosing_node(kind: type) -> Any:
    """The running autograd node of this class, if any. Reentrant checkpointing announces no nested pass."""
    for frame in _callers():
        if frame.f_code.co_name.startswith("apply") and isinstance(frame.f_locals.get("self"), kind):
            return frame.f_locals["self"]
    return None


def is_exporting() -> bool:
    """Whether Hugging Face's ``save_pretrained()`` is running. It has no hook, and missing rows load at random.

    sentence-transformers also calls it ``save()``.
    """
    calls = {(str(one.f_globals.get("__name__")).partition(".")[0], one.f_code.co_name) for one in list(_callers())}
    return ("sentence_transformers", "save") in calls or any(name == "save_pretrained" for _, name in calls)


def is_loading_hub_model() -> bool:
    """Whether ``from_pretrained()`` of huggingface_hub is running. It loads a new model, and ignores missing keys."""
    calls = {(one.f_globals.get("__name__"), one.f_code.co_name) for one in list(_callers())}
    return ("huggingface_hub.hub_mixin", "from_pretrained") in calls


def live_objects(is_wanted: Callable[[Any], bool]) -> dict[int, Any]:
    """By id, except for those that existed at a ``gc.freeze()``. No hook sees the creation of these objects:

    * optimizers that are older than this package's import, and would update a table a second time;
    * loaders that a restarted script builds before its loops. They continue from their state, while a loader that
      an epoch builds starts afresh. A commit cannot record which kind the next epoch will use.
    """
    return {id(one): one for one in gc.get_objects() if is_wanted(one)}


_SCRIPT = """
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
#: A loop and its body. The first ones end without an exception.
_BREAKING = (
    ("batches()", "break"),
    ("batches()", "return kept"),
    ("enumerate(batches())", "with contextlib.nullcontext(): break"),
    ("itertools.islice(batches(), 2)", "pass"),
    ("zip(range(2), batches())", "pass"),
)
_RAISING = (
    ("batches()", "1 / 0"),
    ("batches()", "(lambda: 1 / 0)()"),
    ("batches()", "[1 / n for n in (1, 0)]"),
    ("batches()", "raise ZeroDivisionError"),
    ("batches()", "signal.default_int_handler(2, None)"),
    ("batches()", "with contextlib.nullcontext(): 1 / 0"),
    ("batches()", "try: 1 / 0\nfinally: len(kept)"),
    ("batches()", "try: 1 / 0\nexcept KeyError: pass"),
    ("batches()", "try: 1 / 0\nexcept Exception as error: raise"),
    ("zip((1 / n for n in (1, 0)), batches())", "pass"),
    ("(one for one in batches())", "1 / 0"),
)


def failed_tests() -> list[str]:
    """What this package would misjudge on this interpreter."""
    cases = [*((*case, False) for case in _BREAKING), *((*case, True) for case in _RAISING)]
    failed = [f"for _ in {loop}: {body}" for loop, body, expected in cases if _judged(loop, body) != [expected]]
    names = [method.__code__.co_names for method in (lambda self: self, lambda self: self.rewound())]
    failed += ["the names in __iter__"] * (names != [(), ("rewound",)])
    inner = iter([0])
    outer = (enumerate(inner), itertools.islice(inner, 1), itertools.cycle(inner))
    return failed + [f"the source of {one}" for one in outer if inner not in gc.get_referents(one)]


def _judged(loop: str, body: str) -> list[bool]:
    """The answers of `is_raising` when this loop ends."""

    def batches() -> Iterator[int]:
        try:
            yield from range(9)
        except GeneratorExit:
            answers.append(is_raising(consumers()))

    answers: list[bool] = []
    names = {"contextlib": contextlib, "itertools": itertools, "signal": signal, "batches": batches, "kept": []}
    exec(_SCRIPT.format(loop, body.replace("\n", "\n" + " " * 12)) + "script()", names)
    return answers


def _passes_tests() -> bool:
    try:
        return not failed_tests()
    except (AttributeError, LookupError, TypeError, ValueError):
        return False


IS_KNOWN = sys.implementation.name == "cpython" and (sys.version_info[:2] <= _TESTED or _passes_tests())
