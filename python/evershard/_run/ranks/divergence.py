"""Tells the parameters that may differ between ranks, as frozen or by rounding, from those that have diverged."""

from __future__ import annotations

import hashlib
import json
import math
from typing import Any

import torch

from evershard._local_state import module_states
from evershard._local_state.codec import Encoder
from evershard._local_state.team import Team
from evershard._run.stored.layers import plain_key
from evershard._torch.grad import Remote

#: Of each parameter, about this many values are compared.
_SAMPLES = 16
_RELATIVE_ERROR = 0.1
_ABSOLUTE_ERROR = 1e-3


class Divergence:
    """`own` names the former, and is part of the run's state. All ranks make the same calls."""

    def __init__(self, ddp: Any, team: Team, own: list[str]):
        self._ddp, self._team, self._own = ddp, team, own

    def shared(self) -> dict[str, Any]:
        """The parameters that have been equal so far."""
        ignored, own = self._ddp.parameters_to_ignore, set(self._own)
        named = ((plain_key(name), one) for name, one in self._ddp.module.named_parameters() if name not in ignored)
        return {name: one for name, one in named if name not in own and not isinstance(one, Remote)}

    def find(self) -> list[str]:
        """Those of them that differ now."""
        digests = {name: _digest(one) for name, one in self.shared().items()}
        first, *others = (json.loads(bytes(one)) for one in self._team.gather(json.dumps(digests).encode()))
        return [name for name in first if any(other.get(name) != first[name] for other in others)]

    def find_distant(self) -> list[str]:
        """The trained parameters that differ by more than rounding explains, as between two kinds of device."""
        ignored = self._ddp.parameters_to_ignore
        named = ((name, one) for name, one in self._ddp.module.named_parameters() if name not in ignored)
        trained = ((name, one) for name, one in named if one.requires_grad and not isinstance(one, Remote))
        samples = {plain_key(name): _sample(one) for name, one in trained}
        first, *others = (json.loads(bytes(one)) for one in self._team.gather(json.dumps(samples).encode()))
        return [name for name in first if any(_are_distant(first[name], other.get(name, [])) for other in others)]

    def accept(self) -> None:
        """For a moment at which no mistake can have caused a difference."""
        self._own.extend(self.find())


def _sample(parameter: torch.Tensor) -> list[float]:
    if type(parameter) is not torch.nn.Parameter or parameter.layout != torch.strided or parameter.is_complex():
        return []
    values = parameter.detach().flatten()
    return values[:: max(len(values) // _SAMPLES, 1)].cpu().double().tolist()


def _are_distant(first: list[float], second: list[float]) -> bool:
    if len(first) != len(second):
        return False
    return math.dist(first, second) > _RELATIVE_ERROR * math.hypot(*first) + _ABSOLUTE_ERROR


def _digest(parameter: Any) -> str:
    encoder, digest = Encoder(lambda tensor: True), hashlib.blake2b(digest_size=16)
    encoder.encode(module_states.tensors_of([parameter]))
    for buffer in encoder.sections[0].buffers():
        digest.update(buffer.data)
    return digest.hexdigest()
