"""What the script's source says about its names: which belong to one process, and which are filled on demand.

A *key* is a scope and a name. The scope is the function of a local variable, the class of an attribute of ``self``, and
empty for any other name, such as a global, another object's attribute or a constant key of a dict.
A function's results have the scope ``()``.
"""

from __future__ import annotations

import ast
import collections
import functools
import linecache
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

Key = tuple[str, str]

_CLOCKS = r"(time\.)?(time|monotonic|perf_counter|process_time)(_ns)?|(timeit\.)?default_timer|.*\.((utc)?now|today)"
#: Calls whose result belongs to one process or one moment.
_OF_PROCESS = re.compile(rf"{_CLOCKS}|id|os\.(getpid|open|dup)|.*\.(fileno|data_ptr|exists|is_set)")
_ARITHMETIC = re.compile(r"abs|bool|float|int|max|min|round|.*\.(total_seconds|timestamp|tensor|item)")
_EXITS = re.compile(r"(sys\.|os\._)?exit|quit")
_MUTATORS = ("append", "add", "update")
_WRAPPERS = ("tensor", "as_tensor", "stack", "to", "cuda", "clone", "detach", "float", "double")
_THREADS = ("Thread", "Timer")
_RESULT = "()"
_OPERATIONS = (ast.BinOp, ast.UnaryOp, ast.Compare, ast.BoolOp, ast.IfExp)
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)


class _Scope(NamedTuple):
    function: str = ""
    owner: str = ""
    #: The function's own variables.
    names: Collection[str] = ()
    #: The function's first line, with its decorators.
    line: int = 0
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
        #: Those that are tested to leave a loop, or to end the process.
        self.ending: set[Key] = set()
        #: Those that are assigned if they are None or absent, and those that their own test's block assigns.
        self.lazy: set[Key] = set()
        self.guards: set[Key] = set()
        #: Pairs of a caller and what it calls. And by a function with its line: the keys that it changes in place.
        self.calls: set[tuple[str, str]] = set()
        self.changes: dict[tuple[str, int], set[Key]] = collections.defaultdict(set)
        #: The functions that it gives to a thread.
        self.threads: set[str] = set()
        #: How often each is bound, and those that are arguments of a load or of a sum over the ranks.
        self.bindings: collections.Counter[Key] = collections.Counter()
        self.loaded: set[Key] = set()
        self.reduced: set[Key] = set()
        #: What the block that tests one calls, and what is put into one in place.
        self.guarded: dict[Key, set[str]] = collections.defaultdict(set)
        self.insertions: list[tuple[Key, _Assignment]] = []
        try:
            self._visit(ast.parse(text), _Scope())
        except (SyntaxError, ValueError, RecursionError):
            self.assignments.clear()

    def line_of(self, key: Key) -> int:
        """That of its last assignment of anything but a constant, or 0."""
        return max((found.line for found in _stated(self.assignments.get(key, ()))), default=0)

    def made_by(self, lines: Collection[int]) -> set[Key]:
        """Those that get the result of a call on one of these lines, or are computed from one."""
        flows = [*self.insertions, *((key, one) for key, found in self.assignments.items() for one in found)]
        made: set[Key] = set()

        def has_source(node: ast.AST, scope: _Scope) -> bool:
            if not isinstance(node, ast.Call):
                return _key_of(node, scope) in made or any(has_source(one, scope) for one in ast.iter_child_nodes(node))
            is_source = any(node.lineno <= line <= (node.end_lineno or 0) for line in lines)
            parts = () if _name_of(node.func) == "len" else ast.iter_child_nodes(node)
            return is_source or any(has_source(one, scope) for one in parts)

        while new := {key for key, one in flows if key not in made and has_source(one.value, one.scope)}:
            made |= new
        return made

    def _visit(self, node: ast.AST, scope: _Scope) -> None:
        if isinstance(node, _FUNCTIONS):
            first = min(one.lineno for one in (node, *getattr(node, "decorator_list", ())))
            scope = _Scope(_name_of(node), scope.owner, _variables_of(node), first)
        elif isinstance(node, ast.ClassDef):
            scope = scope._replace(owner=node.name)
        elif isinstance(node, (ast.For, ast.While)):
            scope = scope._replace(is_in_loop=True, tests=())
            if isinstance(node, ast.While):
                self.ending.update(_keys_in(node.test, scope))
        elif isinstance(node, ast.If):
            self._visit_condition(node, scope)
            scope = scope._replace(tests=(*scope.tests, node.test))
        elif isinstance(node, (ast.Assign, ast.AugAssign, ast.AnnAssign, ast.NamedExpr)) and node.value is not None:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                self._assign(target, node if isinstance(node, ast.AugAssign) else None, node.value, scope)
        elif isinstance(node, ast.Return) and node.value is not None:
            self.assignments[_RESULT, scope.function].append(_Assignment(node.value, scope, node.lineno))
        elif isinstance(node, ast.Call):
            self._visit_call(node, scope)
        if isinstance(getattr(node, "ctx", None), ast.Load) and (key := _key_of(node, scope)):
            self.read.add(key[1])
        elif key := (scope.function, node.arg) if isinstance(node, ast.arg) else _key_of(node, scope):
            self.bindings[key] += 1
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            self.read.add(node.value)
        for child in ast.iter_child_nodes(node):
            self._visit(child, scope)

    def _visit_call(self, node: ast.Call, scope: _Scope) -> None:
        name = _name_of(node.func)
        self.calls.add((scope.function, name))
        if name.startswith(("load", "from_pretrained")):
            self.loaded.update(key for one in node.args for key in _keys_in(one, scope))
        elif "reduce" in name and not re.search(r"(?i)\b(max|min|avg|mean)\b", ast.unparse(node)):
            self.reduced.update(key for one in node.args[:1] for key in _wrapped_in(one, scope))
        elif name in _THREADS:
            self.threads.update(map(_name_of, (*node.args, *(keyword.value for keyword in node.keywords))))
        elif name in _MUTATORS or name == "setattr":
            texts = [getattr(part, "arg", None) or getattr(part, "value", None) for part in ast.walk(node)]
            named = [("", text) for text in texts if isinstance(text, str) and name in ("update", "setattr")]
            receiver = _key_of(getattr(node.func, "value", node), scope)
            self.changes[scope.function, scope.line].update(named, filter(None, [receiver]))
            self.insertions += [(receiver, _Assignment(one, scope, node.lineno)) for one in node.args if receiver]

    def _visit_condition(self, node: ast.If, scope: _Scope) -> None:
        tested = set(_keys_in(node.test, scope))
        calls = (one for statement in (*node.body, *node.orelse) for one in ast.walk(statement))
        names = {_name_of(one.func) for one in calls if isinstance(one, ast.Call)}
        for key in tested:
            self.guarded[key] |= names
        for statement in (*node.body, *node.orelse):
            called = statement.value if isinstance(statement, ast.Expr) else getattr(statement, "exc", None)
            name = ast.unparse(getattr(called, "func", called)) if isinstance(called, (ast.Call, ast.Name)) else ""
            is_leaving = scope.is_in_loop and isinstance(statement, (ast.Break, ast.Return))
            if is_leaving or name in ("SystemExit", "KeyboardInterrupt") or _EXITS.fullmatch(name):
                self.ending |= tested

    def _assign(self, target: ast.expr, update: ast.AugAssign | None, value: ast.expr, scope: _Scope) -> None:
        if isinstance(target, (ast.Tuple, ast.List)):
            is_pairwise = isinstance(value, ast.Tuple) and len(value.elts) == len(target.elts)
            for at, part in enumerate(target.elts):
                self._assign(part, None, getattr(value, "elts", [])[at] if is_pairwise else ast.Starred(value), scope)
        elif key := _key_of(target, scope):
            # Unlike ``count = 0``, ``count += 1`` is no constant.
            stated = value if update is None else ast.BinOp(target, update.op, value)
            self.assignments[key].append(_Assignment(stated, scope, target.lineno))
            if _is_lazy(key, value, scope):
                self.lazy.add(key)
            if any(key in _keys_in(test, scope) for test in scope.tests):
                self.guards.add(key)
        elif isinstance(target, ast.Subscript) and (key := _key_of(target.value, scope)):
            self.changes[scope.function, scope.line].add(key)
            self.insertions.append((key, _Assignment(value, scope, target.lineno)))


class Origins:
    """Which keys of these files follow from a clock, another thread, or the signal `handlers`, through any call."""

    def __init__(self, files: tuple[Syntax, ...], handlers: frozenset[tuple[str, int]]):
        self._assignments: dict[Key, list[_Assignment]] = collections.defaultdict(list)
        for file in files:
            for key, found in file.assignments.items():
                self._assignments[key] += found
        #: Outside its class, an attribute has no scope. So these are the keys that such a name may mean.
        self._attributes: dict[str, set[Key]] = collections.defaultdict(set)
        for key in filter(self._is_attribute, self._assignments):
            if key[0] or _stated(self._assignments[key]):
                self._attributes[key[1]].add(key)
        self._bindings = collections.Counter(key for file in files for key in file.bindings.elements())
        calls = {pair for file in files for pair in file.calls}
        callers = {(name, function) for function, name in calls}
        installers = _reached(callers, {name for _, name in calls if re.fullmatch(r"register\w*_hook", name)})
        #: The flags that are set together with a hook of PyTorch, and the sums that the ranks add up.
        self.installing = {key for file in files for key in file.guards if installers & file.guarded.get(key, set())}
        reduced = {key for file in files for key in file.reduced}
        sources = (one for key in reduced for one in self._assignments.get(key, ()))
        reduced |= {key for one in sources for key in _wrapped_in(one.value, one.scope)}
        self.summed = {key for key in reduced if any(_adds(one, key) for one in self._assignments.get(key, ()))}
        self.loaded = {key for file in files for key in file.loaded}
        reading = _reached(calls, {"__getitem__", "__getitems__", "__iter__", "__next__"})
        self.filled = {key for file in files for key, one in file.insertions if one.scope.function in reading}
        self._ending = {key for file in files for key in file.ending}
        threads = {name for file in files for name in file.threads} - _reached(callers, {"batches"})
        outside = _reached(calls, threads | {name for name, _ in handlers})
        #: What a handler changes itself, and the flags of threads and of the functions that either calls.
        self.set_outside = {key for file in files for name in handlers for key in file.changes.get(name, ())}
        self.set_outside.update(
            key
            for key, found in self._assignments.items()
            for one in found
            if key[0] not in (_RESULT, one.scope.function)
            and ((one.scope.function, one.scope.line) in handlers or (one.scope.function in outside and _is_flag(one)))
        )
        #: Those, and the keys that get only constants and values that follow from such a key or a clock.
        self.of_process = set(self.set_outside)
        while new := set(filter(self._is_of_process, self._assignments.keys() - self.of_process)):
            self.of_process |= new

    def is_timer(self, keys: Collection[Key]) -> bool:
        """For the keys of one value."""
        stated = [key for key in keys if key in self.of_process or _stated(self._assignments.get(key, ()))]
        return bool(stated) and self.of_process.issuperset(stated)

    def is_constant(self, key: Key) -> bool:
        """For a variable: whether one statement binds it, to a literal or once in its module."""
        # An inner function's assignment has no scope.
        bindings = sum(self._bindings[one] for one in {key, ("", key[1])})
        if len(found := self._assignments.get(key, [])) != 1 or bindings != 1:
            return False
        value, scope, _ = found[0]
        return scope.function == key[0] and not scope.is_in_loop and (isinstance(value, ast.Constant) or not key[0])

    def may_be_limit(self, keys: Collection[Key]) -> bool:
        """Whether the script tests it to stop, and any assignment, or the test before that, has such a part."""
        found = [one for key in keys for one in self._assignments.get(key, ())]
        wholes = [(whole, one.scope) for one in found for whole in (one.value, *one.scope.tests[-1:])]
        follows = (self._follows(part, scope) for whole, scope in wholes for part in ast.walk(whole))
        return not self._ending.isdisjoint(keys) and any(follows)

    def _is_attribute(self, key: Key) -> bool:
        return any(found.scope.owner == key[0] for found in self._assignments.get(key, ()))

    def _is_of_process(self, key: Key) -> bool:
        found = self._assignments[key]
        if stated := _stated(found):
            return all(self._follows(one.value, one.scope) for one in stated)
        # Any other flag may also record that the script has acted on its test.
        is_verdict = key in self._ending or key[0] == _RESULT or self._is_attribute(key)
        tests = [(test, one.scope) for one in found if _is_flag(one) for test in one.scope.tests[-1:]]
        return is_verdict and any(self._follows(*test) for test in tests)

    def _follows(self, value: ast.AST, scope: _Scope) -> bool:
        if isinstance(value, ast.Call):
            name = ast.unparse(value.func) if isinstance(value.func, (ast.Name, ast.Attribute)) else ""
            parts = [*value.args, *ast.iter_child_nodes(value.func)] if _ARITHMETIC.fullmatch(name) else []
            is_source = _OF_PROCESS.fullmatch(name) or (_RESULT, _name_of(value.func)) in self.of_process
            return bool(is_source) or any(self._follows(part, scope) for part in parts)
        if isinstance(value, _OPERATIONS):
            return any(self._follows(part, scope) for part in ast.iter_child_nodes(value))
        meant = self._attributes.get(value.attr) if isinstance(value, ast.Attribute) else None
        return _key_of(value, scope) in self.of_process or (meant is not None and meant <= self.of_process)


origins_of = functools.lru_cache(maxsize=16)(Origins)
_parsed: Callable[[str], Syntax] = functools.lru_cache(maxsize=64)(Syntax)


def of_file(path: str) -> Syntax:
    """Empty if the source cannot be read."""
    return _parsed(text_of(path))


def text_of(path: str) -> str:
    return "".join(linecache.getlines(path))


def _stated(assignments: Iterable[_Assignment]) -> list[_Assignment]:
    return [found for found in assignments if not isinstance(found.value, ast.Constant)]


def _is_flag(found: _Assignment) -> bool:
    return isinstance(found.value, ast.Constant) and type(found.value.value) is bool


def _adds(found: _Assignment, key: Key) -> bool:
    value = found.value
    return isinstance(value, ast.BinOp) and isinstance(value.op, ast.Add) and _key_of(value.left, found.scope) == key


def _wrapped_in(node: ast.AST, scope: _Scope) -> list[Key]:
    """Those whose values it only converts, as ``torch.tensor([total, count])`` does."""
    parts = getattr(node, "elts", ())
    if isinstance(node, ast.Call) and _name_of(node.func) in _WRAPPERS:
        parts = [*node.args[:1], *ast.iter_child_nodes(node.func)]
    return [*filter(None, [_key_of(node, scope)]), *(key for part in parts for key in _wrapped_in(part, scope))]


def _name_of(function: ast.AST) -> str:
    """Of a definition, or of what an expression calls. That of a lambda has its line."""
    names = (getattr(function, field, None) for field in ("name", "attr", "id"))
    return next(filter(None, names), f"<lambda>{getattr(function, 'lineno', 0)}")


def _reached(edges: Collection[tuple[str, str]], names: set[str]) -> set[str]:
    """With all those that the edges lead to."""
    following = {end for start, end in edges if start in names}
    return names if following <= names else _reached(edges, names | following)


def _variables_of(function: ast.AST) -> set[str]:
    nodes = list(ast.iter_child_nodes(function))
    for node in nodes:
        nodes += () if isinstance(node, _FUNCTIONS) else ast.iter_child_nodes(node)
    arguments = {node.arg for node in nodes if isinstance(node, ast.arg)}
    assigned = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    shared = {name for node in nodes if isinstance(node, (ast.Global, ast.Nonlocal)) for name in node.names}
    return (arguments | assigned) - shared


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


def _is_lazy(key: Key, value: ast.expr, scope: _Scope) -> bool:
    """Whether a test for None, for falsehood or for its name decides this assignment, as in ``x = x or make()``."""
    tests = [*scope.tests, *([value.test] if isinstance(value, ast.IfExp) else [])]
    nodes = [node for test in tests for node in ast.walk(test)]
    tested = [node.left for node in nodes if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.Is)]
    tested += [node.operand for node in nodes if isinstance(node, ast.UnaryOp)]
    tested += value.values[:1] if isinstance(value, ast.BoolOp) else []
    is_named = any(isinstance(node, ast.Constant) and node.value == key[1] for node in nodes)
    return is_named or any(_key_of(node, scope) == key for node in tested)
