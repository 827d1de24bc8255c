"""Compares the methods of transformers that `run_trainer` wraps or relies on with those of the tested releases."""

from __future__ import annotations

import ast
import hashlib
import inspect
import sys
import textwrap
from collections.abc import Callable

#: For each method, the results of `digest_of` in the tested releases. A test prints those that are missing.
DIGESTS: dict[str, tuple[str, ...]] = {
    "Trainer._inner_training_loop": ("5a44ea7a7a44",),
    "Trainer._prepare_for_training": ("f89f05dc1fd0",),
    "Trainer._run_epoch": ("6beae84035d3", "993ca6f704d1"),
    "Trainer._maybe_log_save_evaluate": ("e964c2acd770",),
    "Trainer._evaluate": ("3f9d3750fbde",),
    "Trainer._get_grad_norm": ("cbc9e848e5ca",),
    "Trainer._get_learning_rate": ("32e55245a372",),
    "Trainer._finalize_training": ("b6e2453f100e",),
    "Trainer.get_resumed_dataloader": ("be72879be758",),
    "Trainer._load_rng_state": ("de79c5f37505",),
    "Trainer._save": ("6c8b56493b5a",),
    "Trainer._load_best_model": ("78d65b352536",),
    "CallbackHandler.call_event": ("e4fe70bc0636",),
}


def changed_methods() -> list[str]:
    return [name for name, known in DIGESTS.items() if digest_of(method_named(name)) not in known]


def method_named(name: str) -> Callable[..., object] | None:
    owner, _, method = name.partition(".")
    return getattr(getattr(sys.modules["transformers.trainer"], owner, None), method, None)


def digest_of(method: Callable[..., object] | None) -> str:
    """Of its lines without the docstring and whole-line comments. Empty if it has no source.

    A dump of its syntax tree would differ between versions of Python.
    """
    if method is None:
        return ""
    try:
        source = textwrap.dedent(inspect.getsource(method))
        function = ast.parse(source).body[0]
    except (OSError, SyntaxError, TypeError):
        return ""
    lines = source.splitlines()
    if isinstance(function, ast.FunctionDef) and ast.get_docstring(function) is not None:
        del lines[function.body[0].lineno - 1 : function.body[0].end_lineno]
    code = "\n".join(line.rstrip() for line in lines if line.strip() and not line.lstrip().startswith("#"))
    return hashlib.sha256(code.encode()).hexdigest()[:12]
