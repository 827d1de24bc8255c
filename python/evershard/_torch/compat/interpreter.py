"""What released behaviour needs from the stack, bytecode and heap. New features take an argument instead.

Functions that depend on how code is compiled answer only if `IS_KNOWN`. The others use documented interfaces alone.
"""

from __future__ import annotations

import dis
import gc
import inspect
import sys
from collections.abc import Callable, Iterator
from types import FrameType, TracebackType
from typing import Any

#: Add a version when python/tests/test_interpreter.py passes on it.
IS_KNOWN = sys.implementation.name == "cpython" and sys.version_info[:2] <= (3, 15)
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
