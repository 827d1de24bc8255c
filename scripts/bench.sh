#!/usr/bin/env bash
# Builds, then runs one script of python/bench: scripts/bench.sh peers|growth|storage|failover|scale|elastic|large|training|top-k|sharing [OPTION...]
source "$(dirname "$0")/common.sh"

script="python/bench/${1:-}.py"
script="${script//-/_}"
[ -f "$script" ] || fail "usage: scripts/bench.sh peers|growth|storage|failover|scale|elastic|large|training|top-k|sharing [OPTION...]"
scripts/build.sh bench
export EVERSHARD_BIN="${EVERSHARD_BIN:-$PWD/bin/evershard}"
exec "$VENV/bin/python" "$script" "${@:2}"
