//! Progress reporting on stderr for long-running commands.

use std::{
    io::{self, Read, Write},
    thread::{self, JoinHandle},
    time::Duration,
};

use crossbeam_channel::{RecvTimeoutError, Sender};
use indicatif::{HumanBytes, HumanCount, HumanDuration, ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Time between two lines if stderr isn't a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Time between two updates of a terminal. A shorter phase shows nothing.
const DRAW_INTERVAL: Duration = Duration::from_millis(200);

/// The unit that a [`Progress`] counts in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// Bytes, shown with binary prefixes.
    Bytes,
    /// Countable items, such as keys.
    Items,
    /// An arbitrary unit, so only the percentage is shown.
    Share,
}

/// Shows one phase of a command until it's dropped: as a bar with the rate and the remaining time
/// on a terminal, otherwise as a line every ten seconds.
#[derive(Debug)]
pub struct Progress {
    bar: ProgressBar,
    /// The thread that reports the progress until the sender is dropped.
    reporter: Option<(Sender<()>, JoinHandle<()>)>,
}

impl Progress {
    /// Begins a phase such as `loading`. Without a total, there's no bar and no remaining time.
    pub fn new(phase: &str, total: Option<u64>, unit: Unit) -> Progress {
        let template = match total {
            Some(_) => "{prefix:10} {bar:20} {figures}  {wide_msg}",
            None => "{prefix:10} {figures}  {wide_msg}",
        };
        let style = ProgressStyle::with_template(template).expect("the template is valid").with_key(
            "figures",
            move |state: &indicatif::ProgressState, out: &mut dyn std::fmt::Write| {
                let _ = out.write_str(&figures(unit, state.pos(), total, state.per_sec(), state.elapsed()));
            },
        );
        let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::hidden())
            .with_style(style)
            .with_prefix(phase.to_string());
        let (sender, dropped) = crossbeam_channel::bounded(0);
        let shared = bar.clone();
        let reporter = thread::spawn(move || {
            let bar = shared;
            let is_terminal = !ProgressDrawTarget::stderr().is_hidden();
            let interval = if is_terminal { DRAW_INTERVAL } else { LINE_INTERVAL };
            while dropped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                if !is_terminal {
                    let figures = figures(unit, bar.position(), total, bar.per_sec(), bar.elapsed());
                    print_line(format!("{:10} {figures}  {}", bar.prefix(), bar.message()).trim_end());
                } else if bar.is_hidden() {
                    bar.set_draw_target(ProgressDrawTarget::stderr());
                }
                bar.tick();
            }
        });
        Progress { bar, reporter: Some((sender, reporter)) }
    }

    /// Sets the amount of work that is done.
    pub fn set(&self, done: u64) {
        self.bar.set_position(done);
    }

    /// Adds to the amount of work that is done. Several threads may do so.
    pub fn advance(&self, done: u64) {
        self.bar.inc(done);
    }

    /// Sets the text after the figures.
    pub fn note(&self, text: impl Into<String>) {
        self.bar.set_message(text.into());
    }

    /// Prints a line on stderr, above the bar.
    pub fn println(&self, line: &str) {
        self.suspend(|| print_line(line));
    }

    /// Hides the bar while `print` writes to the terminal.
    pub fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }

    /// Returns a reader that counts the bytes of `input` as done.
    pub fn reader<R: Read>(&self, input: R) -> impl Read + use<R> {
        self.bar.wrap_read(input)
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((sender, reporter)) = self.reporter.take() {
            drop(sender);
            let _ = reporter.join();
        }
        self.bar.finish_and_clear();
    }
}

fn print_line(line: &str) {
    // An error doesn't matter: stderr may be closed.
    let _ = writeln!(io::stderr(), "{line}");
}

/// Returns a text such as `61%  1.20 GiB  30.00 MiB/s  40 seconds left`. `rate` is per second.
fn figures(unit: Unit, done: u64, total: Option<u64>, rate: f64, elapsed: Duration) -> String {
    let amount = |amount: u64| match unit {
        _ if done == 0 => None,
        Unit::Bytes => Some(HumanBytes(amount).to_string()),
        Unit::Items => Some(HumanCount(amount).to_string()),
        Unit::Share => None,
    };
    let percent = total.map(|total| format!("{}%", (done.saturating_mul(100) / total.max(1)).min(100)));
    let left = total.and_then(|total| total.checked_sub(done)).filter(|left| *left > 0);
    let time = match left.and_then(|left| Duration::try_from_secs_f64(left as f64 / rate).ok()) {
        Some(left) => format!("{} left", HumanDuration(left)),
        None => format!("for {}", HumanDuration(elapsed)),
    };
    let parts = [percent, amount(done), amount(rate as u64).map(|rate| rate + "/s"), Some(time)];
    parts.into_iter().flatten().collect::<Vec<_>>().join("  ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_only_the_known_figures() {
        let figures = |unit, done, total, rate| figures(unit, done, total, rate, Duration::from_secs(20));
        assert_eq!(
            figures(Unit::Bytes, 1 << 20, Some(4 << 20), 102_400.0),
            "25%  1.00 MiB  100.00 KiB/s  31 seconds left"
        );
        assert_eq!(figures(Unit::Items, 5000, None, 250.0), "5,000  250/s  for 20 seconds");
        assert_eq!(figures(Unit::Share, 1, Some(2), 0.1), "50%  10 seconds left");
        assert_eq!(figures(Unit::Items, 0, Some(9), 0.0), "0%  for 20 seconds");
        assert_eq!(figures(Unit::Items, 0, None, f64::NAN), "for 20 seconds");
    }
}
