//! Operations of the other namespaces, whose model is `explore::tenant`. None of them waits for another.

pub(crate) mod backups;
mod common;
pub(crate) mod jobs;
pub(crate) mod limits;
pub(crate) mod tables;

use crate::checks::Promise;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::turn::Turn;
use crate::explore::world::World;

/// Reads what every tenant has in the end, and checks all its calls.
pub(super) async fn audit(turn: &Turn<'_>) -> Outcome {
    let world = turn.world;
    let used = world.tenants.borrow().used.clone();
    for tenant in used.values() {
        let client = common::open(world, tenant).await?;
        jobs::expect_checkpoint(turn, tenant, &client).await?;
        tables::read_all(world, tenant, &client).await?;
        tables::check_optimizer(world, tenant, &client).await?;
        backups::audit(turn, tenant).await?;
        turn.progress();
    }
    check(world)
}

pub(super) fn check(world: &World) -> Outcome {
    for tenant in world.tenants.borrow().used.values() {
        tenant
            .check(&mut world.row_checks.borrow_mut())
            .map_err(|how| Stop::broken(Promise::Order, "tenant", how))?;
        world.comparisons.update(|count| count + 1);
    }
    Ok(())
}
