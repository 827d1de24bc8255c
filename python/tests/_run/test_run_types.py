"""A restart or an export changes the type of no tensor."""

import contextlib

import pytest
import torch
from script_parts import Wrapper
from test_run import IDS, team  # noqa: F401
from test_run_script_changes import loop, new_model, open_run, train

from evershard._torch.layers import exports, state

# ruff: noqa: F811


class Precise(torch.optim.Optimizer):
    """Has state that its parameters' type cannot represent."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.001})

    @torch.no_grad()
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            slots = self.state[parameter]
            slots.setdefault("counts", [torch.tensor(1001)])[0].add_(1)
            slots.setdefault("exact", parameter.float()).sub_(0.001 * parameter.grad)
            parameter.copy_(slots["exact"])


@pytest.mark.parametrize("local, resident", [(Precise, None), (lambda some: Wrapper(some, Precise), False)])
def test_a_restart_keeps_the_types_of_optimizer_state(team, local, resident):
    def start(name, crash_at=None):
        run = train(team, [IDS] * 4, crash_at, name=name, model=new_model().bfloat16(), local=local, resident=resident)
        optimizer = run.optimizer.local_optimizer
        return list(getattr(optimizer, "inner", optimizer).state.values())

    start("restarted", crash_at=3)
    torch.testing.assert_close(start("restarted"), start("calm"), rtol=0, atol=0)


def test_optimizer_state_follows_layers_that_get_another_type(team):
    train(team, local=torch.optim.Adam)
    run = train(team, local=torch.optim.Adam, model=new_model().bfloat16(), stage="halved")
    assert {slots["exp_avg"].dtype for slots in run.optimizer.state.values()} == {torch.bfloat16}


def test_a_plain_export_has_the_models_type_and_a_checkpoint_the_exact_rows(team):
    with open_run(team, model=new_model().bfloat16()) as run:
        loop(run)
    rows = torch.from_numpy(team.table("run.0").pull(IDS))
    for writing, expected in ((contextlib.nullcontext(), rows.bfloat16()), (exports.writing_checkpoint(), rows)):
        with writing, state.exporting():
            torch.testing.assert_close(run.module.state_dict()["0.weight"], expected, rtol=0, atol=0)
