#!/usr/bin/env bash
# Checks each way to install Evershard: scripts/test-install.sh [wheel|sdist|pip|cargo]...
# wheel and sdist check the output of `make dist`. pip and cargo install the last commit, using the build cache.
source "$(dirname "$0")/common.sh"

[ $# -gt 0 ] || set -- wheel sdist pip cargo
for step in "$@"; do
    [[ "$step" =~ ^(wheel|sdist|pip|cargo)$ ]] || fail "the steps are wheel, sdist, pip and cargo, not '$step'"
done
if [[ "$*" =~ wheel|sdist ]]; then scripts/dist.sh; else scripts/setup.sh build; fi
# After a build of the packages, the other steps share its cache.
if [[ "$*" =~ wheel|sdist ]]; then use_portable_toolchain; fi
use_static_rocksdb
CARGO_TARGET_DIR="$(realpath -m "$CARGO_TARGET_DIR")"
unset EVERSHARD_BIN PYTHONPATH
scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT

# Installs requirement $1 into an empty virtual environment and uses it from outside the checkout, not activated.
install_and_run() (
    venv="$(mktemp -d -p "$scratch")"
    "$VENV/bin/python" -m venv "$venv"
    cd /
    "$venv/bin/pip" install --quiet --disable-pip-version-check "$1"
    for program in evershard evershardctl evershard-doctor evershard-chaos; do
        "$venv/bin/$program" --help > /dev/null
    done
    "$venv/bin/python" - << 'PYTHON'
import os, subprocess, sys
import evershard as es

with es.local() as cluster:
    assert os.path.samefile(cluster.process.args[0], f"{sys.prefix}/bin/evershard"), cluster.process.args
    table = cluster.create_table("items", dim=2, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
    table.push([7], [[1.0, 2.0]])
    assert table.pull([7]).tolist() == [[-1.0, -2.0]]
demo = subprocess.run([sys.executable, "-m", "evershard.demo"], capture_output=True, text=True)
assert demo.returncode == 1 and "evershard[demo]" in demo.stderr, demo
PYTHON
)

check_wheel() { install_and_run "$PWD"/dist/*.whl; }

check_sdist() {
    local sdist missing
    sdist="$(find dist -name '*.tar.gz' -not -name '*linux*')"
    missing="$(comm -23 <(git ls-files | sort) <(tar -tzf "$sdist" | cut -d/ -f2- | sort))"
    [ -z "$missing" ] || fail "missing from $sdist: $missing"
}

check_pip() (
    # Cargo compares modification times, so it would take the clone's build for one of the uncommitted files.
    trap 'git diff --name-only -z HEAD | xargs -0r touch -c' EXIT
    install_and_run "git+file://$PWD"
)

check_cargo() {
    env -C "$scratch" cargo install --locked --git "file://$PWD" --root "$scratch/cargo" evershard
    "$scratch/cargo/bin/evershard" --version
}

for step in "$@"; do
    say "checking $step"
    "check_$step"
done
say "passed in $SECONDS s: $*"
