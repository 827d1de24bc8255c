//! The step of a table whose rules count steps, and how a writer's clock advances it.
//!
//! Every job counts from 0, so a writer that starts behind the table continues from the table's step. For example, a new job's
//! write at clock 3 to a table at step 1000 gives the job the offset 997, and its write at clock 5 is at step 1002.

/// A table's step on one shard, as one writer sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TableClock {
    /// The table's step.
    pub step: u64,
    /// What is added to the writer's clock. `None` before its first write.
    pub offset: Option<u64>,
    /// The table was restored beside running jobs, so a writer that is ahead of it continues from its step too.
    pub is_transplanted: bool,
}

impl TableClock {
    /// After a write at the writer's `clock`.
    #[must_use]
    pub fn after(self, clock: u64) -> Self {
        if self.is_transplanted {
            // The offset may be negative.
            let offset = self.offset.unwrap_or(self.step.wrapping_sub(clock));
            let step = clock.saturating_add_signed(offset.cast_signed()).max(self.step);
            return TableClock { step, offset: Some(offset), ..self };
        }
        let offset = self.offset.unwrap_or(self.step.saturating_sub(clock));
        TableClock { step: clock.saturating_add(offset).max(self.step), offset: Some(offset), ..self }
    }
}
