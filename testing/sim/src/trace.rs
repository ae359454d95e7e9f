//! The trace of a run, for debugging and for comparing two runs.

use std::fmt::{Arguments, Write};

use crate::time::SECOND;

#[derive(Debug, Clone, Default)]
pub enum Trace {
    /// No trace, because formatting the lines would take longer than the run.
    #[default]
    Off,
    /// An in-memory string.
    Kept(String),
    /// Standard output, line by line. If a run panics, the last lines show why.
    Printed,
}

impl Trace {
    /// Adds a line about an event at the virtual time `now`.
    pub fn line(&mut self, now: u64, text: Arguments<'_>) {
        let (seconds, micros) = (now / SECOND, now % SECOND);
        match self {
            Trace::Off => {}
            Trace::Kept(lines) => {
                writeln!(lines, "{seconds:>4}.{micros:06} {text}").expect("a string takes all text");
            }
            #[expect(clippy::print_stdout, reason = "the command line asked for it")]
            Trace::Printed => println!("{seconds:>4}.{micros:06} {text}"),
        }
    }

    /// The lines so far, if they are kept.
    pub fn text(&self) -> &str {
        if let Trace::Kept(lines) = self { lines } else { "" }
    }
}

/// Adds a line to a world's trace.
macro_rules! trace {
    ($world:expr, $($text:tt)+) => {
        $world.trace.line($world.now, format_args!($($text)+))
    };
}
pub(crate) use trace;
