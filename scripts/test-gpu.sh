#!/usr/bin/env bash
# Runs the PyTorch tests for accelerators on a real one, and then the training benchmark: scripts/test-gpu.sh [DEVICE]
source "$(dirname "$0")/common.sh"

device="${1:-cuda}"
# Without PYTHON, a new environment could get conda-forge's PyTorch for CPUs.
export PYTHON="${PYTHON:-python3}"
scripts/setup.sh build
scripts/setup-python.sh test
"$VENV/bin/python" -c 'import sys, torch; torch.zeros(1, device=sys.argv[1])' "$device" ||
    fail "PyTorch in $VENV cannot use the device '$device': remove $VENV, and set PYTHON to a Python whose PyTorch can"
"$VENV/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps \
    "$(grep '^bitsandbytes==' python/tests/frameworks/requirements.txt)"
scripts/build.sh bench
export EVERSHARD_BIN="${EVERSHARD_BIN:-$PWD/bin/evershard}"
EVERSHARD_TEST_DEVICE="$device" "$VENV/bin/python" -m pytest -q -s python/tests/test_torch_device.py
"$VENV/bin/python" python/bench training --device "$device"
