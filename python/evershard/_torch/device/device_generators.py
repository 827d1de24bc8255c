"""The default random generators of accelerators."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import torch

from evershard._torch.device.bus import module_of


class DeviceGenerator(NamedTuple):
    """That of one device. Only some kinds of devices have a ``torch.Generator`` for it."""

    device: torch.device

    def get_state(self) -> tuple[str, torch.Tensor]:
        """A stored format. Each rank has a device of its own, so it has only the type."""
        return self.device.type, module_of(self.device).get_rng_state(self.device)

    def set_state(self, state: tuple[str, torch.Tensor]) -> None:
        """Ignores the state of another type of device."""
        kind, values = state
        if kind == self.device.type:
            module_of(self.device).set_rng_state(values, self.device)

    def stands_for(self, generator: Any) -> bool:
        index, generators = self.device.index or 0, getattr(module_of(self.device), "default_generators", ())
        return any(generator is one for one in generators[index : index + 1])


def generators_of(tensors: Iterable[torch.Tensor]) -> list[DeviceGenerator]:
    """Those of the tensors' distinct devices, in their order."""
    devices = dict.fromkeys(one.device for one in tensors)
    return [DeviceGenerator(one) for one in devices if one.type != "cpu" and hasattr(module_of(one), "get_rng_state")]
