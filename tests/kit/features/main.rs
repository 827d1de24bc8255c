//! Never compiled: only this package's dependencies matter.
//!
//! Cargo enables the features that the selected packages need, so `cargo test -p evershard-shard` would compile the
//! dependencies again with fewer. `scripts/test-one.sh` also selects this package, which needs them all and has nothing to
//! build. `tests/tidy.rs` checks that its list is complete.

fn main() {}
