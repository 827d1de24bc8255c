# Sourced by the other scripts: where builds go, and how we talk. Changes to the repository's root.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

EVERSHARD_CACHE="${EVERSHARD_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/evershard}"
export EVERSHARD_CACHE
# Cargo does not notice a change of its wrapper, so each version of that script gets its own folder.
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$EVERSHARD_CACHE/target-$(sha256sum < scripts/rustc.sh | cut -c 1-8)}"
VENV="${VENV:-.venv}"
# Cargo's options for the development build. The demo, the drill and all tests use the same ones, so nothing is compiled twice.
# Each codegen unit compiles its own copy of every async function that it awaits, so there are few.
TESTING=(--locked --features failpoints --config "profile.dev.codegen-units=$((($(nproc) + 1) / 2))")
TESTING+=(--config scripts/development.toml)
TESTED_RUST="$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
is_tested_rust() { [[ "$("${RUSTC:-rustc}" --version 2> /dev/null)" = "rustc $TESTED_RUST."* ]]; }
# The wrapper names LLVM passes, and can add Clippy. Either could fail with another Rust.
if is_tested_rust; then
    TESTING+=(--config 'build.rustc-wrapper="scripts/rustc.sh"')
fi
WORKSPACE=(--workspace "${TESTING[@]}")

say() { printf '\033[1mevershard:\033[0m %s\n' "$*" >&2; }
fail() { printf 'evershard: %s\n' "$*" >&2; exit 1; }

# with_progress WHAT COMMAND...: runs a long command, and says every minute that it is still running.
with_progress() {
    local what="$1" began="$SECONDS"
    shift
    say "$what"
    # The reader's input ends with the command. A status above 128 is a timeout.
    {
        { "$@" >&3 3>&-; exit; } |
            while read -r -t 60 || [ $? -gt 128 ]; do say "still $what ($((SECONDS - began)) s)"; done
    } 3>&1
}

# conda_environment NAME SIZE PACKAGE...: installs conda-forge packages into the cache, once, and prints the prefix.
# Fails without micromamba, or if the packages are unavailable.
conda_environment() {
    local prefix="$EVERSHARD_CACHE/$1"
    if [ ! -e "$prefix/.complete" ]; then
        command -v micromamba > /dev/null || return 1
        with_progress "installing ${*:3} from conda-forge into $prefix ($2 download)" \
            micromamba create --quiet --yes --prefix "$prefix" --override-channels -c conda-forge "${@:3}" >&2 || return 1
        touch "$prefix/.complete"
    fi
    echo "$prefix"
}

# For release builds, which must be self-contained. RocksDB is compiled once per machine; cargo only links it.
use_static_rocksdb() {
    ROCKSDB_LIB_DIR="$(scripts/rocksdb.sh)"
    export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
}

# For packages, which must run on glibc 2.28: conda-forge's compiler and sysroot, with the C++ library linked statically.
use_portable_toolchain() {
    local prefix machine platform=64 tools
    machine="$(uname -m)"
    [ "$machine" = x86_64 ] || platform="$machine"
    if ! prefix="$(conda_environment gcc-14-glibc-2.28 "150 MB" "gxx_impl_linux-$platform=14" "sysroot_linux-$platform=2.28")"; then
        say "without micromamba, the packages need a glibc as new as this machine's"
        return
    fi
    # The compiler would write its own directory into each binary's library path.
    sed -i 's/%{!static:-rpath [^}]*}//' "$prefix"/lib/gcc/*/*/specs
    mkdir -p "$prefix/static"
    ln -sf "$prefix"/lib/gcc/*/*/libstdc++.a "$prefix/static/"
    tools="$prefix/bin/$machine-conda-linux-gnu"
    export CC="$tools-gcc" CXX="$tools-g++" AR="$tools-ar" "CARGO_TARGET_${machine^^}_UNKNOWN_LINUX_GNU_LINKER=$tools-gcc"
    export RUSTFLAGS="${RUSTFLAGS:-} -Lnative=$prefix/static" CARGO_TARGET_DIR="$CARGO_TARGET_DIR/portable"
    PORTABLE_TAG="manylinux_2_28_$machine"
}

# Prints the directory of conda-forge's shared RocksDB, in the version of Cargo.lock.
conda_rocksdb() {
    local version prefix
    version="$(sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p}' Cargo.lock)"
    prefix="$(conda_environment "rocksdb-$version" "25 MB" "rocksdb=$version=*_default")" && echo "$prefix/lib"
}

# For development builds: conda-forge's RocksDB, unless ROCKSDB_STATIC is set.
use_rocksdb() {
    local directory
    if [ -z "${ROCKSDB_STATIC:-}" ] && directory="$(conda_rocksdb)"; then
        local flag="-Clink-arg=-Wl,-rpath,$directory"
        export ROCKSDB_LIB_DIR="$directory"
        # One script may call another. A second copy of the flag would make Cargo compile everything again.
        [[ " ${RUSTFLAGS:-} " = *" $flag "* ]] || export RUSTFLAGS="${RUSTFLAGS:-} $flag"
    else
        use_static_rocksdb
    fi
}

# build_programs [PACKAGE]...: the development build of the server, evershardctl, the Python module and these packages.
build_programs() {
    # evershard-features builds nothing. It selects the features that the tests need. Huge pages make the compiler faster.
    local packages=(evershard-features evershard evershardctl evershard-python "$@")
    MALLOC_CONF=thp:always with_progress "building the programs" cargo build "${TESTING[@]}" "${packages[@]/#/--package=}" --timings
}

# Makes Python use this checkout with the development build, through a copy of the package in directory $1.
use_development_package() {
    cp -r python/evershard python/_evershard_torchrun.py python/evershard_checkout.dist-info "$1/"
    cp "$CARGO_TARGET_DIR/debug/lib_evershard.so" "$1/evershard/_evershard.abi3.so"
    # Otherwise every new interpreter compiles the package again where PYTHONDONTWRITEBYTECODE is set.
    "$VENV/bin/python" -m compileall -q "$1/evershard"
    export PYTHONPATH="$1" EVERSHARD_BIN="$CARGO_TARGET_DIR/debug/evershard"
}

# True when the profile in this folder (release, debug) was never built to its end on this machine.
first_time() { [ ! -x "$CARGO_TARGET_DIR/$1/evershard" ]; }
