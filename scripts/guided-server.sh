#!/usr/bin/env bash
# Builds the server with profile guidance, and prints its path. Without LLVM's llvm-profdata it prints nothing.
# It runs after a plain release build, whose Python package drives the workload.
source "$(dirname "$0")/common.sh"

# The format of raw profiles changes between LLVM's major versions.
llvm="$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')"
host="$(rustc -vV | sed -n 's/^host: //p')"
if ! profdata="$(command -v "$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata" "llvm-profdata-$llvm" | head -n 1)"; then
    if ! profdata="$(conda_environment "llvm-$llvm" "70 MB" "llvm-tools=$llvm")/bin/llvm-profdata"; then
        say "building without profile guidance: llvm-profdata $llvm is missing (rustup component add llvm-tools)"
        exit 0
    fi
fi

work="$EVERSHARD_CACHE/guided"
server="$work/evershard-$(sha256sum < "$CARGO_TARGET_DIR/release/evershard" | cut -c 1-16)"
if [ ! -x "$server" ]; then
    rm -rf "$work"
    mkdir -p "$work"
    use_static_rocksdb
    # With --target, build scripts and macros are compiled once, and without the flags.
    # Symbol names depend on cargo's profile and arguments, so the two builds may differ only in RUSTFLAGS.
    build() {
        CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1 RUSTFLAGS="${RUSTFLAGS:-} $*" \
            cargo build --release --locked -p evershard --target "$host" --target-dir "$work/target"
    }
    built="$work/target/$host/release/evershard"

    say "building an instrumented server"
    build -Cprofile-generate="$work/raw"
    say "recording a profile"
    bench() { EVERSHARD_BIN="$built" "$VENV/bin/python" python/bench "$@" >&2; }
    bench peers --systems r3 --cases step,step-bf16,step-cold --workers 4 --rows 200000 --seconds 6 --no-restart
    bench peers --systems r1 --cases pull,dense-pull,dense-push --workers 1 --rows 200000 --seconds 1
    bench steps --seconds 2
    "$profdata" merge --output "$work/server.profdata" "$work/raw"

    say "building the server with the profile"
    # Code that the workload did not run, such as other optimizers or the kernels for other CPUs, must stay fast.
    build -Cprofile-use="$work/server.profdata" -Cllvm-args=-pgso=false \
        -Cllvm-args=-inline-cold-callsite-threshold=250 -Cllvm-args=-inlinecold-threshold=250
    # LLVM silently ignores a profile of other symbols. Each symbol has the hash of its crate, before the crate's name.
    symbols() { grep -oE '_R\w*_15evershard_shard\w*' | sort -u; }
    [ -n "$(comm -12 <("$profdata" show --all-functions "$work/server.profdata" | symbols) <(nm "$built" | symbols))" ] ||
        fail "the profile does not match the server"
    mv "$built" "$server"
    rm -rf "$work/target" "$work/raw"
fi
echo "$server"
