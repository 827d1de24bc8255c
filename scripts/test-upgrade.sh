#!/usr/bin/env bash
# Compares this tree with a release. PARTS selects among these, and defaults to all:
#   programs  the same seeded programs give the same weights, stored state, warnings and exit codes on both
#   rolling   a cluster upgrades under load
#   client    the release's client tests pass against new servers
# RELEASE is its version, by default the latest. HABIT_SEEDS sets the number of programs.
# RELEASE_DIR names a built release (bin/ and the unpacked wheel) and EVERSHARD_BIN a new server, with
# evershardctl beside it. What is not named is built. The new package is the one that $VENV imports.
source "$(dirname "$0")/common.sh"
source scripts/release.sh

parts=" ${PARTS:-programs rolling client} "
for part in $parts; do
    [[ "$part" =~ ^(programs|rolling|client)$ ]] || fail "PARTS has programs, rolling or client, not '$part'"
done
scripts/setup-python.sh test
use_release make
[ -n "${EVERSHARD_BIN:-}" ] || scripts/build.sh
EVERSHARD_BIN="$(realpath -e "${EVERSHARD_BIN:-bin/evershard}")"
export EVERSHARD_BIN

scratch="$(mktemp -d)"
if [[ "$parts" = *" programs "* ]]; then
    say "the same programs on $version and on this tree; after a failure, their output is in $scratch"
    "$VENV/bin/python" python/tests/compare_releases.py "$version" "$release" "$scratch/programs"
fi

export PYTHONPATH="$release"
if [[ "$parts" = *" rolling "* ]]; then
    say "rolling upgrade from $version; after a failure, the server logs are in $scratch"
    "$VENV/bin/python" python/tests/rolling_upgrade.py "$release/bin/evershard" "$EVERSHARD_BIN" "$scratch"
fi

if [[ "$parts" = *" client "* ]]; then
    say "the client of $version against new servers"
    git archive "$commit" python/tests | tar -x -C "$scratch"
    "$VENV/bin/python" -m pytest -q --basetemp "$scratch/pytest" \
        "$scratch"/python/tests/test_{checkpoints,encodings,failover,job,optimizers,rules,table,tensor}.py
fi
rm -rf "$scratch"
