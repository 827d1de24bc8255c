"""The Python reference, from docstrings and `#:` comments. Griffe reads the package without importing it."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import griffe

#: Each section has names, or modules, whose docstring introduces it. Other exported names go to a last section.
CLIENT = {
    "Connecting": "connect local Cluster LocalCluster",
    "Tables and tensors": "Table PendingPush Tensor TensorVersion hash_ids",
    "Optimizers and initializers": "evershard.definitions",
    "Schedules": "evershard.schedules",
    "Jobs": "Job Worker CheckpointEvery",
    "Data": "Partitions Stream Kafka Files StreamSource StreamReader",
    "Following checkpoints": "follow Change FollowProgress TableReset RowsChanged TensorChanged TableDropped",
    "Reports": "compare Report",
    "Errors": "evershard.errors",
}
RUNS = {
    "Training": "Run run_trainer",
    "Negatives": "sample_ids frequencies",
    "Around a run": "load restart_here init_process_group",
}
BLOCKS = {
    "Converting a model": "convert materialize Optimizer",
    "Checkpoints": "resume include_tables TableCheckpoints",
    "Modules": "Embedding EmbeddingBag DenseParameters EmbeddingBagCollection EmbeddingCollection",
    "Loading data": "pipeline pipeline_trainer timings PartitionDataset",
    "torchrun": "from_environment Launch job_from_environment",
}
ABOUT_BLOCKS = """`Run` is built from these calls of ``evershard.torch``, which also work in a loop of your own
(docs/guide/training-modes.md). ``EmbeddingCollection`` and ``EmbeddingBagCollection`` need TorchRec.

``backward()`` accumulates gradients, and only the ``step()`` of an `Optimizer` pushes them.

A push returns when a quorum of replicas has it, or raises an `EvershardError`. If the optimizer or module has a
``worker``, the push is part of that worker's step: it only starts, and ``worker.tick()`` waits for it and raises its
errors."""
#: Not in `__all__`, because they need TorchRec.
OPTIONAL = ("EmbeddingBagCollection", "EmbeddingCollection")
#: Protocols, and classes that other calls return. Their constructors are not public.
RETURNED = {"Cluster", "LocalCluster", "Table", "Tensor", "TensorVersion", "PendingPush", "Job", "Worker"}
RETURNED |= {"Launch", "TableCheckpoints", "StreamReader", "StreamSource"}
#: Documented members without an underscore that only the package calls. Listing one would make it stable.
INTERNAL = re.compile(
    r"\w+\.(numbers|[gs]et_extra_state)|DenseParameters\.prepare_tensors"
    r"|Embedding(Bag)?\.(?!(forward|from_pretrained|worker|table)$)\w+"
    r"|Optimizer\.(?!(step|zero_grad|add_param_group|(load_)?state_dict|param_groups|state|worker)$)\w+"
    r"|TableCheckpoints\.(?!prune$)\w+"
)
#: Bases that are interfaces between the package's layers. Only these members of theirs are public.
INTERFACES = {"Member": {"worker"}}


def comment(attribute: Any) -> str:
    """The `#:` lines above an assignment."""
    if not attribute.lineno:
        return ""
    lines = []
    for line in reversed(attribute.lines_collection[attribute.filepath][: attribute.lineno - 1]):
        if not line.lstrip().startswith("#:"):
            break
        lines.append(line.strip()[2:].strip())
    return " ".join(reversed(lines))


def description(member: Any) -> str:
    return member.docstring.value if member.docstring else comment(member) if member.is_attribute else ""


def inline(text: str) -> str:
    """Turns reStructuredText's roles and literals into Markdown, and paths of the manual into links."""
    text = re.sub(r":\w+:`(?:~[\w.]*\.|evershard\.(?:torch\.|errors\.)?(?!torch`|errors`))?([^`]+)`", r"`\1`", text)
    return re.sub(r"\bdocs/([\w/-]*?([\w-]+\.md)(?:#[\w-]+)?)", r"[\2](../\1)", text.replace("``", "`"))


def markdown(docstring: str) -> Iterator[str]:
    """The paragraphs of a docstring in Google's style. The arguments follow the first one."""
    summary, *rest = re.split(r"\n\n(?=\S)", docstring)
    for block in [summary, *sorted(rest, key=lambda one: not one.startswith("Args:"))]:
        title, _, body = block.partition(":\n")
        prose, is_code, code = block.partition("::\n\n")
        if is_code or block.startswith("::"):
            yield from [inline(prose) + ":"] if prose else []
            yield f"```python\n{textwrap.dedent(code)}\n```"
        elif title == "Returns":
            yield "**Returns:** " + inline(" ".join(body.split()))
        elif title in ("Args", "Raises"):
            items = (" ".join(item.split()).partition(": ") for item in re.split(r"\n(?=\S)", textwrap.dedent(body)))
            yield "**Arguments**" if title == "Args" else "**Raises**"
            yield "\n".join(f"- `{names.replace(', ', '`, `')}`: {inline(text)}" for names, _, text in items)
        elif block.endswith("::"):
            raise ValueError(f"indent the example, and put a paragraph after it: {block}")
        elif block:
            yield inline(block)


def signature(name: str, function: Any) -> str:
    words: list[str] = []
    for one in (one for one in function.parameters if not one.name.startswith("_")):
        stars = {"variadic positional": "*", "variadic keyword": "**"}.get(one.kind.value, "")
        if one.kind.value == "keyword-only" and not any(word.startswith("*") for word in words):
            words.append("*")
        default = "" if stars or one.default is None else "=" + re.sub(r"^_\w+$", "...", str(one.default))
        if one.name not in ("self", "cls"):
            words.append(stars + one.name + default.replace("'", '"'))
    # Lines break only between parameters.
    text = f"{name}({', '.join(word.replace(' ', '~') for word in words)})"
    lines = textwrap.fill(text, 100, subsequent_indent="    ", break_on_hyphens=False, break_long_words=False)
    return f"```python\n{lines.replace('~', ' ')}\n```"


def members(cls: Any, exported: set[str]) -> dict[str, Any]:
    """Those with a description, including the inherited ones of bases that are not exported."""
    found: dict[str, Any] = {}
    for base in [cls, *(base for base in cls.mro() if base.path not in exported)]:
        for name, member in base.members.items():
            is_public = not name.startswith("_") and name in INTERFACES.get(base.name, {name})
            if is_public and not member.is_alias and description(member):
                found.setdefault(name, member)
    return {name: member for name, member in found.items() if not INTERNAL.fullmatch(f"{cls.name}.{name}")}


def entry(name: str, value: Any, exported: set[str]) -> Iterator[str]:
    yield f"### {name}"
    if value.is_function:
        yield signature(name, value)
    elif value.is_class and value.module.name == "errors":
        yield "Subclass of " + " and ".join(f"`{base}`" for base in value.bases) + "."
    elif value.is_class and name not in RETURNED:
        yield signature(name, value)
    if not description(value):
        raise ValueError(f"{value.path} is exported, and needs a docstring")
    yield from markdown(description(value))
    found = members(value, exported) if value.is_class else {}
    attributes = [(key, " ".join(description(one).split())) for key, one in found.items() if one.is_attribute]
    if attributes:
        yield "**Attributes**"
        yield "\n".join(f"- `{key}`: {inline(text)}" for key, text in attributes)
    for key, method in found.items():
        if method.is_function:
            yield f"#### {name}.{key}"
            yield signature(f"{name}.{key}", method)
            yield from markdown(description(method))


def page(title: str, introduction: str, exports: dict[str, Any], sections: dict[str, str], exported: set[str]) -> str:
    """The page of all `exports`. `exported` has the paths of the entries on any page."""
    blocks = [f"# {title}", *markdown(introduction)]
    named = " ".join(sections.values()).split()
    left = dict(exports)
    for heading, contents in sections.items():
        blocks.append(f"## {heading}")
        names = contents.split()
        if "." in contents:
            source = next(iter(exports.values())).modules_collection[contents]
            blocks += markdown(description(source))
            names = [name for name in source.members if name in left and name not in named]
            names = [name for name in names if left[name].module is source]
        for name in names:
            blocks += entry(name, left.pop(name), exported)
    if left:
        blocks.append("## Other names")
    for name, value in left.items():
        blocks += entry(name, value, exported)
    return "\n\n".join(blocks)


def exports_of(module: Any) -> dict[str, Any]:
    found = {str(name): module[str(name)] for name in module.exports if not str(name).startswith("_")}
    found = {name: value.final_target if value.is_alias else value for name, value in found.items()}
    # Griffe takes a function for the module of the same name.
    return {name: value[name] if value.is_module else value for name, value in found.items()}


def take(exports: dict[str, Any], sections: dict[str, str]) -> dict[str, Any]:
    """Removes the names of `sections` from `exports`, and returns them."""
    return {name: exports.pop(name) for name in " ".join(sections.values()).split()}


def pages(directory: Path) -> dict[str, str]:
    """The pages of `evershard` and of `evershard.torch`, by file name."""
    package: Any = griffe.load("evershard", search_paths=[directory], allow_inspection=False, resolve_aliases=True)
    client = exports_of(package)
    blocks = exports_of(package["torch"])
    blocks.update({name: package[f"_torch.model.collections.{name}"] for name in OPTIONAL})
    exported = {value.path for value in (*client.values(), *blocks.values())}
    runs = take(blocks, RUNS)
    return {
        "python-torch.md": page("PyTorch API", description(package["torch"]), runs, RUNS, exported),
        "building-blocks.md": page("PyTorch building blocks", ABOUT_BLOCKS, blocks, BLOCKS, exported),
        "python.md": page("Python API", description(package), client, CLIENT, exported),
    }
