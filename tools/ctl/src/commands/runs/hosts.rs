//! The part of `run show` about the hosts of `torchrun --rdzv-backend evershard`.

use evershard_checkpoint::when::when;
use evershard_health::LaunchView;

use crate::error::CtlError;
use crate::output::{self, printable};

pub(super) fn print(launch: &LaunchView) -> Result<(), CtlError> {
    output::text_line("")?;
    output::text_line(&printable(&format!(
        "launch {}: {}, round {}",
        launch.name, launch.state, launch.round
    )))?;
    if !launch.spares.is_empty() || launch.hosts.iter().any(Option::is_some) {
        let seats = launch.hosts.iter().enumerate();
        let seats =
            seats.map(|(seat, host)| [seat.to_string(), printable(host.as_deref().unwrap_or("(vacant)"))]);
        let spares = launch.spares.iter().map(|host| ["spare".to_owned(), printable(host)]);
        output::print(&output::table(["seat", "host"], seats.chain(spares)))?;
    }
    if launch.takeovers.is_empty() {
        return Ok(());
    }
    let rows = launch.takeovers.iter().map(|takeover| {
        [
            when(takeover.lost_ms),
            takeover.seat.to_string(),
            printable(&takeover.from),
            takeover.cause.to_owned(),
            printable(takeover.to.as_deref().unwrap_or("-")),
        ]
    });
    output::text_line("")?;
    output::print(&output::table(["when (utc)", "seat", "lost host", "cause", "taken over by"], rows))
}
