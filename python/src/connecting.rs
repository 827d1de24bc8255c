//! A connection's client: making it, and waiting for its operations. `connection` has what Python calls.

use evershard::{Client, ClientOptions, Credentials, Error};
use pyo3::prelude::*;

use crate::errors::{Unavailable, exception};
use crate::process_bound::ProcessBound;
use crate::runtime::{transfer, wait};
use crate::timeouts::{seconds, tokio_timeout};

/// The client of one Python `Cluster` in one process.
#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) client: ProcessBound<Client>,
}

impl Connection {
    /// Runs an operation of the client with the GIL released.
    pub(crate) fn run<F, T>(&self, py: Python<'_>, operation: F) -> PyResult<T>
    where
        F: Future<Output = Result<T, Error>> + Send,
        T: Send,
    {
        wait(py, operation)?.map_err(|error| exception(py, error))
    }

    /// The same for a pull or push of this many floats.
    pub(crate) fn transfer<T: Send>(
        &self,
        py: Python<'_>,
        floats: usize,
        operation: impl Future<Output = Result<T, Error>> + Send,
    ) -> PyResult<T> {
        transfer(py, floats, operation)?.map_err(|error| exception(py, error))
    }
}

/// The timeouts are those of `evershard.connect`, in seconds.
pub(crate) fn connect(
    py: Python<'_>,
    addresses: &str,
    namespace: &str,
    credentials: Credentials,
    (timeout, connect_timeout): (f64, f64),
) -> PyResult<Client> {
    let options = ClientOptions { deadline: seconds("timeout", timeout)?, ..ClientOptions::default() };
    let limit = seconds("connect_timeout", connect_timeout)?;
    let connected =
        wait(py, tokio_timeout(limit, Client::connect_in(addresses, namespace, options, credentials)))?;
    let late = || Unavailable::new_err(format!("no node answered within {limit:.1?}; tried {addresses}"));
    connected.ok_or_else(late)?.map_err(|error| exception(py, error))
}
