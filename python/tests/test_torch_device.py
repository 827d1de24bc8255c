"""Runs the checks of device/ and some of the other PyTorch tests on an accelerator, which device/on_device.py selects.

A process can register only one simulated device and never remove it, so they have a process of their own.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from torch.utils import backend_registration

TESTS = Path(__file__).parent
SELECTION = {
    "device/check_steps.py": "",
    "device/check_resident.py": "a_step_moves_only_its_check_to_the_host an_overwritten_copy_is_not_fetched "
    "a_tick_keeps_a_scaler_without_a_wait[False]",
    "device/check_rules.py": "",
    "device/check_pools.py": "the_bits_do_not_depend_on_memory_or_commits[4] "
    "a_step_between_commits_moves_no_row_and_costs_the_same_for_any_number_of_tables "
    "a_scaler_skips_the_step_with_an_infinite_row other_threads_locate_and_plan_a_step_with_predicted_ids "
    "rows_that_leave_the_device_after_they_were_located_come_again",
    "device/check_device_ids.py": "ids_on_the_device_take_one_wait_for_all_tables[True] "
    "any_code_may_begin_to_run_between_two_lookups an_output_is_a_plain_tensor_after_the_last_lookup",
    "device/check_retrieval.py": "",
    "device/check_repeatable.py": "",
    "device/check_streams.py": "",
    "device/check_counts.py": "",
    "device/check_ranks.py": "",
    "device/check_frozen.py": "",
    "device/check_values.py": "",
    "_torch/test_torch_convert.py": "options_match frozen_weights_stay dtype_follows_to",
    "_torch/test_torch_weight.py": "writes_reach_the_table the_gradient_is_indexed_by_id "
    "penalties_and_second_derivatives_cover_all_parameters a_large_table_is_used_by_rows_only",
}
LONG_SELECTION = {
    "device/check_shards.py": "a_run_and_its_restart_peak_as_a_plain_loop_does",
    "device/check_frozen_ranks.py": "no_rank_waits_for_the_check_and_no_write_is_lost",
    "device/check_fsdp.py": "",
    "device/check_threads.py": "",
    "device/check_hangs.py": "",
    "device/check_quantized.py": "",
    "device/check_lightning_scaler.py": "",
    "device/check_resident.py": "",
    "device/check_pools.py": "",
    "device/check_device_ids.py": "",
}
#: The simulated device has neither sparse nor complex tensors. ``options1`` has ``sparse=True``.
EXCLUDED = "not (options1 or complex or imaginary or rotations)"


def test_on_an_accelerator(binary):
    run(binary, SELECTION)


def test_four_ranks_and_quantized_layers_on_an_accelerator(binary):
    run(binary, LONG_SELECTION)


def run(binary, selection):
    is_real = "EVERSHARD_TEST_DEVICE" in os.environ
    if not is_real and not hasattr(backend_registration, "_setup_privateuseone_for_python_backend"):
        pytest.skip("this PyTorch cannot simulate a device")
    tests = []
    for file, names in selection.items():
        tests += [f"{TESTS / file}::test_{name}" for name in names.split()] or [str(TESTS / file)]
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(TESTS / "device")]))
    command = [sys.executable, "-m", "pytest", "-qrs", "-p", "on_device", "-p", "no:cacheprovider", "--tb=short"]
    environment = {**os.environ, "PYTHONPATH": path, "EVERSHARD_BIN": str(binary)}
    subprocess.run([*command, "-k", EXCLUDED, *tests], env=environment, check=True, timeout=900)
