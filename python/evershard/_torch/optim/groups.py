"""Reconciles the groups that a script gave to PyTorch's optimizer with those of an `Optimizer`, tables first::

    the script's     [embedding, layer a]  [layer b]
    the Optimizer's  [embedding]  [layer a]  [layer b]

A loop over all groups reaches everything by itself. Any other change to a part of one of the script's groups is copied
to its other parts. If that would not give PyTorch's result, the change is undone and raises.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from evershard._torch.grad import local_optimizers
from evershard._torch.tables import rules

#: Keys of PyTorch's own, or of its schedulers.
_NOT_THE_SCRIPTS = {"params", "param_names", "lr", "betas", "initial_lr", "max_lr", "min_lr", *rules.OPTIONS}
_NOT_THE_SCRIPTS |= {"base_momentum", "max_momentum", "swa_lr", "amsgrad", "lr_decay", "maximize"}
_Options = list[dict[str, Any]]
UNKNOWN_RATE = (
    "the optimizer of a table that was opened by name is unknown, so its rate cannot be scheduled: "
    "open it with cluster.create_table() or with optimizer="
)
_MISSING = {
    "lr": UNKNOWN_RATE,
    "initial_lr": "a group of tables lacks 'initial_lr': set it in a loop over the evershard.torch.Optimizer's "
    "param_groups, or in the local optimizer before you wrap it",
}
_BY_POSITION = (
    "the tables' groups come first in param_groups, so change it in a loop over all param_groups, or over "
    "optimizer.table_groups or optimizer.local_optimizer.param_groups"
)
_BY_LOCAL = (
    "give the scheduler the evershard.torch.Optimizer in place of the local one, give the table's rule a schedule=, or "
    "give the local optimizer only the local parameters"
)


class TableGroup(dict):
    """A parameter group of tables. It explains a missing key, and reports a write to its list."""

    #: The keys that come from the script's own groups, and those on which the groups of its tables differ.
    script_keys: tuple[str, ...] = ()
    differing_keys: tuple[str, ...] = ()
    #: Its first rate, if the script's groups have ``initial_lr``. As a key, it would override the rule's schedule.
    initial_rate: float | None = None
    owner: Groups | None = None

    def __missing__(self, key: str) -> Any:
        if key == "initial_lr" and self.initial_rate is not None:
            return self.initial_rate
        if key in self.differing_keys:
            raise KeyError(
                f"tables with one initial rate share a parameter group, which lacks {key!r} because the script's "
                "groups differ in it: convert these tables separately with different rates, or set it in "
                "optimizer.table_groups"
            )
        raise KeyError(_MISSING.get(key, key))

    def get(self, key: str, default: Any = None) -> Any:
        has_answer = key in self.differing_keys or (key == "initial_lr" and self.initial_rate is not None)
        return self[key] if has_answer else super().get(key, default)

    def __setitem__(self, key: str, value: Any) -> None:
        self.update({key: value})

    def update(self, *args: Any, **kwargs: Any) -> None:
        if self.owner is not None:
            self.owner.note_use(None)
        super().update(*args, **kwargs)


class Groups(list):
    """``param_groups``."""

    local: Any = None
    #: Whether the script has shown that it knows where the tables' groups are.
    is_layout_known = False
    #: The options from before the script picked groups by position, and those positions. None is a table's group.
    _before: _Options | None = None
    _picked: frozenset[int | None] = frozenset()
    _open_loops = 0
    #: The local optimizer's rates, and all options, when `follow_local` last saw a change.
    _rates: Sequence[float | None] = ()
    _followed: Sequence[dict[str, Any]] = ()

    def __getitem__(self, index: Any) -> Any:
        found = super().__getitem__(index)
        if not isinstance(index, slice):
            self.note_use(int(index))
        return found

    def __iter__(self) -> Iterator[dict[str, Any]]:
        if not self._open_loops:
            self.settle()
        self._open_loops += 1
        try:
            yield from super().__iter__()
            if self._open_loops == 1:
                self._before = None
        finally:
            self._open_loops -= 1

    def note_use(self, index: int | None) -> None:
        if self._before is None and self.local is not None and not self.is_layout_known:
            self._before = self._options()
            self._picked = frozenset()
        self._picked |= {index}

    def settle(self) -> None:
        """Completes the changes that the script has made by position, or in a loop that it has left early."""
        before = self._before
        self._before = None
        if before is None or (now := self._options()) == before or len(now) != len(before):
            return
        count = len(self.local.param_groups)
        picked = {index for index in self._picked if index is not None}
        self.is_layout_known |= any(not -count <= index < count for index in picked)
        if None in self._picked:
            picked |= {at for at in range(len(now)) if now[at] != before[at] and at - len(now) not in picked}
        if not self.is_layout_known and max(picked) < count:
            self._spread({index % len(now): index % count for index in sorted(picked)}, before, _BY_POSITION)

    def follow_local(self, is_scheduled: Callable[[], bool]) -> None:
        """Gives the tables the changes of a schedule that knows only the local optimizer."""
        if self.local is None or _rates_of(self.local) == self._rates:
            return
        before = self._followed
        first = len(self) - len(self.local.param_groups)
        if not self.is_layout_known and is_scheduled():
            self._spread({at: at - first for at in range(first, min(len(self), len(before)))}, before, _BY_LOCAL)
        self.accept()

    def accept(self) -> None:
        """Takes the present options as they are, as after a load."""
        self._before = None
        self._rates = _rates_of(self.local)
        self._followed = self._options()

    def start_following(self) -> None:
        """A scheduler that the local optimizer has already may have changed its rates, as a warm-up does."""
        self.accept()
        self._rates = ()
        for options in self._followed:
            if "initial_lr" in options:
                options["lr"] = options["initial_lr"]

    def _options(self) -> _Options:
        return [_numbers(group) for group in super().__iter__()]

    def _spread(self, meant: dict[int, int], before: Sequence[dict[str, Any]], remedy: str) -> None:
        """`meant` has the script's group for each position that may have changed."""
        groups = self[:]
        now = self._options()
        parts = _parts_of(groups, self.local)
        changes = [
            (at, key, value)
            for at in meant
            for key, value in now[at].items()
            if before[at].get(key, value) != value and key != "initial_lr"
        ]
        writes = []
        for at, key, value in changes:
            own = parts[meant[at]]
            others = {other for other in own if before[other].get(key, value) == now[other].get(key) != value}
            if remedy is _BY_LOCAL:
                others = {other for other in others if not any(map(_has_schedule, groups[other]["params"]))}
            equal = {other for other in others if before[other][key] == before[at][key]}
            is_possible = not any(_is_trained(groups[other]) for other in others - equal)
            is_possible &= at in own or not others
            # A group of tables may also have those of another group of the script.
            sharing = [some[0] for index, some in enumerate(parts) if index != meant[at] and {at, *equal} & {*some[1:]}]
            if not is_possible or any(now[other].get(key, value) != value for other in sharing):
                for position, name, _ in changes:
                    dict.__setitem__(groups[position], name, before[position][name])
                raise RuntimeError(
                    f"the change of {key!r} to {value} cannot reach both the tables and the layers of the script's "
                    f"group {meant[at]}, and no others, so it is undone: {remedy}"
                )
            writes += [(other, key, value) for other in equal]
        for at, key, value in writes:
            dict.__setitem__(groups[at], key, value)


def _parts_of(groups: Sequence[dict[str, Any]], local: Any) -> list[list[int]]:
    """For each of the script's groups: the position of its local parameters, and then those of its tables."""
    first = len(groups) - len(local.param_groups)
    tables = {id(handle): at for at, group in enumerate(groups[:first]) for handle in group["params"]}
    return [
        [first + index, *{tables[id(one)] for one in given if id(one) in tables}]
        for index, given in enumerate(_given_to(local))
    ]


def _given_to(local: Any) -> list[list[Any]]:
    """The parameters of each group, with the tables. A wrapper shares its groups with the optimizer that got those."""
    owners = [local, *filter(local_optimizers.had_handles, local_optimizers.existing())]
    pairs = (pair for one in owners for pair in zip(one.param_groups, local_optimizers.plain_groups(one)))
    given = {id(group): parameters for group, parameters in pairs}
    return [given.get(id(group), group["params"]) for group in local.param_groups]


def _is_trained(group: dict[str, Any]) -> bool:
    return any(one.requires_grad for one in group["params"])


def _has_schedule(handle: Any) -> bool:
    return getattr(rules.rule_of(handle.source.table), "schedule", None) is not None


def _rates_of(local: Any) -> list[float | None]:
    """Reading a rate that is a tensor would wait for its device."""
    rates = () if local is None else (group.get("lr") for group in local.param_groups)
    return [rate if isinstance(rate, float) else None for rate in rates]


def find_contradiction(tables: Sequence[TableGroup], local: Any) -> str | None:
    """An option that the script has chosen for the group of a trained table, and that the table's rule overrides.

    The options that all groups have, and the others than the rate in a group with layers, are those of the layers.
    """
    scripts = [{**_numbers(group), "lr": group.get("initial_lr", group.get("lr"))} for group in local.param_groups]
    for group in tables:
        for handle, at in zip(group["params"], _positions(group["params"], local)):
            if at is None or not handle.requires_grad:
                continue
            for key in ["lr"] if local.param_groups[at]["params"] else scripts[at]:
                value = scripts[at][key]
                is_chosen = value != local.defaults.get(key, value) and any(one.get(key) != value for one in scripts)
                if is_chosen and key in group and key not in group.script_keys and group[key] != value:
                    return (
                        f"the script gives table {handle.source.table.name!r} a group with {key}={value}, but its "
                        f"update rule has {group[key]}: set the value in the rule or in optimizer.table_groups, or "
                        "give the local optimizer only the local parameters"
                    )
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
