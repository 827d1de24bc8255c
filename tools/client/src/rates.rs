//! A worker's learning rates, and the forms in which they are sent.

use std::collections::BTreeMap;

use evershard_proto::limits::PUSH_TABLES_MAX;
use evershard_proto::push_body::{Encoding, Operation, PushBodyBuilder};

use crate::parts::Prepared;
use crate::push::{Content, PushOptions};
use crate::{Error, Table};

/// Each table's dim and rate, by its number.
#[derive(Debug, Default)]
pub(crate) struct Rates(pub(crate) BTreeMap<u32, (u32, f32)>);

impl Rates {
    /// Refuses a rate that is not finite and positive.
    pub(crate) fn new(rates: &[(&Table, f32)]) -> Result<Self, Error> {
        if let Some((table, lr)) = rates.iter().find(|(_, lr)| !(lr.is_finite() && *lr > 0.0)) {
            let name = table.name();
            return Err(Error::invalid(format!(
                "table {name:?}: learning rate {lr} must be finite and positive"
            )));
        }
        Ok(Rates(rates.iter().map(|(table, lr)| (table.number(), (table.dim() as u32, *lr))).collect()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The contents of a push that carries these rates.
    pub(crate) fn contents<'a>(&self, parts: &'a [Prepared<'_>]) -> Vec<Content<'a>> {
        let mut contents = Vec::from_iter(parts.iter().map(|part| part.content(PushOptions::default())));
        for content in &mut contents {
            content.rate = self.0.get(&content.table).map(|(_, lr)| *lr);
        }
        contents
    }

    /// The parts of a BSP step for one shard, which have only the rates.
    pub(crate) fn bodies(&self) -> Vec<PushBodyBuilder> {
        let body = |tables: &[(&u32, &(u32, f32))]| {
            let mut body = PushBodyBuilder::new(0);
            for (table, (dim, lr)) in tables {
                body.section(**table, Operation::Gradient, Encoding::F32, *dim, Some(*lr), &[]);
            }
            body
        };
        Vec::from_iter(&self.0).chunks(PUSH_TABLES_MAX).map(body).collect()
    }
}
