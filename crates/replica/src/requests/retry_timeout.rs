//! How long a follower waits before proposing a request again.

use crate::Config;

/// The timeout for forwarded proposals, which can get lost.
///
/// The first attempt times out after twice the latency of the last outcome. Then the timeout
/// doubles with each attempt: a proposal that waits for a slow disk isn't lost, and another copy
/// would only make the disk slower.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetryTimeout {
    min: u64,
    max: u64,
    /// Ticks from the first proposal to the outcome, for the request that was answered last.
    latency: u64,
}

impl RetryTimeout {
    /// Sets the bounds of the timeout. The first retry comes after at most half of the request
    /// timeout. If outcomes are quick, the first retry comes after at most a quarter of it, so that
    /// there's time for a second retry. The minimum is two election timeouts, or a quarter of the
    /// request timeout if that's shorter.
    pub(crate) fn new(config: &Config) -> RetryTimeout {
        let elections = 2 * u64::from(config.election_ticks);
        let timeout = config.request_timeout_ticks;
        let min = elections.min(timeout / 4).max(1);
        RetryTimeout { min, max: (4 * min).min(timeout / 2).max(1), latency: 0 }
    }

    pub(crate) fn on_outcome(&mut self, latency: u64) {
        self.latency = latency;
    }

    /// The timeout after this many retries, in ticks.
    pub(crate) fn ticks(&self, retries: u32) -> u64 {
        (2 * self.latency).max(self.min).saturating_mul(1 << retries.min(16)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::{GroupId, NodeId};

    use super::*;

    #[test]
    fn a_lost_request_always_has_time_for_another_attempt() {
        for request_timeout_ticks in [4, 20, 80, 200] {
            let config = Config { request_timeout_ticks, ..Config::new(GroupId(1), NodeId(1), 7) };
            let mut timeout = RetryTimeout::new(&config);
            let twice = timeout.ticks(0) + timeout.ticks(1);
            assert!(twice < request_timeout_ticks, "{twice} of {request_timeout_ticks}");
            for latency in 0..=request_timeout_ticks {
                timeout.on_outcome(latency);
                let once = timeout.ticks(0);
                assert!(once < request_timeout_ticks, "{once} of {request_timeout_ticks} after {latency}");
            }
        }
    }
}
