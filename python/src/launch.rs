//! The seats of torchrun's hosts, as the Python half asks for them.

use evershard::Client;
use evershard::launch::{self, AttendRequest, HostAction};
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::errors::{InvalidArgument, exception};
use crate::runtime::wait;

/// `keywords` has the fields of an `AttendRequest`.
fn request_of(keywords: &Bound<'_, PyAny>) -> PyResult<AttendRequest> {
    let action: String = keywords.get_item("action")?.extract()?;
    let known = HostAction::from_str_name(&format!("HOST_ACTION_{}", action.to_uppercase()));
    Ok(AttendRequest {
        name: keywords.get_item("name")?.extract()?,
        host: keywords.get_item("host")?.extract()?,
        label: keywords.get_item("label")?.extract()?,
        seats: keywords.get_item("seats")?.extract()?,
        lease_ms: keywords.get_item("lease_ms")?.extract()?,
        key: keywords.get_item("key")?.extract()?,
        command: keywords.get_item("command")?.extract()?,
        number: keywords.get_item("number")?.extract()?,
        action: known.ok_or_else(|| InvalidArgument::new_err(format!("a host cannot {action:?}")))?.into(),
        round: keywords.get_item("round")?.extract()?,
        text: keywords.get_item("text")?.extract()?,
        seen: keywords.get_item("seen")?.extract()?,
        wait_ms: keywords.get_item("wait_ms")?.extract()?,
        layout: keywords.get_item("layout")?.extract()?,
        requeues: keywords.get_item("requeues")?.extract()?,
    })
}

/// Sends a host's call, and returns the fields of its standing.
pub(crate) fn attend<'py>(
    py: Python<'py>,
    client: &Client,
    keywords: Option<Bound<'py, PyDict>>,
) -> PyResult<Bound<'py, PyDict>> {
    let request = request_of(&keywords.unwrap_or_else(|| PyDict::new(py)))?;
    let standing = wait(py, launch::attend(client, &request))?.map_err(|error| exception(py, error))?;
    let fields = PyDict::new(py);
    fields.set_item(
        "state",
        standing.state().as_str_name().trim_start_matches("LAUNCH_STATE_").to_lowercase(),
    )?;
    fields.set_item("number", standing.number)?;
    fields.set_item("id", standing.id)?;
    fields.set_item("reused", standing.reused)?;
    fields.set_item("round", standing.round)?;
    fields.set_item("seat", standing.seat)?;
    fields.set_item("master", standing.master)?;
    fields.set_item("vacant", standing.vacant)?;
    fields.set_item("lease_ms", standing.lease_ms)?;
    fields.set_item("error", standing.error)?;
    fields.set_item("version", standing.version)?;
    fields.set_item("losses", standing.losses)?;
    fields.set_item("is_changed", standing.is_changed)?;
    fields.set_item("follows_failure", standing.follows_failure)?;
    Ok(fields)
}
