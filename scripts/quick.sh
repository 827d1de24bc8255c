#!/usr/bin/env bash
# The tests that start no cluster: what you run between two edits.
source "$(dirname "$0")/common.sh"

scripts/setup.sh test
use_rocksdb
cargo nextest run "${WORKSPACE[@]}" \
    -E 'not binary_id(evershard-tests::cluster) and not binary_id(evershard::simulation) and not package(evershard-simulator)' "$@"
