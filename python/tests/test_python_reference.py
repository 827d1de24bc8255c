"""Checks the Python reference against the package: names, signatures, arguments and errors."""

from __future__ import annotations

import inspect
import re
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import evershard as es
import evershard.torch as est
from evershard._torch.device.pooling import Embedder
from evershard._torch.grad.member import Checkpoints, Member, TableOptimizer

REFERENCE = Path(__file__).resolve().parents[2] / "docs/reference"
# Members without an underscore that only the package or PyTorch calls.
INTERNAL = re.compile(
    r"\w+\.(numbers|extra_repr|[gs]et_extra_state)|Accumulation\.add|Prefetched\.(rows_for|requests)"
    r"|EmbeddingGroup\.(plan|pull)_requests|DenseParameters\.prepare_tensors|Accumulation\.check_leased_step"
    r"|Optimizer\.(attached_schedulers|awaits_tick|has_unpushed_gradients|push_stamp)"
    # The interfaces between the layers of the package.
    rf"|(Embedding(Bag)?|DenseParameters)\.(?!worker)({'|'.join([*vars(Member), *vars(Embedder)])})"
    rf"|Optimizer\.({'|'.join(dir(TableOptimizer))})|TableCheckpoints\.({'|'.join(vars(Checkpoints))})"
)
# Protocols, and classes that other calls return. Their constructors are not public.
RETURNED = {"Cluster", "LocalCluster", "Table", "Tensor", "TensorVersion", "PendingPush", "Job", "Worker"}
RETURNED |= {"Accumulation", "Launch", "Prefetched", "TableCheckpoints", "StreamReader", "StreamSource"}
# The page's introduction gives these for all calls.
COMMON_ERRORS = {"DeadlineExceeded", "Unavailable", "InvalidArgument", "UnknownTable"}
# The page lists these under another name.
SAME_AS = {
    "Table.lookup": "Table.pull",
    "Table.apply_gradients": "Table.push",
    **{f"EmbeddingBag.{name}": f"Embedding.{name}" for name in ("from_pretrained", "accumulate", "worker")},
}


def collections() -> dict[str, Any]:
    """The replacements for TorchRec's collections, on empty bases because TorchRec is optional."""
    names = ("EmbeddingBagCollection", "EmbeddingCollection")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "torchrec", SimpleNamespace(**dict.fromkeys(names, object)))
        path = Path(es.__file__).parent / "_torch/model/collections.py"
        module = runpy.run_path(str(path), run_name="evershard_collections")
    return {name: module[name] for name in names}


class Page:
    def __init__(self, file: str, exports: dict[str, Any]) -> None:
        self.text = (REFERENCE / file).read_text(encoding="utf-8")
        self.exports = exports
        self.public = dict(exports)
        for name, value in exports.items():
            if inspect.isclass(value):
                self.public.update(self.members(name, value))

    def members(self, name: str, cls: type) -> Iterator[tuple[str, Any]]:
        """Methods, properties and attributes with a `#:` comment, except those of an exported base."""
        for base in cls.__mro__:
            if not base.__module__.startswith("evershard") or (base is not cls and base in self.exports.values()):
                continue
            members = [key for key, value in vars(base).items() if callable(value) or hasattr(value, "__get__")]
            for member in members + re.findall(r"#:.*\n +self\.(\w+)", constructor_source(base)):
                if not member.startswith("_") and not INTERNAL.fullmatch(f"{name}.{member}"):
                    yield f"{name}.{member}", getattr(cls, member, None)

    def entries(self) -> Iterator[tuple[str, str, str]]:
        """The name, the parameters and the description of each signature in a code block or a first column."""
        for section in re.split(r"^#+ ", self.text, flags=re.MULTILINE):
            prose = re.sub(r"```.*?```", "", section, flags=re.DOTALL)
            for block in re.findall(r"```python\n(.*?)```", section, re.DOTALL):
                for name, parameters in re.findall(r"^([\w.]+)\((.*?)\)$", block, re.DOTALL | re.MULTILINE):
                    yield name, parameters, prose
            introduction = prose.partition("\n|")[0]
            for first, description in re.findall(r"^\| (`.*?`) \| (.*) \|$", prose, re.MULTILINE):
                for name, parameters in re.findall(r"`([\w.]+)\(([^`]*)\)`", first):
                    yield name, parameters, description + introduction


def constructor_source(cls: type) -> str:
    constructor = vars(cls).get("__init__")
    # A dataclass generates its constructor, which has no source.
    written = inspect.isfunction(constructor) and constructor.__code__.co_filename.endswith(".py")
    return inspect.getsource(constructor) if written else ""


def shape(function: Any) -> list[tuple[str, Any, Any]]:
    parameters = inspect.signature(function).parameters.values()
    return [(each.name, each.kind, each.default) for each in parameters if each.name != "self"]


def is_error(value: Any) -> bool:
    return inspect.isclass(value) and issubclass(value, Exception)


@pytest.fixture(scope="module", params=["python.md", "python-torch.md"])
def page(request: pytest.FixtureRequest) -> Page:
    module, optional = (es, {}) if request.param == "python.md" else (est, collections())
    return Page(request.param, {**{name: getattr(module, name) for name in module.__all__}, **optional})


def test_every_public_name_is_listed(page: Page) -> None:
    signatures = {name for name, _, _ in page.entries()}
    missing = []
    for name, value in page.public.items():
        listed = SAME_AS.get(name, name)
        if (inspect.isroutine(value) or inspect.isclass(value)) and name not in RETURNED and not is_error(value):
            found = listed in signatures and shape(value) == shape(page.public[listed])
        else:
            found = re.search(rf"(`|## ){re.escape(listed)}\b", page.text) is not None
        if not found:
            missing.append(name)
    assert missing == []


def test_listed_members_exist(page: Page) -> None:
    for owner, member in re.findall(r"`([A-Z]\w+)\.(\w+)", page.text):
        cls = page.exports.get(owner) or getattr(es, owner)
        assert hasattr(cls, member) or any(f"self.{member}" in constructor_source(base) for base in cls.__mro__), (
            f"{owner}.{member}"
        )


def test_signatures_match(page: Page) -> None:
    for name, parameters, _ in page.entries():
        assert shape(eval(f"(lambda {parameters}: None)", {"np": np})) == shape(page.public[name]), name


def test_every_argument_is_described(page: Page) -> None:
    missing = [
        f"{name}: {argument}"
        for name, _, description in page.entries()
        for argument, _, _ in shape(page.public[name])
        if f"`{argument}`" not in description
    ]
    assert missing == []


def test_the_errors_of_the_docstrings_are_described(page: Page) -> None:
    missing = []
    for name, _, description in page.entries():
        section = (inspect.getdoc(page.public[name]) or "").partition("Raises:\n")[2]
        for errors in re.findall(r"^    ((?:[A-Z]\w+(?:, )?)+)[:a-z]", section, re.MULTILINE):
            for error in set(re.findall(r"\w+", errors)) - COMMON_ERRORS:
                if f"`{error}`" not in description:
                    missing.append(f"{name}: {error}")
    assert missing == []


def test_exceptions_have_the_listed_bases() -> None:
    table = (REFERENCE / "python.md").read_text(encoding="utf-8").partition("| Class | Bases |")[2].partition("\n\n")[0]
    listed = {
        name: re.findall(r"\w+", bases)
        for names, bases in re.findall(r"^\| (.*) \| (.*) \|$", table, re.MULTILINE)
        for name in re.findall(r"\w+", names)
    }
    assert listed == {name: [base.__name__ for base in getattr(es, name).__bases__] for name in es.errors.__all__}
