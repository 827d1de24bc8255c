"""The stub of the native module, which editors and type checkers read, has what the module has."""

import ast
import pathlib

import evershard
from evershard import _evershard

STUB = pathlib.Path(evershard.__file__).with_name("_evershard.pyi")


def public(names):
    return {name for name in names if not name.startswith("_")}


def test_the_stub_names_all_classes_and_their_members_and_no_others():
    stub = {
        node.name: public(member.name for member in node.body if isinstance(member, ast.FunctionDef))
        for node in ast.parse(STUB.read_text(encoding="utf-8")).body
        if isinstance(node, (ast.ClassDef, ast.FunctionDef)) and public([node.name])
    }
    native = {name: public(getattr(getattr(_evershard, name), "__dict__", ())) for name in public(vars(_evershard))}
    assert stub == native
