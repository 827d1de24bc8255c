#!/usr/bin/env bash
# HISTORIES generated histories (default 10000) with fresh seeds in simulated time, one per core at a time.
# Arguments are those of `evershard-chaos explore`. The report and any findings go to chaos-report/.
source "$(dirname "$0")/common.sh"

scripts/setup.sh build
use_rocksdb
CARGO_PROFILE_RELEASE_LTO=false cargo build --release --locked -p evershard-simulator -p evershard-chaos --features evershard/failpoints
exec "$CARGO_TARGET_DIR/release/evershard-chaos" explore --simulate --evershard "$CARGO_TARGET_DIR/release/evershard" \
    --histories "${HISTORIES:-10000}" --parallel "$(nproc)" "$@"
