//! Tests the driver, which needs no interpreter.

#[path = "../src/driver.rs"]
#[allow(dead_code)]
mod driver;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// A long call is polled in slices, and a part of it that ran out of tokio's budget must be woken for the next slice.
#[test]
fn a_part_that_runs_out_of_budget_as_a_slice_ends_is_woken() {
    let driver = driver::Driver::start().unwrap();
    let flag = Arc::new(Flag(AtomicBool::new(false)));
    let waker = Waker::from(flag.clone());
    driver.block_on(driver::Io::Inline, async {
        // Until the background thread has handed the runtime over.
        tokio::time::sleep(Duration::from_millis(100)).await;
        while pin!(tokio::task::consume_budget()).poll(&mut Context::from_waker(&waker)).is_ready() {}
    });
    assert!(flag.0.load(Ordering::SeqCst));
}
