//! The pause of a background loop.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Pauses of this length or more end on common ticks, so that one wake-up of an idle process serves all its loops.
const TICK: Duration = Duration::from_millis(50);
static FIRST_TICK: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps for `pause`, give or take half a tick. Returns false as soon as `stop` is cancelled.
pub async fn sleep_unless(stop: &CancellationToken, pause: Duration) -> bool {
    let pause = if pause < TICK { pause } else { to_nearest_tick(FIRST_TICK.elapsed(), pause) };
    stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some()
}

fn to_nearest_tick(now: Duration, pause: Duration) -> Duration {
    let latest = pause.saturating_add(TICK / 2);
    let past_tick = now.saturating_add(latest).as_nanos() % TICK.as_nanos();
    latest - Duration::from_nanos(past_tick as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_end_on_the_nearest_tick() {
        let pause = |now, pause| to_nearest_tick(Duration::from_millis(now), Duration::from_millis(pause));
        assert_eq!(
            [pause(0, 100), pause(1_003, 50), pause(40, 250)].map(|it| it.as_millis()),
            [100, 47, 260]
        );
    }
}
