//! The native half of the Python package `evershard`: the Rust client behind numpy arrays.
//!
//! It takes flat, C-contiguous arrays and gives flat arrays; shapes, pickling, fork and every word a user meets are in
//! the Python half, `python/evershard/`.
//!
//! Invariant: nothing waits with the GIL held.
//!
//! Not here: retries, routing, sessions (tools/client).

mod allocator;
mod batches;
mod checkpoints;
mod connecting;
mod connection;
mod counters;
mod definitions;
mod device_rows;
mod directory;
mod driver;
mod early_step;
mod errors;
mod fence;
mod kept_rows;
mod launch;
mod local_state;
mod lookups;
mod many_tables;
mod mirror;
mod optimizers;
mod packing;
mod parts;
mod pending;
mod process_bound;
mod pulse;
mod records;
mod reporter;
mod resident;
mod rewriting;
mod routing;
mod rows_ahead;
mod runs;
mod runtime;
mod scan;
mod sealing;
mod statistics;
mod streams;
mod sum_plans;
mod summary;
mod table_handle;
mod tensor_handle;
mod timeouts;
mod top_k;
mod worker;

use pyo3::prelude::*;

/// The module `evershard._evershard`.
#[pymodule]
fn _evershard(module: &Bound<'_, PyModule>) -> PyResult<()> {
    allocator::configure();
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add_function(wrap_pyfunction!(top_k::top_k, module)?)?;
    module.add_function(wrap_pyfunction!(summary::summarize, module)?)?;
    module.add_function(wrap_pyfunction!(scan::scan_usage, module)?)?;
    module.add_function(wrap_pyfunction!(runs::shared_table, module)?)?;
    module.add_function(wrap_pyfunction!(rewriting::draft_name, module)?)?;
    module.add_function(wrap_pyfunction!(rewriting::copy_rows, module)?)?;
    module.add_function(wrap_pyfunction!(packing::pack_state, module)?)?;
    module.add_function(wrap_pyfunction!(packing::unpack_state, module)?)?;
    module.add_function(wrap_pyfunction!(sum_plans::plan_sums, module)?)?;
    module.add_function(wrap_pyfunction!(sealing::seal, module)?)?;
    module.add_function(wrap_pyfunction!(sealing::unseal, module)?)?;
    module.add_class::<connection::Connection>()?;
    module.add_class::<table_handle::TableHandle>()?;
    module.add_class::<scan::ScanHandle>()?;
    module.add_class::<tensor_handle::TensorHandle>()?;
    module.add_class::<tensor_handle::TensorVersionHandle>()?;
    module.add_class::<worker::WorkerHandle>()?;
    module.add_class::<local_state::LocalStateHandle>()?;
    module.add_class::<mirror::MirrorHandle>()?;
    module.add_class::<pulse::Pulse>()?;
    module.add_class::<reporter::Reporter>()?;
    module.add_class::<fence::Fence>()?;
    module.add_class::<streams::StreamHandle>()?;
    module.add_class::<directory::Directory>()?;
    module.add_class::<lookups::Lookups>()?;
    module.add_class::<records::Records>()?;
    module.add_class::<rows_ahead::RowsAhead>()?;
    module.add_class::<early_step::EarlyStep>()?;
    module.add_class::<resident::ResidentRows>()?;
    module.add_class::<resident::Span>()?;
    module.add_class::<device_rows::DeviceDirectory>()?;
    module.add_class::<device_rows::Snapshot>()?;
    module.add_class::<kept_rows::KeptRows>()?;
    module.add_class::<pending::PendingPush>()?;
    module.add_class::<pending::Unseen>()?;
    module.add_function(wrap_pyfunction!(pending::fail_at_exit, module)?)?;
    module.add_class::<pending::Resume>()
}
