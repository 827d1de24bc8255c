#!/usr/bin/env bash
# The main job: several PyTorch workers train a recommender on a 3-node cluster while leaders are killed.
source "$(dirname "$0")/common.sh"

scripts/setup.sh demo
use_rocksdb
say "building the server, evershardctl and the Python module (development profile)"
CARGO_INCREMENTAL=0 cargo build "${DEVELOPMENT[@]}" --no-default-features -p evershard -p evershardctl -p evershard-python

package="$(mktemp -d)"
trap 'rm -rf "$package"' EXIT
use_development_package "$package"
"$VENV/bin/python" -m evershard.demo --out demo "$@"
