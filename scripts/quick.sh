#!/usr/bin/env bash
# The tests that start no cluster: what you run between two edits.
source "$(dirname "$0")/common.sh"

scripts/setup.sh test
use_rocksdb
clusters='binary_id(evershard-tests::cluster) or binary_id(evershard::simulation) or package(evershard-simulator)'
cargo nextest run "${WORKSPACE[@]}" -E "not ($clusters or $("$VENV/bin/python" scripts/tiers.py filter long))" "$@"
