#!/usr/bin/env bash
# Compares this tree with the previous release. PARTS selects among these, and defaults to all:
#   programs  those of python/tests/corpus give the same models, files and exit codes on both
#   rolling   a cluster upgrades from that release under load
#   client    that release's client tests pass against new servers
# ONLY selects programs by a regular expression.
# RELEASE_DIR names the built release, as scripts/release.sh describes, and EVERSHARD_BIN a new server, with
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

if [[ "$parts" = *" programs "* ]]; then
    say "the same programs on this tree and on $version"
    "$VENV/bin/python" python/tests/compare_releases.py --only "${ONLY:-}" "$version=$release"
fi

scratch="$(mktemp -d)"
export PYTHONPATH="$release"
if [[ "$parts" = *" rolling "* ]]; then
    say "rolling upgrade from $version; after a failure, the server logs are in $scratch"
    "$VENV/bin/python" python/tests/rolling_upgrade.py "$release/bin/evershard" "$EVERSHARD_BIN" "$scratch"
fi

if [[ "$parts" = *" client "* ]]; then
    say "the client of $version against new servers"
    # The tests also read the release's scripts. Its package's sources would hide the built ones.
    git archive "$commit" | tar -x -C "$scratch" --exclude=python/evershard
    "$VENV/bin/python" -m pytest -q --basetemp "$scratch/pytest" \
        "$scratch"/python/tests/test_{checkpoints,encodings,failover,job,optimizers,rules,table,tensor}.py
fi
rm -rf "$scratch"
