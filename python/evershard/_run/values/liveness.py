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
#: These functions can read any variable.
_REFLECTING = frozenset({"locals", "globals", "eval", "exec"})


def temporaries(frame: FrameType) -> frozenset[str]:
    """At the frame's present instruction."""
    code = frame.f_code
    is_program = frame.f_globals.get("__name__") == "__main__" and frame.f_globals.get("__file__") == code.co_filename
    # Other code, such as a notebook's next cell, may read the globals of anything else.
    if not interpreter.IS_KNOWN or not (code.co_flags & inspect.CO_OPTIMIZED or is_program):
        return frozenset()
    return _flow_of(code).dead_at(frame.f_lasti)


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
        following = [self._following(steps, at) for at in range(len(steps))]
        self._live = [0] * len(steps)
        is_settled = False
        while not is_settled:
            is_settled = True
            for at in reversed(range(len(steps))):
                read, assigned = uses[at]
                later = functools.reduce(int.__or__, map(self._live.__getitem__, following[at]), 0)
                if (live := read | (later & ~assigned)) != self._live[at]:
                    self._live[at] = live
                    is_settled = False
        #: Those that an exception handler or another function may read at any time.
        self._shared = self._mask((*code.co_cellvars, *code.co_freevars))
        if not code.co_flags & inspect.CO_OPTIMIZED:
            self._shared |= self._mask(tuple(_globals_read_in(code)))
        for at in set(range(len(steps))) - _reachable(following):
            self._shared |= uses[at][0] & self._live[at] & ~self._assigned_in_handler(steps, uses, at)
        if any(step.opname in ("LOAD_GLOBAL", "LOAD_NAME") and step.argval in _REFLECTING for step in steps):
            self._shared = -1

    def dead_at(self, offset: int) -> frozenset[str]:
        live = self._shared | self._live[max(bisect.bisect_right(self._offsets, offset) - 1, 0)]
        return frozenset(name for name, bit in self._bits.items() if not live & bit)

    def _mask(self, names: tuple[str, ...]) -> int:
        return sum(self._bits.setdefault(name, 1 << len(self._bits)) for name in set(names))

    def _uses_of(self, step: dis.Instruction) -> tuple[int, int]:
        """The variables that it reads, and those that it assigns."""
        if "_FAST" not in step.opname and step.opname not in ("LOAD_NAME", "STORE_NAME", "DELETE_NAME"):
            return (self._mask((step.argval,)) if step.opname == "LOAD_GLOBAL" else 0), 0
        names = step.argval if isinstance(step.argval, tuple) else (step.argval,)
        if step.opname in ("STORE_FAST", "STORE_NAME", "STORE_FAST_STORE_FAST"):
            return 0, self._mask(names)
        if step.opname == "STORE_FAST_LOAD_FAST":
            return self._mask(names[1:]) & ~self._mask(names[:1]), self._mask(names[:1])
        return self._mask(names), 0

    def _following(self, steps: list[dis.Instruction], at: int) -> list[int]:
        """Leaves out the ways that only an exception takes."""
        step = steps[at]
        found = [at + 1] if at + 1 < len(steps) and step.opname not in _ENDS and step.opname not in _GOTOS else []
        if step.opcode in _JUMPS and not step.opname.startswith("SETUP_"):
            found.append(bisect.bisect_left(self._offsets, step.argval))
        return found

    @staticmethod
    def _assigned_in_handler(steps: list[dis.Instruction], uses: list[tuple[int, int]], at: int) -> int:
        """The variables that are assigned on the only way to this instruction, as ``error`` of ``except ... as``."""
        assigned = 0
        while at and not steps[at].is_jump_target and steps[at - 1].opname not in _ENDS | _GOTOS:
            at -= 1
            assigned |= uses[at][1]
        return assigned


def _reachable(following: list[list[int]]) -> set[int]:
    found = {0}
    waiting = [0]
    while waiting:
        new = set(following[waiting.pop()]) - found
        found |= new
        waiting += new
    return found


def _globals_read_in(code: CodeType) -> Iterator[str]:
    """By the functions and classes inside it."""
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            reads = (step for step in dis.get_instructions(inner) if step.opname in ("LOAD_GLOBAL", "LOAD_NAME"))
            yield from (step.argval for step in reads)
            yield from _globals_read_in(inner)
