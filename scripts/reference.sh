#!/usr/bin/env bash
# Generates the references for Python, commands, settings and metrics, with the programs of the test build.
source "$(dirname "$0")/common.sh"

scripts/setup.sh test
use_rocksdb
cargo build "${WORKSPACE[@]}" --bin evershard --bin evershardctl --bin evershard-doctor --bin evershard-chaos
"$VENV/bin/python" scripts/reference.py "$CARGO_TARGET_DIR/debug"
