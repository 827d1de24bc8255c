//! Writes that are no part of a step, but must end with a worker, such as a table's initial rows. For the Python package and
//! `evershardctl`; not a stable interface.
//!
//! They use sessions of that worker. A later join to any job returns only when no shard accepts the sessions of a fenced worker.
//! So a process that was frozen with a message in its socket cannot overwrite what its replacement has trained.

use std::fmt;
use std::str::FromStr;

use evershard_proto::v1::WorkerIdentity;

use crate::{Client, Error, Table, Tensor, Worker};

/// Names a worker to another process, as `job:rank:epoch`.
///
/// With `:late` at its end, the writes do not need the worker to be alive. They end when its rank is joined again or its job is
/// restored, so they expect the run as that worker has left it. That needs cluster version 16.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    worker: WorkerIdentity,
    is_late: bool,
}

const LATE: &str = ":late";

impl fmt::Display for Ticket {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WorkerIdentity { job, rank, epoch } = self.worker;
        write!(out, "{job}:{rank}:{epoch}{}", if self.is_late { LATE } else { "" })
    }
}

impl FromStr for Ticket {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let (job, rest) = text.trim_suffix(LATE).split_once(':')?;
            let (rank, epoch) = rest.split_once(':')?;
            let worker = WorkerIdentity {
                job: job.parse().ok()?,
                rank: rank.parse().ok()?,
                epoch: epoch.parse().ok()?,
            };
            Some(Ticket { worker, is_late: text.ends_with(LATE) })
        };
        parse().ok_or_else(|| Error::invalid(format!("a worker is job:rank:epoch, not {text:?}")))
    }
}

/// Makes handles whose writes end with one worker. They count in the statistics of the worker's parent client.
#[derive(Debug, Clone)]
pub struct Fence {
    client: Client,
    ticket: Ticket,
}

impl Fence {
    /// For a worker of another process.
    #[must_use]
    pub fn new(client: &Client, ticket: Ticket) -> Self {
        let client = client.inner.fenced_with(ticket.worker);
        if ticket.is_late {
            client.inner.sessions.outlast_worker();
        }
        Fence { client, ticket }
    }

    /// For a worker of this process.
    #[must_use]
    pub fn of(worker: &Worker) -> Self {
        Fence::new(&worker.client().inner.parent(), Ticket { worker: worker.identity(), is_late: false })
    }

    /// What [`Fence::new`] takes.
    #[must_use]
    pub fn ticket(&self) -> Ticket {
        self.ticket
    }

    /// The same table, for fenced writes.
    #[must_use]
    pub fn table(&self, table: &Table) -> Table {
        table.through(self.client.inner.clone())
    }

    /// The same tensor, for fenced writes.
    ///
    /// # Errors
    /// None in practice, because the tensor was opened with the same definition.
    pub fn tensor(&self, tensor: &Tensor) -> Result<Tensor, Error> {
        Tensor::new(self.table(tensor.table()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_survives_its_text() {
        for is_late in [false, true] {
            let ticket = Ticket { worker: WorkerIdentity { job: u64::MAX, rank: 7, epoch: 9 }, is_late };
            assert_eq!(ticket.to_string().parse::<Ticket>().ok(), Some(ticket));
        }
        for wrong in ["", "1:2", "1:2:3:4", "1:-2:3", "1:4294967296:3"] {
            assert!(wrong.parse::<Ticket>().is_err(), "{wrong}");
        }
    }
}
