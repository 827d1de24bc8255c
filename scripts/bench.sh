#!/usr/bin/env bash
# Builds, then runs one benchmark of python/bench: scripts/bench.sh NAME [OPTION...]
source "$(dirname "$0")/common.sh"

name="${1:-}"
[ -f "python/bench/${name//-/_}.py" ] || fail "usage: scripts/bench.sh NAME [OPTION...], for a bench-NAME of 'make help'"
scripts/build.sh bench
export EVERSHARD_BIN="${EVERSHARD_BIN:-$PWD/bin/evershard}"
exec "$VENV/bin/python" python/bench "$@"
