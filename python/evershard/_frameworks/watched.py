"""Which parts of a trainer the search for unkept values covers. See _run/values/unkept.py."""

from __future__ import annotations

import collections
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from evershard._frameworks.kept import Kept
from evershard._frameworks.lightning import private as lightning
from evershard._frameworks.transformers import private as transformers
from evershard._run.values import variables
from evershard._run.values.census import Scope


def of_lightning(trainer: Any, package: Any, kept: Kept) -> Scope:
    """Its own callbacks and its connectors are kept, or only show progress."""
    attributes = _attributes_of(trainer)
    module = trainer.lightning_module
    datamodule = attributes.get("datamodule")
    callbacks = [one for one in attributes["callbacks"] if not _extends_library(one, package.Callback)]
    opened = [one for one in (*callbacks, datamodule) if one is not None]
    bases = (package.Callback, package.LightningDataModule, *package.LightningModule.__mro__)
    saving = [one for one in (*opened, module) if _overrides(one, "on_load_checkpoint", bases)]
    saving += [one for one in opened if _overrides(one, "load_state_dict", bases)]
    saving += [one for one in attributes["callbacks"] if _extends_library(one, package.Callback)]
    own = {id(module): lightning.OWN_OF_MODULE, id(trainer): lightning.OWN_OF_TRAINER}
    return _scope(trainer, opened, saving, own, kept)


def of_transformers(trainer: Any, package: Any, kept: Kept) -> Scope:
    """`package` is the module of its callbacks' base classes. Those of TRL count as the script's."""
    callbacks = _attributes_of(trainer)["callback_handler"].callbacks
    saving = [one for one in callbacks if issubclass(type(one), package.ExportableState)]
    saving += [one for one in callbacks if _extends_library(one, package.TrainerCallback)]
    return _scope(trainer, callbacks, saving, {id(trainer): transformers.OWN_OF_TRAINER}, kept)


def _scope(
    trainer: object, opened: Iterable[object], saving: list[object], own: Mapping[int, Collection[str]], kept: Kept
) -> Scope:
    attributes: dict[int, set[str]] = collections.defaultdict(set, {key: set(names) for key, names in own.items()})
    for owner, name in kept.values.values():
        attributes[id(owner)].add(name)
    values = [_attributes_of(owner).get(name) for owner, name in kept.values.values()]
    named = [("trainer", trainer), *((f"<{type(one).__name__}>", one) for one in opened)]
    return Scope(named, saving, dict(attributes), values)


def _attributes_of(value: object) -> dict[str, Any]:
    return variables.Attributes(type(value)).of(value)


def _extends_library(callback: object, root: type) -> bool:
    """Whether it is, or derives from, one of the ready-made callbacks in the package of their `root` class."""
    others = (one for one in variables.bases_of(type(callback)) if one not in root.__mro__)
    return any(variables.package_of(one) in (variables.package_of(root), "evershard") for one in others)


def _overrides(value: object, method: str, bases: Collection[type]) -> bool:
    definer = variables.definer_of(type(value), method)
    return definer is not None and not any(definer in base.__mro__ for base in bases)
