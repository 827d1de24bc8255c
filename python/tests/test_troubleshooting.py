"""Compares the warnings that docs/guide/troubleshooting.md lists with those in the package's source."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def documented():
    """Each class, and the parts of messages that its section quotes."""
    sections = (ROOT / "docs/guide/troubleshooting.md").read_text(encoding="utf-8").split("\n### ")[1:]
    return [(text.split()[0], part) for text in sections for part in re.findall(r"^\| `(.+?)` ", text, re.MULTILINE)]


def issued():
    """The class and the literal text of each call that warns. The class is None if the call names none."""
    for path in (ROOT / "python/evershard").rglob("*.py"):
        tree = ast.parse(path.read_text(encoding="utf-8"))
        constants = {ast.unparse(node.targets[0]): node.value for node in tree.body if isinstance(node, ast.Assign)}
        for call in ast.walk(tree):
            if isinstance(call, ast.Call) and call.args and re.search(r"(\b|_)warn(_once)?$", ast.unparse(call.func)):
                message = constants.get(ast.unparse(call.args[0]), call.args[0])
                if isinstance(message, (ast.Constant, ast.JoinedStr)):
                    parts = getattr(message, "values", [message])
                    text = "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in parts)
                    yield next(iter(re.findall(r"\w+Warning", ast.unparse(call))), None), text


def test_the_page_lists_every_warning_under_its_class():
    rows, calls = documented(), list(issued())
    pairs = [(row, call) for row in rows for call in calls if call[0] in (None, row[0]) and row[1] in call[1]]
    assert pairs
    assert set(calls) - {call for _, call in pairs} == set(), "warnings that the page lacks"
    assert set(rows) - {row for row, _ in pairs} == set(), "rows without a warning"
