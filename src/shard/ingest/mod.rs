//! How a push gets into the log: the order of a session's messages, then the proposal; what is summed first waits here.
//!
//! Not here: checks of the message itself (`apply::validate`), what it does (`apply`).

mod push_room;
mod sequence_check;
mod step_buffer;
mod step_part;
mod waiting_writers;

pub use push_room::PushRoom;
pub use sequence_check::{OutOfOrder, SequenceCheck};
pub use step_buffer::AnnouncedStep;
pub use step_buffer::{StepBuffer, StepRefusal};
pub use step_part::Spill;
pub use step_part::StepPart;
pub use waiting_writers::WaitingWriters;
