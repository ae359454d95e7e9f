//! Timers for periodic chores.

use std::{sync::LazyLock, time::Duration};

use tokio::time::{Instant, Sleep, sleep_until};

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps until the next multiple of `period`, counted from an origin that the whole process
/// shares. Chores then wake an idle thread together, instead of one after the other.
pub(crate) fn next_period(period: Duration) -> Sleep {
    let origin = *ORIGIN;
    let now = Instant::now();
    let into_period = now.duration_since(origin).as_nanos() % period.as_nanos();
    sleep_until(now + period - Duration::from_nanos(into_period as u64))
}
