"""Reconciles the groups that a script gave to PyTorch's optimizer with those of an `Optimizer`, tables first::

    the script's     [embedding, layer a]  [layer b]
    the Optimizer's  [embedding]  [layer a]  [layer b]
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from evershard._torch.grad import local_optimizers
from evershard._torch.tables import rules

#: Keys of PyTorch's own, or of its schedulers.
_NOT_THE_SCRIPTS = {"params", "param_names", "lr", "betas", "initial_lr", "max_lr", "min_lr", *rules.OPTIONS}
_NOT_THE_SCRIPTS |= {"base_momentum", "max_momentum", "swa_lr", "amsgrad", "lr_decay", "maximize"}


class Groups(list):
    """``param_groups``. It compares the groups from when one is picked by position until the next loop over them.

    So a change by such a loop, as in a scheduler, does not count, even if the script has read a group by position.
    """

    local: Any = None
    #: Whether the script has shown that it knows where the tables' groups are.
    is_layout_known = False
    _picked: frozenset[int] = frozenset()
    _before: Sequence[dict[str, Any]] = ()
    _miss: tuple[int, str] | None = None

    def __getitem__(self, index: Any) -> Any:
        found = super().__getitem__(index)
        if not isinstance(index, slice) and not self.is_layout_known and self.local is not None:
            self._before = self._before if self._picked else list(map(_numbers, super().__iter__()))
            self._picked |= {int(index)}
        return found

    def __iter__(self) -> Iterator[dict[str, Any]]:
        if self._picked:
            picked, self._picked = self._picked, frozenset()
            self._miss = self._find_miss(picked) or self._miss
        return super().__iter__()

    def take_miss(self) -> tuple[int, str] | None:
        """A position and an option that was set there, but has not reached the script's group of that position."""
        iter(self)
        miss, self._miss = self._miss, None
        return miss

    def _find_miss(self, picked: frozenset[int]) -> tuple[int, str] | None:
        now, before = list(map(_numbers, self)), self._before
        if now == before or len(now) != len(before):
            return None
        given = local_optimizers.plain_groups(self.local)
        self.is_layout_known |= any(not -len(given) <= index < len(given) for index in picked)
        positions = {id(one): at for at, group in enumerate(self) for one in group["params"]}
        for index in () if self.is_layout_known else sorted(picked):
            meant = {positions[id(one)] for one in given[index] if one.requires_grad and id(one) in positions}
            for key, value in now[index].items():
                is_missed = any(before[at].get(key, value) == now[at].get(key) != value for at in meant)
                if is_missed and value != before[index].get(key, value):
                    return index, key
        return None


def own_keys(handles: Sequence[Any], local: Any) -> tuple[dict[str, Any], list[str]]:
    """The keys that the script has added to the groups of these tables, and the names of those on which they differ."""
    groups = [local.param_groups[at] for at in _positions(handles, local) if at is not None]
    keys = [key for key in {key: None for group in groups for key in group} if key not in _NOT_THE_SCRIPTS]
    values = {key: [group.get(key) for group in groups] for key in keys if key not in local.defaults}
    differing = [key for key, some in values.items() if not _are_equal(some)]
    return {key: some[0] for key, some in values.items() if key not in differing}, differing


def with_tables(values: Sequence[Any], tables: Sequence[dict[str, Any]], local: Any) -> list[Any]:
    """Turns a value for each of the script's groups into one for each of the `Optimizer`'s."""
    found = []
    for group in tables:
        positions = _positions(group["params"], local)
        own = [values[at] for at in positions if at is not None]
        if None in positions or not _are_equal(own):
            raise ValueError(
                f"the scheduler got {len(values)} values, but the Optimizer has {len(tables) + len(values)} groups, "
                "and that of its tables matches none of the local optimizer's: list the tables' values first, one for "
                "each of optimizer.table_groups"
            )
        found.append(own[0])
    return [*found, *values]


def _positions(handles: Sequence[Any], local: Any) -> list[int | None]:
    """For each handle, the number of the script's group that had it."""
    numbers = {id(one): at for at, some in enumerate(local_optimizers.plain_groups(local)) for one in some}
    return [numbers.get(id(one)) for one in handles]


def _are_equal(values: Sequence[Any]) -> bool:
    first = values[0]
    return all(one is first or (isinstance(one, (int, float, str)) and one == first) for one in values)


def _numbers(group: dict[str, Any]) -> dict[str, Any]:
    """Reading an option that is a tensor would wait for its device."""
    return {key: one for key, one in group.items() if isinstance(one, (int, float)) or key == "betas"}
