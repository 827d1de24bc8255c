//! Learning rates that travel with a worker's steps. For the Python package; not a stable interface.
//!
//! A BSP step gets one more part for every shard, which has only the rates. They then hold for the gradients of all workers, and
//! take the place of the rates in the tables' definitions. In other jobs each push has the rates of its tables, which also
//! replace the tables' schedules.

use std::collections::BTreeMap;

use evershard_proto::limits::PUSH_TABLES_MAX;
use evershard_proto::push_body::{Encoding, Operation, PushBodyBuilder};
use evershard_proto::shard_command::CLUSTER_VERSION_STEP_RATES;

use crate::parts::Prepared;
use crate::push::{Content, PushOptions};
use crate::{Error, Table, Worker};

/// The rates of one worker.
#[derive(Debug, Default)]
pub struct StepRates {
    /// With each table's dim, by its number.
    by_table: BTreeMap<u32, (u32, f32)>,
}

impl StepRates {
    /// Whether the worker's cluster is known to take rates.
    #[must_use]
    pub fn are_supported(worker: &Worker) -> bool {
        let known = worker.client().inner.routing.known();
        known.is_some_and(|table| table.routing.cluster_version >= CLUSTER_VERSION_STEP_RATES)
    }

    /// Replaces the worker's rates, from its open step on. A BSP step without a push or a call of this uses the definitions'.
    ///
    /// # Errors
    /// INVALID for a rate that is not finite and positive. BSP jobs need cluster version 11, or their steps are refused.
    pub async fn set(worker: &mut Worker, rates: &[(&Table, f32)]) -> Result<(), Error> {
        if let Some((table, lr)) = rates.iter().find(|(_, lr)| !(lr.is_finite() && *lr > 0.0)) {
            let name = table.name();
            return Err(Error::invalid(format!(
                "table {name:?}: learning rate {lr} must be finite and positive"
            )));
        }
        worker.rates.by_table =
            rates.iter().map(|(table, lr)| (table.number(), (table.dim() as u32, *lr))).collect();
        match &worker.contribution {
            Some(contribution) if worker.check_open().is_ok() => {
                contribution.set_rates(&worker.client().inner, &worker.rates, true).await
            }
            _ => Ok(()),
        }
    }

    /// The contents of a push of `worker`. Its BSP step gets the rates first.
    pub(crate) async fn contents<'a>(
        worker: &Worker,
        parts: &'a [Prepared<'_>],
    ) -> Result<Vec<Content<'a>>, Error> {
        let mut contents = Vec::from_iter(parts.iter().map(|part| part.content(PushOptions::default())));
        if let Some(contribution) = &worker.contribution {
            worker.check_open()?;
            contribution.set_rates(&worker.client().inner, &worker.rates, false).await?;
        } else {
            for content in &mut contents {
                content.rate = worker.rates.by_table.get(&content.table).map(|(_, lr)| *lr);
            }
        }
        Ok(contents)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_table.is_empty()
    }

    /// The parts for one shard.
    pub(crate) fn bodies(&self) -> Vec<PushBodyBuilder> {
        let body = |tables: &[(&u32, &(u32, f32))]| {
            let mut body = PushBodyBuilder::new(0);
            for (table, (dim, lr)) in tables {
                body.section(**table, Operation::Gradient, Encoding::F32, *dim, Some(*lr), &[]);
            }
            body
        };
        Vec::from_iter(&self.by_table).chunks(PUSH_TABLES_MAX).map(body).collect()
    }
}
