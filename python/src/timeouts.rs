//! Time limits that come from Python.

use std::time::Duration;

use pyo3::prelude::*;

use crate::errors::InvalidArgument;

pub(crate) async fn tokio_timeout<F: Future>(limit: Duration, future: F) -> Option<F::Output> {
    tokio::time::timeout(limit, future).await.ok()
}

pub(crate) fn seconds(name: &str, value: f64) -> PyResult<Duration> {
    match Duration::try_from_secs_f64(value) {
        Ok(duration) if !duration.is_zero() => Ok(duration),
        _ => {
            Err(InvalidArgument::new_err(format!("{name} must be a positive number of seconds, not {value}")))
        }
    }
}
