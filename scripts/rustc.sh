#!/usr/bin/env bash
# Compiles this workspace's crates in test builds. Cargo passes the path of rustc, and its arguments.
#
# Clippy lints while it compiles, which saves a second pass over every crate and dependency. Test binaries and examples are not
# optimized, unless their own code does most of the work. Cargo's profiles cannot express that.
case "${CARGO_PKG_NAME:-} ${CARGO_CRATE_NAME:-} $* " in
    */examples/*.rs" "*) set -- "$@" -C opt-level=0 ;;
    "evershard-raft "* | "evershard-storage "* | "evershard cluster "* | "evershard simulation "*) ;;
    *" --test "*) set -- "$@" -C opt-level=0 ;;
esac
exec clippy-driver "$@"
