"""Turns ``convert=`` of a run into calls of `convert`: one for each entry of its ``modules``, and one for the rest."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from torch import nn

from evershard._torch.layers import Rows
from evershard.errors import InvalidArgument

_OF_WHOLE_MODEL = ("exclude", "modules", "name", "if_exists")


class Conversion(NamedTuple):
    #: Those that it may move.
    embeddings: set[nn.Module]
    #: The keywords of `convert`, with ``optimizer``.
    options: dict[str, object]


def conversions_of(model: nn.Module, rule: object, convert: Mapping[str, object] | None) -> list[Conversion]:
    """An entry of ``modules`` overrides the options of the embeddings below its path. The longest path counts."""
    common = {"optimizer": rule, **(convert or {})}
    by_path = common.pop("modules", {})
    paths = {one: path for path, one in model.named_modules() if isinstance(one, (nn.Embedding, nn.EmbeddingBag))}
    left = {embedding for embedding in paths if not isinstance(embedding, Rows)}
    if not isinstance(by_path, Mapping) or not all(isinstance(own, Mapping) for own in by_path.values()):
        raise TypeError(f"convert= takes modules such as {{'user': {{'unbounded': True}}}}, not {by_path!r}")
    if not by_path:
        return [Conversion(left, common)]
    exclude = common.get("exclude", ())
    for path in [exclude] if isinstance(exclude, str) else exclude:  # type: ignore[attr-defined]
        left -= {*model.get_submodule(path).modules()}
    conversions = []
    entries: list[tuple[str, Mapping[str, object]]] = sorted(by_path.items(), key=lambda entry: -len(entry[0]))
    for path, own in [*entries, ("", {})]:
        if refused := sorted(own.keys() & _OF_WHOLE_MODEL):
            raise InvalidArgument(f"convert= cannot give module {path!r} its own {refused[0]}: remove that")
        chosen = left & {*model.get_submodule(path).modules()}
        left -= chosen
        if chosen:
            others = [paths[embedding] for embedding in paths if embedding not in chosen]
            conversions.append(Conversion(chosen, {**common, **own, "exclude": others}))
    return conversions
