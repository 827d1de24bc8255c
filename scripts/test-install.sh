#!/usr/bin/env bash
# Checks each way to install Evershard: scripts/test-install.sh [wheel|sdist|pip|client|cargo]...
# wheel and sdist check the output of `make dist`. pip and cargo install the last commit; pip uses the build cache.
# client installs only the client, from the checkout and from the last commit.
source "$(dirname "$0")/common.sh"

[ $# -gt 0 ] || set -- wheel sdist pip client cargo
for step in "$@"; do
    [[ "$step" =~ ^(wheel|sdist|pip|client|cargo)$ ]] ||
        fail "the steps are wheel, sdist, pip, client and cargo, not '$step'"
done
if [[ "$*" =~ wheel|sdist ]]; then scripts/dist.sh; else scripts/setup.sh build; fi
# After a build of the packages, the other steps share its cache.
if [[ "$*" =~ wheel|sdist ]]; then use_portable_toolchain; fi
CARGO_TARGET_DIR="$(realpath -m "$CARGO_TARGET_DIR")"
unset EVERSHARD_BIN EVERSHARD_WHEEL_CLIENT_ONLY PYTHONPATH
scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT
TIMEFORMAT='pip install: %0R s elapsed, %0U s user CPU, %0S s system CPU'

# Installs requirement $1 into an empty virtual environment and uses it from outside the checkout, not activated.
install_and_run() (
    venv="$(mktemp -d -p "$scratch")"
    "$VENV/bin/python" -m venv "$venv"
    cd /
    time "$venv/bin/pip" install --quiet --disable-pip-version-check "$1"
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

# The same for a client-only install, with no usable C++ compiler, libclang or RocksDB.
install_client_and_run() (
    venv="$(mktemp -d -p "$scratch")"
    "$VENV/bin/python" -m venv "$venv"
    cd /
    time env -u ROCKSDB_LIB_DIR -u ROCKSDB_STATIC CXX=false LIBCLANG_PATH="$scratch/none" EVERSHARD_WHEEL_CLIENT_ONLY=1 \
        "$venv/bin/pip" install --quiet --disable-pip-version-check "$1"
    PATH="$scratch/none" "$venv/bin/python" - << 'PYTHON'
import os, subprocess, sys
import evershard as es
from evershard import ctl

assert os.path.samefile(ctl._program(), f"{sys.prefix}/bin/evershardctl")
subprocess.run([ctl._program(), "--version"], check=True)
for program in ("evershard", "evershard-doctor", "evershard-chaos"):
    done = subprocess.run([f"{sys.prefix}/bin/{program}", "--help"], capture_output=True, text=True)
    assert done.returncode == 1 and "client-only install" in done.stderr, done
try:
    es.local()
except es.InvalidArgument as error:
    assert "client-only install" in str(error), error
else:
    sys.exit("es.local() found a server")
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

check_client() (
    # As in check_pip.
    trap 'git diff --name-only -z HEAD | xargs -0r touch -c' EXIT
    install_client_and_run "$PWD"
    install_client_and_run "git+file://$PWD"
)

check_cargo() (
    use_static_rocksdb
    # Cargo takes the files of its git checkouts as unchanged, so a shared directory would supply an earlier commit's libraries.
    env -C "$scratch" cargo install --locked --git "file://$PWD" --target-dir "$scratch/target" --root "$scratch/cargo" evershard
    "$scratch/cargo/bin/evershard" --version
)

for step in "$@"; do
    say "checking $step"
    "check_$step"
done
say "passed in $SECONDS s: $*"
