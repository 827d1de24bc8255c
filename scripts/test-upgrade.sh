#!/usr/bin/env bash
# Compares this tree with a release. PARTS selects among these, and defaults to all:
#   programs  the same seeded programs give the same weights, stored state, warnings and exit codes on both
#   rolling   a cluster upgrades under load
#   client    the release's client tests pass against new servers
# RELEASE is its version, by default the latest. HABIT_SEEDS sets the number of programs.
# RELEASE_DIR names a built release (bin/ and the unpacked wheel) and EVERSHARD_BIN a new server, with
# evershardctl beside it. What is not named is built. The new package is the one that $VENV imports.
source "$(dirname "$0")/common.sh"

version="${RELEASE:-0.7.0}"
parts=" ${PARTS:-programs rolling client} "
for part in $parts; do
    [[ "$part" =~ ^(programs|rolling|client)$ ]] || fail "PARTS has programs, rolling or client, not '$part'"
done
# Each release's build script leaves the wheel in another directory.
case "$version" in
    0.1.0) commit=0b40d03 wheels=target/wheels ;;
    0.1.1) commit=5ff6ed7 wheels=.venv/wheel ;;
    0.2.0) commit=e8bce10e wheels=.venv/wheel ;;
    0.3.0) commit=90966e8d wheels=.venv/wheel ;;
    0.4.0) commit=f3924f70 wheels=.venv/wheel ;;
    0.5.0) commit=e80faad4 wheels=.venv/wheel ;;
    0.6.0) commit=333ac9e6 wheels=.venv/wheel ;;
    0.7.0) commit=9d7e0af1 wheels=.venv/wheel ;;
    *) fail "RELEASE is 0.1.0, 0.1.1, 0.2.0, 0.3.0, 0.4.0, 0.5.0, 0.6.0 or 0.7.0, not '$version'" ;;
esac
git cat-file -e "$commit" || fail "commit $commit is missing; a shallow clone needs git fetch --unshallow"
scripts/setup-python.sh test

release="$(realpath -m "${RELEASE_DIR:-$EVERSHARD_CACHE/release-$commit}")"
if [ -z "${RELEASE_DIR:-}" ] && [ ! -d "$release" ]; then
    say "building $version into $release, once"
    build="$release.build"
    mkdir -p "$build/result"
    git archive "$commit" | tar -x -C "$build"
    VENV=.venv CARGO_TARGET_DIR="$build/target" "$build/scripts/build.sh"
    "$VENV/bin/python" -m zipfile -e "$(find "$build/$wheels" -name '*.whl' -print -quit)" "$build/result"
    cp -r "$build/bin" "$build/result/"
    mv "$build/result" "$release"
    rm -rf "$build"
fi
[ -x "$release/bin/evershard" ] && [ -d "$release/evershard" ] || fail "$release lacks bin/evershard or evershard/"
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
