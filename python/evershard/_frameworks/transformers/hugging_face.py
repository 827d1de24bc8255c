"""Keeps the saves and loads of transformers and PEFT from losing a table's rows.

``save_pretrained()`` gets its rows from layers/state.py. These wrappers cover what that cannot see: a state that the
caller made before the save, a table with several keys, a file without rows, and PEFT's renaming of keys.
"""

from __future__ import annotations

import importlib
import os
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook

from evershard._frameworks.transformers import private as transformers
from evershard._torch.compat import patches
from evershard._torch.layers import Rows, decode, exports, names_table
from evershard._torch.tables import made_up

_RECORD = "_extra_state"
#: For each model that ``from_pretrained()`` is loading: the records of its files, by the path of their module.
_records: weakref.WeakKeyDictionary[nn.Module, dict[str, dict[str, Any]]] = weakref.WeakKeyDictionary()
#: For each of PEFT's wrappers: the adapter that it is about to load.
_loading: weakref.WeakKeyDictionary[nn.Module, str] = weakref.WeakKeyDictionary()


def install() -> None:
    """transformers imports its models late, but ``from_pretrained()`` builds the embeddings before it loads them."""
    register_module_module_registration_hook(_watch_at_embedding)


def watch() -> None:
    """Wraps the libraries that the script has imported so far."""
    patches.wrap("read pretrained", _read_records)
    patches.wrap("finish pretrained", _remember_made_up)
    patches.wrap("save pretrained", _save_shared_once)
    patches.wrap("save adapter", _save_adapter)
    patches.wrap("list adapter's keys", _require_no_record)
    patches.wrap("load adapter's module", _load_renamed_rows)


def _watch_at_embedding(parent: nn.Module, name: str, child: nn.Module | None) -> None:
    if isinstance(child, nn.Embedding):
        watch()


def _read_records(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    result = original(*args, **kwargs)
    unexpected = getattr(result[0], "unexpected_keys", ()) if isinstance(result, tuple) else ()
    if len(args) > 2 and any(key.endswith(_RECORD) for key in unexpected):
        model, state, files = args[:3]
        entries = state if state is not None else _entries_in(files)
        _records[model] = {key: record for key, value in entries.items() if (record := _record_in(key, value))}
    return result


def _entries_in(files: Iterable[str | os.PathLike]) -> dict[str, Any]:
    """Those that may name a table."""
    entries: dict[str, Any] = {}
    for path in map(str, files):
        if path.endswith(".safetensors"):
            with importlib.import_module("safetensors").safe_open(path, framework="pt") as file:
                keys = file.keys()
                entries.update({key: file.get_tensor(key) for key in keys if key.endswith(_RECORD)})
        else:
            state = importlib.import_module("transformers.modeling_utils").load_state_dict(path)
            entries.update({key: value for key, value in state.items() if key.endswith(_RECORD)})
    return entries


def _record_in(key: str, value: Any) -> dict[str, Any] | None:
    try:
        record = decode(value) if key.endswith(_RECORD) else None
    except ValueError:
        return None
    return record if names_table(record) else None


def _remember_made_up(original: Callable[..., Any], model: nn.Module, *args: Any, **kwargs: Any) -> Any:
    report = original(model, *args, **kwargs)
    records = _records.pop(model, {})
    for path, module in model.named_modules(remove_duplicate=False) if records else ():
        if isinstance(module, (nn.Embedding, nn.EmbeddingBag)) and f"{path}.weight" in report.missing_keys:
            # The file may be of a model with another head, or use other names for the outer modules.
            shared = {key: _shared_ending(key, f"{path}.{_RECORD}") for key in records}
            key = max(shared, key=shared.__getitem__)
            if shared[key] > 1:
                made_up.remember(module.weight, records[key], is_certain=True)
    return report


def _shared_ending(key: str, other: str) -> int:
    """How many of their last parts two keys have in common."""
    pairs = list(zip(reversed(key.split(".")), reversed(other.split("."))))
    return next((at for at, (one, two) in enumerate(pairs) if one != two), len(pairs))


def _save_shared_once(original: Callable[..., Any], model: nn.Module, *args: Any, **kwargs: Any) -> Any:
    """transformers raises for a tensor under several keys unless the model declares the tie, so others stay copies."""
    _check_given_state(model, kwargs.get("state_dict"))
    users: dict[int, list[tuple[str, Rows]]] = {}
    for path, module in model.named_modules(remove_duplicate=False):
        if isinstance(module, Rows) and exports.is_plain(module.effective_run()):
            users.setdefault(id(module.weight_handle), []).append((f"{path}.weight", module))
    weights: list[Any] = []
    duplicates: set[str] = set()
    for keys in (dict(some) for some in users.values() if len(some) > 1):
        declared = transformers.declared_ties(model, keys)
        if len(declared) >= len(keys) - 1:
            weights.append(keys[declared[0]].weight_handle)
            duplicates.update(declared)
    with exports.sharing(weights, frozenset(duplicates)):
        return original(model, *args, **kwargs)


def _save_adapter(original: Callable[..., Any], model: nn.Module, *args: Any, **kwargs: Any) -> Any:
    _check_given_state(model, kwargs.get("state_dict"))
    return original(model, *args, **kwargs)


def _check_given_state(model: nn.Module, state: object) -> None:
    """The state may be older than the table, so the current rows cannot complete it."""
    if isinstance(state, Mapping) and any(isinstance(module, Rows) for module in model.modules()):
        rowless = (key for key in state if key.removesuffix(_RECORD) + "weight" not in state)
        if tables := sorted({record["table"] for key in rowless if (record := _record_in(key, state[key]))}):
            raise ValueError(
                f"save_pretrained() would write no rows of the tables {tables}, because its state_dict= has none: omit "
                "that argument"
            )


def _require_no_record(original: Callable[..., dict[str, str]], wrapper: Any, adapter: str) -> dict[str, str]:
    """PEFT raises if its file lacks a key of a module's ``state_dict()``, and a plain file has no records."""
    keys = original(wrapper, adapter)
    if not keys:
        return keys
    _loading[wrapper] = adapter
    records = {inner + _RECORD for inner in _prefixes_of_tables(wrapper.modules_to_save[adapter])}
    return {key: target for key, target in keys.items() if key not in records}


def _prefixes_of_tables(saved: nn.Module) -> list[str]:
    paths = (path for path, module in saved.named_modules(remove_duplicate=False) if isinstance(module, Rows))
    return [f"{path}." if path else "" for path in paths]


def _load_renamed_rows(original: Callable[..., Any], wrapper: Any, state: Any, prefix: str, *args: Any) -> Any:
    """PEFT renames only the keys that it requires. Those lack the records, and the rows of large tables."""
    adapter = _loading.pop(wrapper, None)
    for inner in () if adapter is None else _prefixes_of_tables(wrapper.modules_to_save[adapter]):
        for key in (inner + "weight", inner + _RECORD):
            if prefix + key in state:
                state.setdefault(f"{prefix}modules_to_save.{adapter}.{key}", state.pop(prefix + key))
    return original(wrapper, state, prefix, *args)
