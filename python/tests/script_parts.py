"""Loaders and optimizers like those of users' scripts. They do not import Evershard, so they suit any release."""

import collections

import torch

ROWS = 24
IDS = torch.arange(ROWS)


def ahead(batches, depth=2):
    held = collections.deque()
    for batch in batches:
        held.append(batch)
        if len(held) > depth:
            yield held.popleft()
    yield from held


class Rewinding:
    """Is its own iterator, and shuffles in ``__iter__``."""

    def __init__(self, ids=IDS, size=8):
        self.ids, self.size = ids, size

    def __len__(self):
        return len(self.ids) // self.size

    def __iter__(self):
        self.rest = iter(self.ids[torch.randperm(len(self.ids))].split(self.size))
        return self

    def __next__(self):
        return next(self.rest)


class Seeded:
    """A sampler that is not PyTorch's."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(torch.randperm(ROWS, generator=torch.Generator().manual_seed(self.epoch)).tolist())


class Wrapper(torch.optim.Optimizer):
    """Keeps its state in another optimizer, as ZeRO does, and has PyTorch's layout."""

    def __init__(self, parameters, make):
        self.inner = None
        super().__init__(parameters, {"lr": None})
        self.inner = make([{"params": list(group["params"])} for group in self.param_groups])
        _copy_rates(self.inner, self)

    def add_param_group(self, group):
        super().add_param_group(group)
        if self.inner is not None:
            self.inner.add_param_group(dict(group))

    def step(self):
        _copy_rates(self, self.inner)
        self.inner.step()

    def state_dict(self):
        state = self.inner.state_dict()
        for own, group in zip(self.param_groups, state["param_groups"]):
            group.update({key: own[key] for key in ("lr", "initial_lr") if key in own})
        return state

    def load_state_dict(self, state):
        assert [one for group in state["param_groups"] for one in group["params"]][:1] == [0]
        self.inner.load_state_dict(state)
        _copy_rates(self.inner, self)


def _copy_rates(source, target):
    for one, other in zip(source.param_groups, target.param_groups):
        other["lr"] = one["lr"]
