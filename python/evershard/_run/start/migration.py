"""``migrate=``: fits stored weights to a model that a new stage has changed, and lists the changes."""

from __future__ import annotations

import itertools
import json
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Literal, NamedTuple, Optional

import torch
from torch import nn

from evershard._local_state import module_states
from evershard._local_state.placement import unwrapped
from evershard._local_state.team import Team
from evershard._run.stored import layers
from evershard._torch.compat import private
from evershard.errors import Conflict

#: From the stored values and the script's initial ones to the new values.
Function = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
Entries = Mapping[str, Optional[Function]]
Kind = Literal["New", "Extended", "Reshaped", "Reset", "Rewritten", "Dropped"]
_SHOWN_MAX = 12


def check_option(migrate: object) -> None:
    if migrate is None:
        return
    if not isinstance(migrate, Mapping):
        raise TypeError(f"migrate= takes a dict such as {{'head': function, 'old': None}}, not {migrate!r}")
    for key, entry in migrate.items():
        if not isinstance(key, str) or not (entry is None or callable(entry)):
            raise TypeError(f"migrate= maps a module's path to a function or None, not {key!r}: {entry!r}")


class Misfit(NamedTuple):
    """A stored weight for which the model has no place, or one of another shape."""

    key: str
    #: Both shapes. Empty if the model lacks the weight.
    shapes: str = ""


class Migration:
    """That of one start. An entry covers the weights below its path, and applies only to those that do not fit."""

    def __init__(self, run: str, stage: str | None, entries: Entries | None):
        self._run = run
        self._stage = stage
        self._entries = dict(entries or {})
        #: Whether the weights differ in more than their values from those of the last commit.
        self.changes_model = False
        #: The ids of the parameters whose optimizer state no longer fits.
        self.reshaped: set[int] = set()
        self._listed: dict[Kind, dict[str, None]] = {}
        #: A start fits the layers more than once, and has overwritten these after the first time.
        self._initial: dict[str, torch.Tensor] = {}
        #: By key: checksums of a function's arguments and of its result.
        self._checksums: dict[str, tuple[int, int]] = {}

    def function_for(self, key: str) -> Function | None:
        path = self._path_of(key)
        return None if path is None else self._entries[path]

    def covers(self, key: str) -> bool:
        """Whether it has an entry, which may be None."""
        return self._path_of(key) is not None

    def allows(self, misfit: Misfit) -> bool:
        path = self._path_of(misfit.key)
        return path is not None and (bool(misfit.shapes) or self._entries[path] is None)

    def require(self, misfits: Iterable[Misfit]) -> None:
        """Raises unless the script has said what becomes of each."""
        refused = [misfit for misfit in misfits if not self.allows(misfit)]
        if not refused:
            return
        causes = [f"{key!r} {f'changes from {shapes}' if shapes else 'is gone'}" for key, shapes in refused]
        entries = [f"{key!r}: {'function' if shapes else None}" for key, shapes in refused]
        raise Conflict(
            f"run {self._run!r} is unchanged, because stage {self._stage!r} would lose trained weights: "
            f"{_joined(causes)}. Keep their names and shapes, or pass migrate={{{_joined(entries)}}}. A function makes "
            "the new values from the stored and the initial ones, and None discards the stored ones"
        )

    def note(self, kind: Kind, what: str) -> None:
        self._listed.setdefault(kind, {})[what] = None

    def describe(self) -> str:
        """Sentences that follow the announcement of the stage."""
        return "".join(f". {kind}: {_joined(list(listed))}" for kind, listed in sorted(self._listed.items()))

    def apply(self, key: str, stored: torch.Tensor, initial: torch.Tensor, seed: int = 0) -> torch.Tensor:
        """The function draws the same random numbers in each start and rank, and leaves the script's as they are."""
        function = self.function_for(key)
        assert function is not None
        with torch.random.fork_rng(devices=[]), torch.no_grad():
            torch.default_generator.manual_seed(zlib.crc32(key.encode(), seed))
            values = function(stored, initial)
        if not isinstance(values, torch.Tensor) or values.shape != initial.shape:
            found = list(values.shape) if isinstance(values, torch.Tensor) else type(values).__name__
            raise Conflict(
                f"run {self._run!r} is unchanged, because the function of migrate= has returned {found} for {key!r}: "
                f"return a tensor of the shape {list(initial.shape)}"
            )
        return values.detach()

    def fit(self, module: nn.Module, stored: Mapping[str, object], prefix: str = "") -> dict[str, object]:
        """The state to load into the module. `prefix` is the module's name in `migrate`."""
        own = layers.state_of(unwrapped(module))
        self.require(misfits_of(own, stored, prefix))
        by_key = {layers.plain_key(key): value for key, value in stored.items()}
        for path in _outermost(map(layers.plain_key, own), by_key):
            self._note_change("New", prefix + path)
        for path in _outermost(by_key, set(map(layers.plain_key, own))):
            self._note_change("Dropped", prefix + path)
        fitted = {key: stored.get(key, by_key.get(layers.plain_key(key), value)) for key, value in own.items()}
        parameters = dict(unwrapped(module).named_parameters(remove_duplicate=False))
        for key, value in own.items():
            if shapes := _other_shapes(fitted[key], value):
                fitted[key] = self._reshape(prefix + layers.plain_key(key), fitted[key], value, shapes)
                if key in parameters:
                    self.reshaped.add(id(parameters[key]))
        return fitted

    def fit_unless_loadable(self, module: nn.Module, stored: object, prefix: str = "") -> object:
        """Some modules take a state with other keys or shapes by themselves, as PyTorch's observers do."""
        if not isinstance(stored, dict):
            return stored
        own = layers.state_of(unwrapped(module))
        if own.keys() == stored.keys() and not misfits_of(own, stored):
            return stored
        try:
            module_states.load(unwrapped(module), stored)
        except (KeyError, RuntimeError, ValueError):
            return self.fit(module, stored, prefix)
        return stored

    def require_equal_ranks(self, team: Team) -> None:
        """All ranks must call this."""
        first, *others = (json.loads(bytes(text)) for text in team.gather(json.dumps(self._checksums).encode()))
        for key, (given, made) in first.items():
            if any(key in other and other[key][0] == given and other[key][1] != made for other in others):
                raise Conflict(
                    f"run {self._run!r} is unchanged, because the function of migrate= gives the ranks different "
                    f"values for {key!r}: draw random numbers only from PyTorch's default generator"
                )

    def _reshape(self, key: str, stored: object, own: torch.Tensor, shapes: str) -> torch.Tensor:
        assert isinstance(stored, torch.Tensor)
        if self.function_for(key) is None:
            self._note_change("Reset", f"{key} from {shapes}")
            return own
        if private.is_dtensor(own) or private.is_dtensor(stored):
            raise Conflict(
                f"run {self._run!r} is unchanged, because migrate= cannot reshape the sharded weight {key!r}: keep "
                "its shape, or give the module another name"
            )
        self._note_change("Reshaped", f"{key} from {shapes}")
        initial = self._initial.setdefault(key, own.to("cpu", copy=True))
        values = self.apply(key, stored.to("cpu", copy=True), initial.clone())
        self._checksums[key] = (_checksum(stored, initial), _checksum(values))
        return values

    def _note_change(self, kind: Kind, what: str) -> None:
        self.changes_model = True
        self.note(kind, what)

    def _path_of(self, key: str) -> str | None:
        return next((path for path in reversed(["", *_paths_to(key)]) if path in self._entries), None)


def misfits_of(own: Mapping[str, object], stored: Mapping[str, object], prefix: str = "") -> list[Misfit]:
    """Compares two states of local layers. A table's entry there is None."""
    by_key = {layers.plain_key(key): value for key, value in own.items()}
    found = []
    for key, value in stored.items():
        plain = layers.plain_key(key)
        if plain not in by_key:
            found += [] if value is None else [Misfit(prefix + plain)]
        elif not key.endswith("_extra_state") and (shapes := _other_shapes(value, own.get(key, by_key[plain]))):
            found.append(Misfit(prefix + plain, shapes))
    return found


def _other_shapes(stored: object, own: object) -> str:
    """Empty unless both are tensors whose shapes are known and differ."""
    if not isinstance(stored, torch.Tensor) or not isinstance(own, torch.Tensor):
        return ""
    if nn.parameter.is_lazy(stored) or nn.parameter.is_lazy(own) or stored.shape == own.shape:
        return ""
    return f"{list(stored.shape)} to {list(own.shape)}"


def _paths_to(key: str) -> list[str]:
    return list(itertools.accumulate(key.split("."), "{}.{}".format))


def _outermost(keys: Iterable[str], others: Collection[str]) -> list[str]:
    """For each of the keys that `others` lack, the shortest path below which they have nothing."""
    known = {path for key in others for path in _paths_to(key)}
    missing = (next((path for path in _paths_to(key) if path not in known), None) for key in keys)
    return list(dict.fromkeys(path.removesuffix("._extra_state") for path in missing if path is not None))


def _checksum(*tensors: torch.Tensor) -> int:
    total = 0
    for tensor in tensors:
        total = zlib.crc32(tensor.detach().cpu().flatten().contiguous().view(torch.uint8).numpy().data, total)
    return total


def _joined(items: list[str]) -> str:
    more = len(items) - _SHOWN_MAX
    return ", ".join(items[:_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
