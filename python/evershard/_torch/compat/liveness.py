"""Finds a script's temporaries: the variables that it assigns before it reads them again, such as ``loss``.

A restart does not need them. This is the usual data-flow analysis on the result of `dis`. An unknown instruction that
names a variable counts as a read, so a doubt keeps the variable.
"""

from __future__ import annotations

import bisect
import dis
import functools
import inspect
from collections.abc import Iterator
from types import CodeType, FrameType

from evershard._torch.compat import interpreter

_JUMPS = frozenset({*dis.hasjrel, *dis.hasjabs})
_ENDS = frozenset({"RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE"})
_GOTOS = frozenset({"JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD_NO_INTERRUPT"})
_SETUPS = frozenset({"SETUP_FINALLY", "SETUP_WITH", "SETUP_ASYNC_WITH"})
#: These functions can read any variable.
_REFLECTING = frozenset({"locals", "globals", "eval", "exec"})
#: The beginnings of the instructions that change no object.
_IDLE: tuple[str, ...] = ("LOAD_", "STORE_FAST", "STORE_NAME", "UNPACK_", "POP_", "PUSH_NULL", "COMPARE_OP", "IS_OP")
_IDLE += ("TO_BOOL", "UNARY_", "BINARY_", "BUILD_", "FORMAT_", "CONVERT_VALUE", "JUMP_", "NOT_TAKEN", "KW_NAMES")
_IDLE += ("CONTAINS_OP", "PRECALL", "COPY", "SWAP", "NOP", "EXTENDED_ARG")
#: Nor do the functions and methods with these names.
_IDLE_CALLS = {"int", "float", "bool", "str", "len", "min", "max", "abs", "round", "print", "item", "to", "cuda"}
_IDLE_CALLS |= {"time", "monotonic", "perf_counter", "now", "exists", "is_set"}


def is_idle_between(code: CodeType, start: int, end: int) -> bool:
    """Whether a function that has gone from one offset to the other has only tested and assigned variables."""
    steps = list(dis.get_instructions(code))
    # A frame may point to the cache behind an instruction.
    end = max(step.offset for step in steps if step.offset <= end)
    passed = [step for step in steps if start < step.offset < end]
    is_repeated = any(step.opcode in _JUMPS and start < step.argval <= end <= step.offset for step in steps)
    is_in_place = any(step.opname == "BINARY_OP" and step.argrepr.endswith("=") for step in passed)
    named = [step.opcode in dis.hasname and step.argval in _IDLE_CALLS for step in passed]
    # In ``time.time()``, only the second name is called.
    idle_calls = sum(is_named and not is_followed for is_named, is_followed in zip(named, [*named[1:], False]))
    others = [step.opname for step in passed if not step.opname.startswith(_IDLE)]
    are_idle = len(others) <= idle_calls and all(name.startswith("CALL") for name in others)
    return start < end and are_idle and not (is_repeated or is_in_place)


def temporaries(frame: FrameType) -> frozenset[str]:
    """At the frame's present instruction."""
    code = frame.f_code
    is_program = frame.f_globals.get("__name__") == "__main__" and frame.f_globals.get("__file__") == code.co_filename
    # Other code, such as a notebook's next cell, may read the globals of anything else.
    if not (interpreter.IS_KNOWN and passes_test()) or not (code.co_flags & inspect.CO_OPTIMIZED or is_program):
        return frozenset()
    return _flow_of(code).dead_at(frame.f_lasti)


@functools.cache
def passes_test() -> bool:
    """Whether the analysis is right for a sample on this Python."""

    def sample(items: list[str], total: int, last: int, printed: int) -> int:
        for item in items:
            try:
                last = int(item)
            except ValueError:
                print(printed)
            square = last * last
            total += square
        return total

    loop = next(step.offset for step in dis.get_instructions(sample) if step.opname == "FOR_ITER")
    return _Flow(sample.__code__).dead_at(loop) == {"items", "item", "square"}


@functools.lru_cache(maxsize=64)
def _flow_of(code: CodeType) -> _Flow:
    return _Flow(code)


class _Flow:
    """Sets of variables are the bits of an integer."""

    def __init__(self, code: CodeType):
        steps = list(dis.get_instructions(code))
        self._offsets = [step.offset for step in steps]
        self._bits: dict[str, int] = {}
        uses = [self._uses_of(step) for step in steps]
        following = [self._following(steps, at, "suppress" in code.co_names) for at in range(len(steps))]
        handlers = self._handlers(code, steps)
        self._live = [0] * len(steps)
        is_settled = False
        while not is_settled:
            is_settled = True
            for at in reversed(range(len(steps))):
                read, assigned = uses[at]
                later = functools.reduce(int.__or__, map(self._live.__getitem__, following[at]), 0)
                caught = functools.reduce(int.__or__, map(self._live.__getitem__, handlers[at]), 0)
                if (live := read | caught | (later & ~assigned)) != self._live[at]:
                    self._live[at] = live
                    is_settled = False
        #: Those that another function may read at any time.
        self._shared = self._mask((*code.co_cellvars, *code.co_freevars))
        if not code.co_flags & inspect.CO_OPTIMIZED:
            self._shared |= self._mask(tuple(_globals_read_in(code)))
        # The script may keep the result of globals() in a variable.
        calls = [step for step in steps if step.opname not in ("PRECALL", "PUSH_NULL", "EXTENDED_ARG")]
        if any(_reflects(one) and last.opname.startswith("STORE_") for one, last in zip(calls, calls[2:])):
            self._shared = -1

    def dead_at(self, offset: int) -> frozenset[str]:
        live = self._shared | self._live[max(bisect.bisect_right(self._offsets, offset) - 1, 0)]
        return frozenset(name for name, bit in self._bits.items() if not live & bit)

    def _mask(self, names: tuple[str, ...]) -> int:
        return sum(self._bits.setdefault(name, 1 << len(self._bits)) for name in set(names))

    def _uses_of(self, step: dis.Instruction) -> tuple[int, int]:
        """The variables that it reads, and those that it assigns."""
        if _reflects(step):
            return -1, 0
        if "FAST" not in step.opname and step.opname not in ("LOAD_NAME", "STORE_NAME", "DELETE_NAME"):
            return (self._mask((step.argval,)) if step.opname == "LOAD_GLOBAL" else 0), 0
        names = step.argval if isinstance(step.argval, tuple) else (step.argval,)
        if step.opname in ("STORE_FAST", "STORE_NAME", "STORE_FAST_STORE_FAST"):
            return 0, self._mask(names)
        if step.opname == "STORE_FAST_LOAD_FAST":
            return self._mask(names[1:]) & ~self._mask(names[:1]), self._mask(names[:1])
        return self._mask(names), 0

    def _following(self, steps: list[dis.Instruction], at: int, may_suppress: bool) -> list[int]:
        """Leaves out the ways that only an exception takes. Few ``with`` blocks swallow one."""
        step = steps[at]
        is_last = step.opname in _ENDS | _GOTOS or (step.opname == "WITH_EXCEPT_START" and not may_suppress)
        found = [at + 1] if at + 1 < len(steps) and not is_last else []
        if step.opcode in _JUMPS and not step.opname.startswith("SETUP_"):
            found.append(bisect.bisect_left(self._offsets, step.argval))
        return found

    def _handlers(self, code: CodeType, steps: list[dis.Instruction]) -> list[list[int]]:
        """For each instruction: where its exceptions lead. Python 3.10 has instructions in place of a table."""
        spans = [(step.offset, step.argval, step.argval) for step in steps if step.opname in _SETUPS]
        spans += [(one.start, one.end, one.target) for one in getattr(dis.Bytecode(code), "exception_entries", ())]
        found: list[list[int]] = [[] for _ in steps]
        for span in spans:
            start, end, target = (bisect.bisect_left(self._offsets, offset) for offset in span)
            for at in range(start, end):
                found[at].append(target)
        return found


def _reflects(step: dis.Instruction) -> bool:
    return step.opname in ("LOAD_GLOBAL", "LOAD_NAME") and step.argval in _REFLECTING


def _globals_read_in(code: CodeType) -> Iterator[str]:
    """By the functions and classes inside it."""
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            reads = (step for step in dis.get_instructions(inner) if step.opname in ("LOAD_GLOBAL", "LOAD_NAME"))
            yield from (step.argval for step in reads)
            yield from _globals_read_in(inner)
