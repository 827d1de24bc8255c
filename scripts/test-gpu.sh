#!/usr/bin/env bash
# Runs the PyTorch tests for accelerators on a real one, and then the training benchmark: scripts/test-gpu.sh [DEVICE]
source "$(dirname "$0")/common.sh"

device="${1:-cuda}"
scripts/setup-python.sh test
"$VENV/bin/python" -c 'import sys, torch; torch.zeros(1, device=sys.argv[1])' "$device" ||
    fail "PyTorch in $VENV cannot use the device '$device': install a build of PyTorch for it there"
scripts/build.sh bench
export EVERSHARD_BIN="${EVERSHARD_BIN:-$PWD/bin/evershard}"
EVERSHARD_TEST_DEVICE="$device" "$VENV/bin/python" -m pytest -q python/tests/test_torch_device.py
"$VENV/bin/python" python/bench training --device "$device"
