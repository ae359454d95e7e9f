//! Finds the timers that a copy or a scan may have missed.
//!
//! A key disappears at its deadline, but reaches `__expired__` only when the source removes it. In
//! between, no command can read it. So the copy waits for the source to record such keys, and then
//! looks for them in the stream.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_cli_support::terminal::{failure::Failure, progress::Progress};
use pontoon_kv::{Database, EXPIRY_STREAM};
use pontoon_resp::{ErrorCode, Reply};

use crate::{
    pages::streams::StreamId,
    reader::{Reader, array, fields, text, words},
};

/// How long the source may take to record its overdue timers, which is enough for two million.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PAGE_ENTRIES: &str = "500";

/// A position in the expiry stream of the source's selected database: the id of an entry.
pub(crate) struct Mark(String);

/// Returns the databases in which the source may record expired keys.
pub(crate) fn recording_databases(source: &mut Reader) -> Result<BTreeSet<u64>, Failure> {
    if !source.info("stats")?.contains_key("unrecorded_expired_keys") {
        return Ok(BTreeSet::new());
    }
    // The user may not be allowed to read the settings.
    let mut settings = fields(source.try_call(words(&["CONFIG", "GET", "db*-record-expired"]))?);
    let may_record = |database: &u64| match &mut settings {
        Some(settings) => {
            settings.remove(&format!("db{database}-record-expired")).and_then(text) == Some("yes".into())
        }
        None => true,
    };
    Ok(Database::all().map(|database| u64::from(database.number())).filter(may_record).collect())
}

/// Waits until the source has recorded every timer that is due now.
pub(crate) fn await_backlog(source: &mut Reader, progress: &Progress) -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        let waited = started.elapsed();
        let lag_ms = source.info("stats")?.get("expiry_lag_ms").and_then(|lag| lag.parse().ok());
        if Duration::from_millis(lag_ms.unwrap_or(0)) <= waited {
            return Ok(());
        }
        if waited > BACKLOG_TIMEOUT {
            return Err(Failure::new(format_args!(
                "the copy is incomplete, because {} is still recording overdue timers: run it again once \
                 expiry_lag_ms in its INFO stats is near 0",
                source.name
            )));
        }
        progress.note("(waiting for the source to record overdue timers)");
        thread::sleep(POLL_INTERVAL);
    }
}

impl Mark {
    /// Marks the current end of the stream.
    pub(crate) fn at_end(source: &mut Reader) -> Result<Mark, Failure> {
        let last = read(source, &["XREVRANGE", EXPIRY_STREAM, "+", "-", "COUNT", "1"])?.pop();
        Ok(last.map_or_else(|| Mark("0-0".to_string()), |(mark, _)| mark))
    }

    /// Marks the last entry that every consumer group has read. A restored source has no consumers,
    /// so nobody will handle the later entries there.
    pub(crate) fn at_last_read(source: &mut Reader) -> Result<Mark, Failure> {
        // The reply is an error if there is no stream.
        let groups = array(source.try_call(words(&["XINFO", "GROUPS", EXPIRY_STREAM]))?).unwrap_or_default();
        let last_read = |group| StreamId::parse(fields(group)?.remove("last-delivered-id")?);
        Ok(Mark(groups.into_iter().map(last_read).min().flatten().unwrap_or(StreamId::ZERO).to_string()))
    }

    /// Visits the keys that have been recorded since this mark. An entry that a consumer has
    /// deleted is missing, but its timer has been handled.
    pub(crate) fn visit_later(
        mut self,
        source: &mut Reader,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<(), Failure> {
        let end = Mark::at_end(source)?;
        while self.0 != end.0 {
            let after = format!("({}", self.0);
            let mut page = read(source, &["XRANGE", EXPIRY_STREAM, &after, &end.0, "COUNT", PAGE_ENTRIES])?;
            page.iter().filter_map(|(_, key)| key.as_deref()).for_each(&mut visit);
            let Some((last, _)) = page.pop() else { break };
            self = last;
        }
        Ok(())
    }
}

/// Reads a range of the stream, and returns the position and the key of each entry.
fn read(source: &mut Reader, request: &[&str]) -> Result<Vec<(Mark, Option<Bytes>)>, Failure> {
    let parse = |entry| {
        let [id, pairs] = array(entry)?.try_into().ok()?;
        let mark = Mark(String::from_utf8_lossy(&text(id)?).into_owned());
        Some((mark, fields(pairs)?.remove("key").and_then(text)))
    };
    match source.try_call(words(request))? {
        Reply::Array(entries) => {
            let entries: Option<_> = entries.into_iter().map(parse).collect();
            entries.ok_or_else(|| source.unexpected(request[0], &Reply::Nil))
        }
        // The source records nothing while the name has another type.
        Reply::Error(error) if ErrorCode::WrongType.begins(&error) => Ok(Vec::new()),
        reply => Err(source.unexpected(request[0], &reply)),
    }
}
