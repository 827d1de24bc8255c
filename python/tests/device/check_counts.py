"""The counts of a step between commits."""

import torch
from check_steps import counted

pytestmark = counted


def test_the_counts_include_what_a_hook_adds_to_each_step(small, name):
    from counting import DEVICE, WARM_UP, Lookups, count_step

    def add_round_trip(module, arguments):
        if isinstance(module, Lookups):
            torch.ones(25).to(DEVICE).neg().cpu()

    batches = [[torch.arange(4)] * 2] * (WARM_UP + 3)
    plain = count_step(small, name, [8, 8], 4, batches)
    with torch.nn.modules.module.register_module_forward_pre_hook(add_round_trip):
        more = count_step(small, f"{name}-more", [8, 8], 4, batches)
    added = {field: getattr(more, field) - getattr(plain, field) for field in plain._fields if "_ms" not in field}
    traffic = {"bytes_to_host": 100, "bytes_to_device": 100, "waits": 2}
    assert added == {**traffic, "kernels": 3, "operators": 3, "host_operators": 1}
