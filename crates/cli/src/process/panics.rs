//! Makes every panic end the process, in debug builds as well as in release builds.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    panic, process, thread,
};

use pontoon_cli_support::terminal::output;

/// Passes the report of a panic to `print`, and then aborts. The report names the request that was
/// being applied, if any. A later call replaces `print`.
///
/// Without this, a debug build would continue without the failed thread or task, and its tests
/// would miss a bug that crashes a release build.
pub fn report_and_abort(print: impl Fn(&str) + Send + Sync + 'static) {
    panic::set_hook(Box::new(move |panic| {
        let thread = thread::current();
        let mut report = format!("thread '{}' {panic}\n", thread.name().unwrap_or("unnamed"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            report += &format!("{backtrace}\n");
        }
        if let Some(place) = pontoon_kv::applying() {
            report += &output::error_line(&place);
        }
        print(&report);
        process::abort();
    }));
}
