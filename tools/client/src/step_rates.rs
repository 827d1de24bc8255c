//! Learning rates that travel with a worker's steps. For the Python package; not a stable interface.
//!
//! A BSP step gets one more part for every shard, which has only the rates. They then hold for the gradients of all workers, and
//! take the place of the rates in the tables' definitions. In other jobs each push has the rates of its tables, which also
//! replace the tables' schedules.

use crate::rates::Rates;
use crate::{Error, Table, Worker};

/// Sets a worker's rates.
#[derive(Debug)]
pub struct StepRates;

impl StepRates {
    /// Replaces the worker's rates, from its open step on. A BSP step without a push or a call of this uses the definitions'.
    ///
    /// # Errors
    /// INVALID for a rate that is not finite and positive.
    pub async fn set(worker: &mut Worker, rates: &[(&Table, f32)]) -> Result<(), Error> {
        worker.check_stepwise()?;
        worker.rates = Rates::new(rates)?;
        match &worker.contribution {
            Some(contribution) if worker.check_open().is_ok() => {
                contribution.set_rates(&worker.client().inner, &worker.rates, true).await
            }
            _ => Ok(()),
        }
    }
}
