"""Which parts of a trainer the search for the script's values covers. See _run/values/search.py."""

from __future__ import annotations

import collections
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from evershard._frameworks.kept import Kept
from evershard._frameworks.lightning import private as lightning
from evershard._frameworks.transformers import private as transformers
from evershard._run.values.search import Scope
from evershard._torch.compat import variables


def of_lightning(trainer: Any, package: Any, kept: Kept) -> Scope:
    attributes = _attributes_of(trainer)
    datamodule = attributes.get("datamodule")
    opened = [*attributes["callbacks"], *([] if datamodule is None else [datamodule])]
    bases = (package.Callback, package.LightningDataModule)
    saving = [one for one in opened if _overrides(one, "load_state_dict", bases)]
    own = {id(trainer.lightning_module): lightning.OWN_OF_MODULE, id(trainer): lightning.OWN_OF_TRAINER}
    return _scope(trainer, opened, saving, own, kept, package.Callback)


def of_transformers(trainer: Any, package: Any, kept: Kept) -> Scope:
    """`package` is the module of its callbacks' base classes. Those of TRL count as the script's."""
    callbacks = _attributes_of(trainer)["callback_handler"].callbacks
    saving = [one for one in callbacks if issubclass(type(one), package.ExportableState)]
    own = {id(trainer): transformers.OWN_OF_TRAINER}
    return _scope(trainer, callbacks, saving, own, kept, package.TrainerCallback)


def _scope(
    trainer: object,
    opened: Sequence[object],
    saving: Sequence[object],
    own: Mapping[int, Collection[str]],
    kept: Kept,
    root: type,
) -> Scope:
    """The ready-made callbacks in the package of their `root` class are kept, or only show progress."""
    attributes: dict[int, set[str]] = collections.defaultdict(set, {key: set(names) for key, names in own.items()})
    for owner, name in kept.values.values():
        attributes[id(owner)].add(name)
    trusted = [_attributes_of(trainer).get(name) for name in own[id(trainer)]]
    for callback in (one for one in opened if variables.derives(type(one), root)):
        bases = [base for base in variables.bases_of(type(callback)) if base not in root.__mro__]
        ready = [base for base in bases if variables.package_of(base) in (variables.package_of(root), "evershard")]
        # A ``LambdaCallback`` has the script's functions as attributes.
        has_hooks = any(name.startswith("on_") for name in _attributes_of(callback))
        if ready and ready == bases and not has_hooks:
            attributes[id(callback)].update(_attributes_of(callback))
            # One with a state is opened for its label. Otherwise a list of callbacks would seem to change with it.
            trusted += [] if any(one is callback for one in saving) else [callback]
        attributes[id(callback)].update(*map(variables.names_used_by, ready))
    values = [_attributes_of(owner).get(name) for owner, name in kept.values.values()]
    named = [("trainer", trainer), *((f"<{type(one).__name__}>", one) for one in opened)]
    return Scope(named, trusted, saving, dict(attributes), values)


def _attributes_of(value: object) -> dict[str, Any]:
    return variables.Attributes(type(value)).of(value)


def _overrides(value: object, method: str, bases: Collection[type]) -> bool:
    definer = variables.definer_of(type(value), method)
    return definer is not None and not any(definer in base.__mro__ for base in bases)
