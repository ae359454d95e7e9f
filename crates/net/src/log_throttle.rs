//! Limits repeated log lines, so that an attacker can't fill the disk by connecting repeatedly.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Equal lines are logged only once within this time.
const PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of different lines in [`PERIOD`]. Some lines contain text from attackers, who
/// could otherwise produce any number of different lines.
const LINES_MAX: usize = 16;

/// Remembers the lines that were logged in the last ten seconds.
#[derive(Default)]
pub struct LogThrottle {
    logged: Mutex<HashMap<String, Instant>>,
}

impl LogThrottle {
    /// Returns whether to log a line now. `line` needs only the parts that set it apart.
    pub fn allows(&self, line: &str) -> bool {
        let now = Instant::now();
        let mut logged = self.logged.lock();
        logged.retain(|_, at| now.duration_since(*at) < PERIOD);
        if logged.contains_key(line) || logged.len() >= LINES_MAX {
            return false;
        }
        logged.insert(line.to_string(), now);
        true
    }
}
