//! Does the directory's work beside the training thread: it locates a coming batch, and plans the updates of a step.
//!
//! What the accelerator must do for that waits in a *backlog*, until the caller catches up. Calls that give places are numbered.
//! The places of a call stay valid until one of its rows leaves its place, or may have expired.

use std::ops::Range;
use std::sync::Arc;

use super::updates::{self, Pushed, Update};
use super::{Arrivals, Gather, Lookup, gathers_of};
use crate::resident::cache::{Cache, Found};
use crate::resident::state::State;
use crate::resident::{Batch, ResidentRows};
use crate::{Error, Table};

/// No coming batch is located while the arrivals of this many calls wait.
const WAITING_CALLS_MAX: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Those of each pool, for one call after another.
    pub(super) arrivals: Vec<Arrivals>,
    updates: Vec<Update>,
    /// A step has begun with rows that were not resident.
    lacks_step: bool,
}

impl Backlog {
    pub(super) fn take_arrivals(&mut self) -> Vec<Arrivals> {
        std::mem::take(&mut self.arrivals)
    }
}

/// The result of [`ResidentRows::catch_up`].
#[derive(Debug)]
pub struct CaughtUp {
    /// To be written first, in this order.
    pub arrivals: Vec<Arrivals>,
    /// Those of [`ResidentRows::begin_updates`].
    pub updates: Vec<Update>,
    /// The calls whose places are then valid. Its end may stand for the number of the caller's next call.
    pub valid_calls: Range<u64>,
    /// As [`ResidentRows::device_changed_bytes`].
    pub changed_bytes: usize,
}

impl ResidentRows {
    /// As [`ResidentRows::locate`], for a coming batch and any thread. Returns the call's number too.
    ///
    /// `None` without a hold, without room for another batch, or if the next step would make the places invalid anyway.
    ///
    /// # Errors
    /// As [`ResidentRows::lookup`].
    pub async fn locate_ahead(&self, lookups: &[Lookup<'_>]) -> Result<Option<(u64, Vec<Gather>)>, Error> {
        if !can_locate_ahead(&self.shared.lock().cache) {
            return Ok(None);
        }
        let wanted = Vec::from_iter(lookups.iter().map(|lookup| (lookup.table, lookup.ids)));
        let locate = |state: &mut State, found: &[Found]| {
            let gathers = gathers_of(&mut state.cache, lookups, found);
            (state.cache.places.call, gathers)
        };
        self.with_rows_for(Batch::Coming, &wanted, locate).await
    }

    /// As [`ResidentRows::plan_updates`], on another thread. Every later call sees the step as planned. It needs a runtime.
    ///
    /// Calls from number `call` on must have located all of these ids. If their places are not valid, this does nothing and
    /// returns false. Otherwise the caller must catch up before any other call, apart from [`ResidentRows::locate_ahead`].
    ///
    /// # Errors
    /// INVALID if the step has trained one of the tables already; [`Error::Closed`].
    pub fn begin_updates(&self, pushed: &[(&Table, &[u64], usize)], call: u64) -> Result<bool, Error> {
        let (wanted, pushed) = Pushed::of_all(pushed);
        let has_begun = self.shared.change(|state| -> Result<bool, Error> {
            let Cache { tables, places, .. } = &state.cache;
            let are_held = pushed.iter().all(|one| tables.contains_key(&one.table));
            if pushed.is_empty() || !are_held || call <= places.outdated_call {
                return Ok(false);
            }
            state.open_step(&wanted)?;
            state.unplanned = Some(pushed);
            Ok(true)
        })??;
        if has_begun {
            let shared = Arc::clone(&self.shared);
            tokio::task::spawn_blocking(move || drop(shared.lock()));
        }
        Ok(has_begun)
    }

    /// Takes the backlog.
    ///
    /// # Errors
    /// INVALID from the moment at which [`ResidentRows::begin_updates`] was given an id that was not located.
    pub fn catch_up(&self) -> Result<CaughtUp, Error> {
        let places = &mut self.shared.lock().cache.places;
        if places.backlog.lacks_step {
            return Err(Error::invalid(
                "a step has updated rows that were not resident: start the run again",
            ));
        }
        Ok(CaughtUp {
            arrivals: places.backlog.take_arrivals(),
            updates: std::mem::take(&mut places.backlog.updates),
            valid_calls: places.outdated_call + 1..places.call + 1,
            changed_bytes: places.changed_bytes(),
        })
    }
}

fn can_locate_ahead(cache: &Cache) -> bool {
    let places = &cache.places;
    cache.bytes() <= cache.capacity.saturating_add(cache.capacity / 4)
        && places.bytes() <= places.capacity
        && places.backlog.arrivals.len() < WAITING_CALLS_MAX * places.pools.len()
        && !cache.tables.values().any(|table| table.ages.has_expired_any())
}

impl State {
    /// Ends [`ResidentRows::begin_updates`]. Nothing else has had the lock since.
    pub(in crate::resident) fn plan_begun_updates(&mut self) {
        let Some(pushed) = self.unplanned.take() else { return };
        let find = |one: &Pushed| {
            let (slots, missing) = self.cache.tables.get_mut(&one.table)?.find(&one.ids);
            missing.is_empty().then_some(Found { table: one.table, slots })
        };
        let Some(found) = pushed.iter().map(find).collect::<Option<Vec<_>>>() else {
            self.cache.places.backlog.lacks_step = true;
            return;
        };
        let planned = updates::plan(self, &pushed, &found);
        self.cache.places.backlog.updates.extend(planned);
    }
}
