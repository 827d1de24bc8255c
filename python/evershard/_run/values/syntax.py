"""What a file's source says about its names: which are timers, which end a loop, and which are filled on demand.

A *key* is a scope and a name. The scope is the function of a local variable, the class of an attribute of ``self``, and
empty for any other name, such as a global, another object's attribute or a constant key of a dict.
"""

from __future__ import annotations

import ast
import collections
import functools
import linecache
import re
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

Key = tuple[str, str]

_CLOCKS = r"(time\.)?(time|monotonic|perf_counter|process_time)(_ns)?|(timeit\.)?default_timer|.*\.((utc)?now|today)"
#: Calls whose result belongs to one process or one moment.
_OF_PROCESS = re.compile(rf"{_CLOCKS}|id|os\.(getpid|open|dup)|.*\.(fileno|data_ptr|exists|is_set)")
_ARITHMETIC = re.compile(r"abs|bool|float|int|max|min|round|.*\.(total_seconds|timestamp)")
_EXITS = re.compile(r"(sys\.|os\._)?exit|quit")
_OPERATIONS = (ast.BinOp, ast.UnaryOp, ast.Compare, ast.BoolOp, ast.IfExp)
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)


class _Scope(NamedTuple):
    function: str = ""
    owner: str = ""
    #: The function's own variables.
    names: Collection[str] = ()
    is_in_loop: bool = False
    #: The tests of the enclosing ``if`` statements, within the innermost loop.
    tests: tuple[ast.expr, ...] = ()


class _Assignment(NamedTuple):
    value: ast.expr
    scope: _Scope
    line: int


class Syntax:
    """The facts of one file."""

    def __init__(self, text: str):
        self.assignments: dict[Key, list[_Assignment]] = collections.defaultdict(list)
        #: Without their scopes.
        self.read: set[str] = set()
        #: Those that are tested to leave a loop, and those that are tested to end the process.
        self.ending_loops: set[Key] = set()
        self.exiting: set[Key] = set()
        #: Those that are assigned if they are None or absent.
        self.lazy: set[Key] = set()
        try:
            self._visit(ast.parse(text), _Scope())
        except (SyntaxError, ValueError, RecursionError):
            self.assignments.clear()
        #: Those that get only constants, and values that follow from a clock or the like.
        self.of_process: set[Key] = set()
        while new := {key for key in self.assignments.keys() - self.of_process if self._is_of_process(key)}:
            self.of_process |= new

    def computes(self, key: Key) -> bool:
        """Whether it gets anything but constants."""
        return any(not isinstance(found.value, ast.Constant) for found in self.assignments.get(key, ()))

    def line_of(self, key: Key) -> int:
        """That of its last assignment of anything but a constant, or 0."""
        stated = (found.line for found in self.assignments.get(key, ()) if not isinstance(found.value, ast.Constant))
        return max(stated, default=0)

    def _visit(self, node: ast.AST, scope: _Scope) -> None:
        if isinstance(node, _FUNCTIONS):
            scope = _Scope(getattr(node, "name", "<lambda>"), scope.owner, _variables_of(node))
        elif isinstance(node, ast.ClassDef):
            scope = scope._replace(owner=node.name)
        elif isinstance(node, (ast.For, ast.While)):
            scope = scope._replace(is_in_loop=True, tests=())
            if isinstance(node, ast.While):
                self.ending_loops.update(_keys_in(node.test, scope))
        elif isinstance(node, ast.If):
            self._visit_condition(node, scope)
            scope = scope._replace(tests=(*scope.tests, node.test))
        elif isinstance(node, (ast.Assign, ast.AugAssign, ast.AnnAssign, ast.NamedExpr)) and node.value is not None:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                self._assign(target, node if isinstance(node, ast.AugAssign) else None, node.value, scope)
        if isinstance(getattr(node, "ctx", None), ast.Load) and (key := _key_of(node, scope)):
            self.read.add(key[1])
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            self.read.add(node.value)
        for child in ast.iter_child_nodes(node):
            self._visit(child, scope)

    def _visit_condition(self, node: ast.If, scope: _Scope) -> None:
        tested = set(_keys_in(node.test, scope))
        for statement in (*node.body, *node.orelse):
            called = statement.value if isinstance(statement, ast.Expr) else getattr(statement, "exc", None)
            name = ast.unparse(getattr(called, "func", called)) if isinstance(called, (ast.Call, ast.Name)) else ""
            if name in ("SystemExit", "KeyboardInterrupt") or _EXITS.fullmatch(name):
                self.exiting |= tested
            elif scope.is_in_loop and isinstance(statement, (ast.Break, ast.Return)):
                self.ending_loops |= tested

    def _assign(self, target: ast.expr, update: ast.AugAssign | None, value: ast.expr, scope: _Scope) -> None:
        if isinstance(target, (ast.Tuple, ast.List)):
            is_pairwise = isinstance(value, ast.Tuple) and len(value.elts) == len(target.elts)
            for at, part in enumerate(target.elts):
                self._assign(part, None, getattr(value, "elts", [])[at] if is_pairwise else ast.Starred(value), scope)
        elif key := _key_of(target, scope):
            # Unlike ``count = 0``, ``count += 1`` is no constant.
            stated = value if update is None else ast.BinOp(target, update.op, value)
            self.assignments[key].append(_Assignment(stated, scope, target.lineno))
            if any(_tests_absence(test, key, scope) for test in scope.tests) or _has_default(value, key, scope):
                self.lazy.add(key)

    def _is_of_process(self, key: Key) -> bool:
        def follows(value: ast.AST, scope: _Scope) -> bool:
            if isinstance(value, ast.Call):
                name = ast.unparse(value.func) if isinstance(value.func, (ast.Name, ast.Attribute)) else ""
                parts = [*value.args, *ast.iter_child_nodes(value.func)] if _ARITHMETIC.fullmatch(name) else []
                return bool(_OF_PROCESS.fullmatch(name)) or any(follows(part, scope) for part in parts)
            if isinstance(value, _OPERATIONS):
                return any(follows(part, scope) for part in ast.iter_child_nodes(value))
            return _key_of(value, scope) in self.of_process

        def is_flag(found: _Assignment) -> bool:
            """One that records a file's existence may also record that the script has acted on it."""
            tests = found.scope.tests[-1:] if key in self.ending_loops or key[0] == found.scope.owner else ()
            return type(getattr(found.value, "value", None)) is bool and any(follows(one, found.scope) for one in tests)

        stated = [found for found in self.assignments[key] if not isinstance(found.value, ast.Constant)]
        if stated:
            return all(follows(found.value, found.scope) for found in stated)
        return any(map(is_flag, self.assignments[key]))


def of_file(path: str) -> Syntax:
    """Empty if the source cannot be read."""
    return _parsed(text_of(path))


def text_of(path: str) -> str:
    return "".join(linecache.getlines(path))


_parsed: Callable[[str], Syntax] = functools.lru_cache(maxsize=64)(Syntax)


def _variables_of(function: ast.AST) -> set[str]:
    names: set[str] = set()
    shared: set[str] = set()
    waiting = list(ast.iter_child_nodes(function))
    while waiting:
        node = waiting.pop()
        if isinstance(node, (ast.Global, ast.Nonlocal)):
            shared.update(node.names)
        elif isinstance(node, ast.arg):
            names.add(node.arg)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)
        elif not isinstance(node, _FUNCTIONS):
            waiting += ast.iter_child_nodes(node)
    return names - shared


def _key_of(node: ast.AST, scope: _Scope) -> Key | None:
    if isinstance(node, ast.Name):
        return scope.function if node.id in scope.names else "", node.id
    if isinstance(node, ast.Attribute):
        return scope.owner if getattr(node.value, "id", None) == "self" else "", node.attr
    if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant) and isinstance(node.slice.value, str):
        return "", node.slice.value
    return None


def _keys_in(test: ast.AST, scope: _Scope) -> Iterator[Key]:
    return filter(None, (_key_of(node, scope) for node in ast.walk(test)))


def _tests_absence(test: ast.expr, key: Key, scope: _Scope) -> bool:
    for node in ast.walk(test):
        is_none = isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.Is)
        tested = getattr(node, "left", None) if is_none else getattr(node, "operand", None)
        if tested is not None and _key_of(tested, scope) == key:
            return True
        if isinstance(node, ast.Constant) and node.value == key[1]:
            return True
    return False


def _has_default(value: ast.expr, key: Key, scope: _Scope) -> bool:
    """As in ``x = x or make()``."""
    if isinstance(value, ast.IfExp):
        return _tests_absence(value.test, key, scope)
    return isinstance(value, ast.BoolOp) and _key_of(value.values[0], scope) == key
