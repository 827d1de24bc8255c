//! A sign of life on a socket, which continues while Python holds the GIL.

use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::os::fd::{BorrowedFd, RawFd};

use pyo3::prelude::*;
use tokio::task::AbortHandle;

use crate::errors::InvalidArgument;
use crate::process_bound::ProcessBound;
use crate::runtime::runtime;

#[derive(Debug)]
struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Writes a newline to a non-blocking socket at an interval, until it is stopped or dropped, or the connection fails.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct Pulse(ProcessBound<Task>);

#[pymethods]
impl Pulse {
    #[new]
    fn new(fd: RawFd, seconds: f64) -> PyResult<Self> {
        let interval = crate::timeouts::seconds("seconds", seconds)?;
        if fd < 0 {
            return Err(InvalidArgument::new_err("the socket is closed"));
        }
        // SAFETY: the descriptor is not -1. Its Python socket is open during this call, and it is only duplicated.
        let mut socket = TcpStream::from(unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned()?);
        let beating = runtime()?.spawn(async move {
            while socket.write(b"\n").err().is_none_or(|error| error.kind() == ErrorKind::WouldBlock) {
                tokio::time::sleep(interval).await;
            }
        });
        Ok(Pulse(ProcessBound::new(Task(beating.abort_handle()))))
    }

    /// Also closes its duplicate of the socket. In a forked child it does nothing.
    fn stop(&self) {
        if let Ok(task) = self.0.get() {
            task.0.abort();
        }
    }
}
