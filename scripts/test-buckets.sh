#!/usr/bin/env bash
# Checkpoints and restores against SeaweedFS (S3) and Azurite on loopback. Arguments go to pytest.
# EVERSHARD_BIN names the server, and Python must then find the evershard package. Without it, both are built.
source "$(dirname "$0")/common.sh"

scripts/setup-python.sh test
seaweedfs="$(conda_environment seaweedfs-4.18 "80 MB" seaweedfs=4.18)" &&
    node="$(conda_environment nodejs-24 "40 MB" nodejs=24)" ||
    fail "SeaweedFS and Node.js come from conda-forge, which needs micromamba"
azurite="$EVERSHARD_CACHE/azurite-3.37.0"
stores_path="$seaweedfs/bin:$node/bin:$azurite/node_modules/.bin:$PATH"
if [ ! -e "$azurite/.complete" ]; then
    say "installing Azurite with npm into $azurite"
    if PATH="$stores_path" npm install --loglevel error --no-audit --no-fund --ignore-scripts --prefix "$azurite" azurite@3.37.0; then
        touch "$azurite/.complete"
    else
        rm -rf "$azurite"
        say "npm could not install Azurite, so the Azure tests will be skipped"
    fi
fi
[ -n "${EVERSHARD_BIN:-}" ] || scripts/build.sh
EVERSHARD_BIN="$(realpath -e "${EVERSHARD_BIN:-bin/evershard}")"
export EVERSHARD_BIN

PATH="$stores_path" "$VENV/bin/python" -m pytest -q python/tests/buckets.py "$@"
