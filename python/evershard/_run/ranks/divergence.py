"""Tells the parameters that a script keeps different on each rank from those that have diverged."""

from __future__ import annotations

import hashlib
import json
from typing import Any

from evershard._local_state import module_states
from evershard._local_state.codec import Encoder
from evershard._local_state.team import Team
from evershard._run.stored.layers import plain_key
from evershard._torch.grad import Remote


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

    def accept(self) -> None:
        """For a moment at which no mistake can have caused a difference."""
        self._own.extend(self.find())


def _digest(parameter: Any) -> str:
    encoder, digest = Encoder(lambda tensor: True), hashlib.blake2b(digest_size=16)
    encoder.encode(module_states.tensors_of([parameter]))
    for buffer in encoder.sections[0].buffers():
        digest.update(buffer.data)
    return digest.hexdigest()
