//! A table as one client knows it: what scans and searches need of a handle.

use std::sync::Arc;

use evershard_proto::v1::{ErrorKind, TableDefinition};

use crate::Error;
use crate::binding::Binding;
use crate::context::Inner;

#[derive(Debug, Clone)]
pub(crate) struct Bound {
    pub(crate) inner: Arc<Inner>,
    pub(crate) binding: Arc<Binding>,
    pub(crate) definition: Arc<TableDefinition>,
}

impl Bound {
    pub(crate) fn name(&self) -> &str {
        &self.definition.name
    }

    pub(crate) fn dim(&self) -> usize {
        self.definition.dim as usize
    }

    pub(crate) fn number(&self) -> u32 {
        self.binding.number(self.inner.routing.known().as_deref(), &self.definition)
    }

    /// Whether a call that used the number `used` failed because of a restore, and should be repeated.
    pub(crate) async fn was_renumbered(&self, used: u32, error: &Error) -> bool {
        Self::any_renumbered(&[(self, used)], error).await
    }

    /// The same for a call on several tables of one client, each with the number that it used.
    pub(crate) async fn any_renumbered(tables: &[(&Bound, u32)], error: &Error) -> bool {
        let Some((Bound { inner, .. }, _)) = tables.first() else { return false };
        if error.kind() != ErrorKind::UnknownTable || inner.refresh_numbers().await.is_err() {
            return false;
        }
        if let Some(routing) = inner.routing.known() {
            tables.iter().for_each(|(table, _)| table.binding.follow_name(&routing, &table.definition));
        }
        tables.iter().any(|(table, used)| table.number() != *used)
    }

    /// Whether one call can pull both.
    pub(crate) fn shares_client(&self, other: &Bound) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }
}
