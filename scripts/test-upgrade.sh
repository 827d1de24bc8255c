#!/usr/bin/env bash
# Compares this tree with releases. PARTS selects among these, and defaults to all:
#   programs  those of python/tests/corpus give the same models, files, warnings and exit codes on the last two releases
#   rolling   a cluster upgrades from the latest release under load
#   client    that release's client tests pass against new servers
# RELEASE selects one version for all parts. ONLY selects programs by a regular expression.
# RELEASE_DIR and BUILT_RELEASES name built releases, as scripts/release.sh describes, and EVERSHARD_BIN a new server,
# with evershardctl beside it. What is not named is built. The new package is the one that $VENV imports.
# CORPUS_VENV names the virtual environment for the programs, some of which need other frameworks.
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

# In a subshell, because it selects other releases.
compare_programs() (
    sides=()
    for one in ${RELEASE:-$BEFORE_LATEST $LATEST}; do
        select_release "$one"
        use_release make
        sides+=("$version=$release")
    done
    package="$("$VENV/bin/python" -c 'import evershard, pathlib; print(pathlib.Path(evershard.__file__).parents[1])')"
    export VENV="${CORPUS_VENV:-$EVERSHARD_CACHE/corpus}"
    scripts/setup-python.sh corpus
    "$VENV/bin/python" -m pip install --quiet --disable-pip-version-check -r python/tests/corpus/requirements.txt
    say "the same programs on this tree and on ${sides[*]%%=*}"
    PYTHONPATH="$package" "$VENV/bin/python" python/tests/compare_releases.py --only "${ONLY:-}" "${sides[@]}"
)

if [[ "$parts" = *" programs "* ]]; then
    compare_programs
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
