//! Explains why a server keeps answering `-TRYAGAIN`.

use std::time::Instant;

use pontoon_admin::{Cause, Problem};
use pontoon_replica::Overload;

use super::{Case, PAST_AFTER, STREAK, last_seen};

/// Reports the latest cause that has refused requests in at least [`STREAK`] samples. They needn't
/// be consecutive, because requests time out in waves.
pub(super) fn problem(case: &Case, server: u64) -> Option<Problem> {
    let causes = Overload::ALL.into_iter().filter_map(|cause| Some((refusals(case, server, cause)?, cause)));
    let ((last_at, count), cause) = causes.max_by_key(|(refusals, _)| *refusals)?;
    let sentence =
        format!("Server {server} has refused {count} requests with -TRYAGAIN: {}.", cause.explanation());
    let problem = Problem::new(Cause::Overloaded, sentence, case.pontoon("slow")).of(server);
    let age = case.now - last_at;
    Some(if age < PAST_AFTER { problem } else { last_seen(problem, age) })
}

/// Returns the time of the last refusal and the number of refusals, unless they were rare.
fn refusals(case: &Case, server: u64, cause: Overload) -> Option<(Instant, u64)> {
    let mut previous = None;
    let mut samples = 0;
    let mut count = 0_u64;
    let mut last_at = case.now;
    for frame in case.frames {
        let Some(sample) = frame.get(server) else { continue };
        let total = sample.overloads.get(cause.name()).copied().unwrap_or(0);
        if let Some(before) = previous.replace(total)
            && total > before
        {
            samples += 1;
            count = count.saturating_add(total - before);
            last_at = frame.at;
        }
    }
    (samples >= STREAK).then_some((last_at, count))
}
