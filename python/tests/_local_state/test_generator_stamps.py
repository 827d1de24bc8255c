"""A run reads a generator's state only when its stamp has changed, so no change may leave the stamp as it was."""

import random

import numpy as np
import pytest

from evershard._run.loaders.generators import Generators, set_state, state_of
from evershard._torch.compat import twisters


@pytest.mark.parametrize("generator", [random, np.random, random.Random(1)])
def test_every_change_of_a_state_is_seen(generator):
    is_python = hasattr(generator, "gauss")
    generators, dice = Generators([generator], []), random.Random(0)
    states = [state_of(generator)]
    changes = [
        lambda: None,
        generator.random,
        # Every second call only takes a spare value.
        lambda: generator.gauss(0, 1) if is_python else generator.standard_normal(),
        lambda: generator.seed(dice.randrange(2)),
        lambda: set_state(generator, dice.choice(states[-3:])),
    ]
    for _ in range(300):
        dice.choice(changes)()
        states.append(state_of(generator))
        assert generators.get().get(3, states[0]) == states[-1]
    assert twisters.stamp_of(generator) is not None
