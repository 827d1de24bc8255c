#!/usr/bin/env bash
# Runs python/bench/compare.py on this tree and on the previous release, both built as by `pip install`. It takes that
# file's options. RELEASE_DIR names the built release, as scripts/release.sh describes. EVERSHARD_BIN names this tree's
# server, whose package is then the one that $VENV imports, or that PYTHONPATH names. What is not named is built.
# BENCHMARK=models runs python/bench/models.py instead.
source "$(dirname "$0")/common.sh"
source scripts/release.sh

benchmark="${BENCHMARK:-compare}"
if [ -n "${EVERSHARD_BIN:-}" ]; then
    scripts/setup-python.sh bench
else
    scripts/setup.sh bench
    tree="$(realpath "$VENV")/pip-build"
    rm -rf "$tree"
    with_progress "building this tree as pip install does" build_with_pip "$PWD" "$tree"
    export PYTHONPATH="$tree" EVERSHARD_BIN="$tree/bin/evershard"
fi
# The help needs no release.
[[ " $* " != *" --help "* ]] || exec "$VENV/bin/python" python/bench "$benchmark" --help
use_release pip
exec "$VENV/bin/python" python/bench "$benchmark" --release "$release" "$@"
