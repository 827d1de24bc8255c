#!/usr/bin/env bash
# Compiles every crate of a development build, with options that Cargo's profiles cannot express. Cargo passes the path of rustc,
# and its arguments.

# In a test build, it is both of Cargo's wrappers for this workspace's crates. Clippy then lints while it compiles, which saves a
# second pass over every crate and dependency.
clippy=()
if [ "$1" = "$0" ]; then
    clippy=(clippy-driver)
    shift
fi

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

# An edit compiles its codegen unit again, and one unit of these crates would take minutes.
case "${CARGO_PKG_NAME:-} $* " in
    "evershard-api "*" incremental="* | "evershard-control "*" incremental="*) set -- "$@" -C codegen-units=16 ;;
esac

# Keeps `debug_assert!` and overflow checks, without the pointer checks in every instance of the standard library's generics.
# The storage crate handles raw pointers, and keeps those too.
if [[ "${CARGO_PKG_NAME:-}" = evershard* && "$CARGO_PKG_NAME" != evershard-storage ]]; then
    set -- "$@" -C debug-assertions=off -C overflow-checks=on --cfg debug_assertions -A explicit_builtin_cfgs_in_flags
fi
exec "${clippy[@]}" "$@"
