#!/usr/bin/env bash
# Compiles every crate of a development build, with options that Cargo's profiles cannot express. Cargo passes the path of rustc,
# and its arguments.

rustc="$1"
shift

case "${CARGO_PKG_NAME:-} ${CARGO_CRATE_NAME:-} $* " in
    */examples/*.rs" "*) is_optimized=false ;;
    # In these test binaries, their own code does most of the work.
    "evershard-raft "* | "evershard-storage "* | "evershard-tests cluster "* | "evershard simulation "*) is_optimized=true ;;
    *" --test "*) is_optimized=false ;;
    *) is_optimized=true ;;
esac
if ! "$is_optimized"; then
    # At this level, codegen units share all functions, so more of them cost nothing.
    set -- "$@" -C opt-level=0 -C codegen-units=16
elif [[ " $* " = *" opt-level=1 "* ]]; then
    # LLVM takes most of the build. Inlining small functions and cleaning up once gives nearly the speed of its level 1.
    # Do not add -fast-isel: above level 0, it produces a server that crashes.
    cleanup='sroa,early-cse,simplifycfg,instcombine<no-verify-fixpoint>,memcpyopt'
    set -- "$@" -C no-prepopulate-passes -C "passes=cgscc(inline,function($cleanup),function-attrs),globaldce" \
        -C llvm-args=-inline-threshold=40
fi

# Incremental compilation costs up to 40% more the first time, so it starts when a crate is compiled again, and never in CI.
arguments=()
for argument in "$@"; do
    case "${arguments[*]: -1} $argument" in
        "--out-dir "*) directory="$argument" ;;
        "-C extra-filename="*) suffix="${argument#*=}" ;;
    esac
    arguments+=("$argument")
done
if [ -n "${CI:-}" ] || [ ! -e "${directory:-}/${CARGO_CRATE_NAME:-}${suffix:-}.d" ]; then
    for index in "${!arguments[@]}"; do
        [[ "${arguments[index]}" != incremental=* ]] || unset 'arguments[index - 1]' 'arguments[index]'
    done
    set -- "${arguments[@]}"
fi

# An edit compiles its codegen unit again, and one unit of these crates would take minutes.
case "${CARGO_PKG_NAME:-} $* " in
    "evershard-api "*" incremental="* | "evershard-control "*" incremental="*) set -- "$@" -C codegen-units=16 ;;
esac

# Keeps `debug_assert!` and overflow checks, without the pointer checks in every instance of the standard library's generics.
# The storage crate handles raw pointers, and keeps those too.
if [[ "${CARGO_PKG_NAME:-}" = evershard* && "$CARGO_PKG_NAME" != evershard-storage ]]; then
    set -- "$@" -C debug-assertions=off -C overflow-checks=on --cfg debug_assertions -A explicit_builtin_cfgs_in_flags
fi

# Clippy checks our programs and test binaries; a library's code is part of its test binary. scripts/lint.sh sets EVERSHARD_CLIPPY,
# and Clippy then lints while it compiles, which saves a second pass over every crate and dependency. Any other build leaves a
# script in `unlinted/` that checks the crate later, without compiling it.
if [[ "${CARGO_PKG_NAME:-}" = evershard* && " $* " != *" --crate-type lib "* && -n "${directory:-}" ]]; then
    kind=program
    [[ " $* " != *" --test "* ]] || kind=test
    later="$CARGO_TARGET_DIR/unlinted/$CARGO_PKG_NAME-$CARGO_CRATE_NAME-$kind"
    if [ -n "${EVERSHARD_CLIPPY:-}" ]; then
        rm -f "$later"
        exec clippy-driver "$rustc" "$@"
    fi
    # The shell cannot export a name with a hyphen, such as CARGO_BIN_EXE_evershard-doctor.
    mapfile -t programs < <(env | grep '^CARGO_BIN_EXE_')
    check=(env "${programs[@]}" clippy-driver "$rustc" --emit=metadata --deny=warnings)
    for argument in "$@"; do
        case "$argument" in
            --emit=* | --error-format=* | --json=*) ;;
            # Only Cargo can judge these warnings, since it combines those of a package's crates.
            --force-warn=unused_crate_dependencies) ;;
            incremental=*) unset 'check[-1]' ;;
            "$directory") check+=("$later.out") ;;
            *) check+=("$argument") ;;
        esac
    done
    mkdir -p "${later%/*}"
    {
        export -p | grep -E '^declare -x (CARGO=|CARGO_(PKG|CRATE|BIN|MANIFEST|TARGET_TMPDIR)|OUT_DIR=)'
        # The target may be gone by then.
        for argument in "$@"; do [[ "$argument" != *.rs ]] || echo "[ -e ${argument@Q} ] || exit 0"; done
        echo "${check[*]@Q}"
    } > "$later"
fi
exec "$rustc" "$@"
