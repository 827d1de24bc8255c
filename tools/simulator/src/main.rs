//! Runs one history of `evershard-chaos explore --simulate`: the servers, `evershardctl` and the clients in this one
//! process, from a seed.
//!
//! All of them are the real code, RocksDB included. What is replaced is the layer below: `system` defines the C library's
//! functions for clocks, randomness, threads, sockets and syncs, and the `kernel` answers them. So a stray call of the
//! real clock cannot escape the simulation. `host` starts the programs as simulated processes.

mod host;
mod kernel;
mod recorders;
mod system;

use std::sync::Arc;

use evershard_chaos::explore::simulation::{Order, PANICKED};
use evershard_process::{open_files, vital_threads};
use evershard_storage::rocks::{RocksOptions, RocksShared};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() {
    let outcome = simulate().inspect_err(|error| eprintln!("evershard-simulator: {error}"));
    // Destructors would wait for threads that no longer run.
    system::exit_now(i32::from(outcome.is_err()));
}

fn simulate() -> Result<(), Box<dyn std::error::Error>> {
    let order = Order::receive()?;
    open_files::raise_limit();
    recorders::install()?;
    kernel::start(order.seed());
    evershard_telemetry::init_logging();
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        if kernel::process() == kernel::HARNESS {
            system::exit_now(PANICKED);
        }
    }));
    vital_threads::end_with_them();
    // This tells Rust's threads from RocksDB's.
    std::thread::spawn(|| {});
    // RocksDB's thread pools are global. Started here, they outlive every server.
    RocksShared::new(RocksOptions::default())?;
    if order.cuts_power() {
        system::power::track_writes();
    }
    let host = host::SimulatedHost::new(order.scarcity())?;
    Ok(order.carry_out(Arc::new(host), kernel::digest)?)
}
