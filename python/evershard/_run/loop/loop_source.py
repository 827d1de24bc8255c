"""What a script's source says about the expression that reads one of the run's loops."""

from __future__ import annotations

import ast
import collections
import functools
import itertools
import linecache
import os
import re
import threading
from collections.abc import Iterator, Sequence

import torch

from evershard._torch.compat import iterators
from evershard._torch.compat.iterators import Site

#: A file and a line.
Line = tuple[str, int]

_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep
_PYTORCH = os.path.dirname(torch.__file__) + os.sep
_LOOPS = ("batches", "epochs")
#: These return a single item.
_STEPS = ("next", "send", "__next__")
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp)


def readers() -> list[Site]:
    """This package's generator that the script reads, and then the `iterators.readers` of that."""
    sites = iterators.stack(threading.get_ident())
    own = len(list(itertools.takewhile(lambda site: site.file.startswith(_PACKAGE), sites)))
    return [sites[own - 1], *iterators.readers(sites[own:])]


def caller() -> Line:
    """Where the script has called this package. PyTorch's wrappers do not count."""
    sites = iterators.stack(threading.get_ident())
    return next(((one.file, one.line) for one in sites if not one.file.startswith((_PACKAGE, _PYTORCH))), ("", 0))


def is_plain(reader: Site, call: Line | None) -> bool:
    """Whether a function's ``for`` has the run's loop itself. `call` has made that, unless it is one over epochs."""
    lines = [reader.line, *([] if call is None else [call[1]])]
    if reader.is_generator or (call is not None and call[0] != reader.file):
        return False
    headers = _of_file(reader.file).plain_loops["epochs" if call is None else "batches"]
    return any(all(line in header for line in lines) for header in headers)


def reads_at_once(reader: Site, call: Line | None) -> bool:
    """Whether one ``for`` reads the whole loop. Otherwise the code before a later ``next()`` precedes a restart too."""
    bodies = _of_file(reader.file).bodies
    calls = [call] if call is not None else [(reader.file, line) for line in _of_file(reader.file).epoch_calls]
    is_beside = any(file == reader.file and bodies.get(line) is bodies.get(reader.line) for file, line in calls)
    return is_beside and not reader.is_in_call


def assigned_from_run(file: str) -> frozenset[str]:
    """The words in the targets of the assignments whose values follow from ``run.step`` or ``run.batch``."""
    return _of_file(file).assigned_from_run


def may_collect(reader: Site) -> bool:
    """Whether it is in a comprehension or a call, such as ``sum()``, whose result the script uses."""
    return collects(reader, reader)


def collects(reader: Site, now: Site) -> bool:
    """Whether the function that `may_collect` is `now` still inside that expression."""
    source = _of_file(reader.file)
    spans = [span for span in (reader.span(), now.span()) if span is not None]
    if not spans:
        return reader.is_in_comprehension and any(reader.line in _lines_of(node) for node in source.comprehensions)
    if reader.offset == now.offset and reader.is_in_call and spans[0][1] in source.ends_of_calls:
        return True
    return any(
        all((node.lineno, node.col_offset) <= begin and end <= _end_of(node) for begin, end in spans)
        for node in source.comprehensions
    )


def counts_from_run(function: str, lines: Sequence[Line]) -> bool:
    """Whether the call of `function` around a loop has an argument that follows from ``run.step`` or ``run.batch``.

    It is in one of these `lines`, in the value of a variable there, or else anywhere in those files.
    """
    sources = {file: _of_file(file) for file, _ in lines}
    near = [(sources[file], call) for file, line in lines for call in sources[file].calls_near(line)]
    anywhere = [(source, call) for source in sources.values() for call in source.calls]
    for calls in (near, anywhere):
        if named := [(source, call) for source, call in calls if _name_of(call) == function]:
            arguments = [(source, one) for source, call in named for one in (*call.args[1:], *call.keywords)]
            return any(source.follows_from_run(argument, set()) for source, argument in arguments)
    return False


class _Source:
    """The facts of one file. It has none if the source cannot be read."""

    def __init__(self, text: str):
        try:
            tree = ast.parse(text)
        except (SyntaxError, ValueError, RecursionError):
            tree = ast.Module([], [])
        nodes = list(ast.walk(tree))
        unused = {part for node in nodes if isinstance(node, ast.Expr) for part in _results_of(node.value)}
        self.calls = [node for node in nodes if isinstance(node, ast.Call)]
        #: These two have only expressions whose result is used.
        self.comprehensions = [node for node in nodes if isinstance(node, _COMPREHENSIONS) and node not in unused]
        self.ends_of_calls = {_end_of(one) for one in self.calls if one not in unused and _name_of(one) not in _STEPS}
        #: By the name of the method: the lines of each ``for`` that has its call.
        self.plain_loops: dict[str, list[range]] = collections.defaultdict(list)
        #: By line: the innermost loop or function whose body has it.
        self.bodies: dict[int, ast.AST] = {}
        self.epoch_calls = [call.lineno for call in self.calls if _name_of(call) == "epochs"]
        self._assignments: list[tuple[ast.AST, ast.AST]] = []
        self._reads: dict[int, list[ast.AST]] = collections.defaultdict(list)
        #: By function and variable. A global has the module.
        self._values: dict[tuple[ast.AST, str], list[ast.AST]] = collections.defaultdict(list)
        self._scopes: dict[ast.AST, tuple[ast.AST, ...]] = {tree: (tree,)}
        for node in nodes:
            self._add(node)
        methods = [one.func for one in self.calls if isinstance(one.func, ast.Attribute) and one.func.attr in _LOOPS]
        self._runs = {"run", *(ast.unparse(method.value).rpartition(".")[2] for method in methods)}

    @functools.cached_property
    def assigned_from_run(self) -> frozenset[str]:
        targets = (target for target, value in self._assignments if self.follows_from_run(value, set()))
        return frozenset(re.findall(r"\w+", " ".join(map(ast.unparse, targets))))

    def calls_near(self, line: int) -> Iterator[ast.Call]:
        waiting = list(self._reads[line])
        seen = set(waiting)
        for node in waiting:
            if isinstance(node, ast.Call):
                yield node
            new = {part for value in self._values_of(node) for part in ast.walk(value)} - seen
            seen |= new
            waiting += new

    def follows_from_run(self, value: ast.AST, seen: set[ast.AST]) -> bool:
        for node in ast.walk(value):
            is_counter = isinstance(node, ast.Attribute) and node.attr in ("step", "batch")
            if is_counter and ast.unparse(node).split(".")[-2] in self._runs:
                return True
            stated = [one for one in self._values_of(node) if not isinstance(one, ast.Constant)]
            if stated and all(one not in seen and self.follows_from_run(one, {*seen, one}) for one in stated):
                return True
        return False

    def _add(self, node: ast.AST) -> None:
        scopes = self._scopes[node]
        is_function = isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
        self._scopes.update(dict.fromkeys(ast.iter_child_nodes(node), (node, *scopes) if is_function else scopes))
        if isinstance(node, (ast.For, ast.While, ast.FunctionDef)):
            self.bodies.update(dict.fromkeys(range(node.body[0].lineno, (node.end_lineno or 0) + 1), node))
        if isinstance(node, (ast.Call, ast.Name)):
            for line in _lines_of(node):
                self._reads[line].append(node)
        elif isinstance(node, ast.For) and isinstance(node.iter, ast.Call):
            self.plain_loops[_name_of(node.iter)].append(range(node.lineno, _lines_of(node.iter).stop))
        elif isinstance(node, (ast.Assign, ast.AugAssign, ast.AnnAssign, ast.NamedExpr)) and node.value is not None:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                is_pairwise = isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple)
                for at, name in enumerate(getattr(target, "elts", [target])):
                    values = getattr(node.value, "elts", [])[at : at + 1] if is_pairwise else [node.value]
                    self._values[scopes[0], getattr(name, "id", "")] += values
                    self._assignments += [(name, value) for value in values]

    def _values_of(self, node: ast.AST) -> Sequence[ast.AST]:
        """What the script assigns to this variable."""
        if not isinstance(node, ast.Name) or not isinstance(node.ctx, ast.Load):
            return ()
        keys = ((scope, node.id) for scope in self._scopes[node])
        return next((self._values[key] for key in keys if key in self._values), ())


def _of_file(path: str) -> _Source:
    return _parsed("".join(linecache.getlines(path)))


_parsed = functools.lru_cache(maxsize=64)(_Source)


def _results_of(value: ast.expr) -> list[ast.expr]:
    return [*_results_of(value.body), *_results_of(value.orelse)] if isinstance(value, ast.IfExp) else [value]


def _name_of(call: ast.Call) -> str:
    return str(getattr(call.func, "attr", None) or getattr(call.func, "id", ""))


def _lines_of(node: ast.expr) -> range:
    return range(node.lineno, _end_of(node)[0] + 1)


def _end_of(node: ast.expr) -> tuple[int, int]:
    return node.end_lineno or node.lineno, node.end_col_offset or 0
