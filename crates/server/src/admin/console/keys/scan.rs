//! Scans the keys that match a search, and that the user may read.
//!
//! Keys are ordered by slot and then by hash, and a `SCAN` cursor is a position in that order. Keys
//! without a hash tag are spread evenly over the positions, so any part of the positions is a fair
//! sample of them.

use std::{collections::VecDeque, ops::Range, time::Duration};

use bytes::Bytes;
use hyper::StatusCode;
use pontoon_kv::{Slot, glob::matches};
use pontoon_resp::{Reply, cluster::SlotRange};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Browser, Refusal, invalid_cursor, other_shard, split_scan};
use crate::client::permissions;

/// Number of positions in a slot.
const SLOT_POSITIONS: u64 = Slot::LAST.first_cursor() / Slot::LAST.number() as u64;
/// A request begins no further step after this time, so that a busy server answers before the
/// connection times out.
const REQUEST_TIME: Duration = Duration::from_secs(1);

/// A scan in progress, which continues from one request to the next.
pub(super) struct Scan<'a> {
    browser: &'a Browser<'a>,
    /// The patterns of the keys that the user may read.
    readable: Vec<Bytes>,
    cursor: Cursor,
    resumed_at: Instant,
}

/// The state of a scan. The page keeps it between requests, so an abandoned scan costs nothing.
#[derive(Serialize, Deserialize)]
struct Cursor {
    /// All positions that the scan covers.
    whole: Range<u64>,
    /// The positions that are left, in ranges that take turns. Each range ends with a whole slot.
    remaining: VecDeque<Range<u64>>,
}

impl<'a> Scan<'a> {
    /// Resumes the scan at the request's cursor, or begins one that takes turns between this many
    /// equal ranges of slots.
    pub(super) fn new(browser: &'a Browser<'a>, ranges: u64) -> Result<Scan<'a>, Refusal> {
        let mut slots = browser.own_slots()?;
        if has_hash_tag(&browser.key) {
            let slot = Slot::of(&browser.key);
            if !slots.contains(slot) {
                return Err(other_shard(slot));
            }
            slots = SlotRange { first: slot, last: slot };
        }
        let whole = slots.first.first_cursor()..slots.last.first_cursor() + SLOT_POSITIONS;
        let cursor = match &browser.cursor {
            Some(text) => Cursor::parse(text, &whole)?,
            None => Cursor::new(whole, ranges),
        };
        let readable = permissions::readable_patterns(browser.user);
        Ok(Scan { browser, readable, cursor, resumed_at: Instant::now() })
    }

    /// Looks at about `count` more keys, and returns the matching ones.
    pub(super) async fn advance(&mut self, count: usize) -> Result<Vec<Bytes>, Refusal> {
        let Some(range) = self.cursor.remaining.pop_front() else { return Ok(Vec::new()) };
        let browser = self.browser;
        let literal = browser.key.iter().flat_map(|byte| [b'\\', *byte]);
        let pattern: Bytes = literal.chain(*b"*").collect();
        let mut words = vec![range.start.to_string().into(), "MATCH".into(), pattern];
        words.extend(["COUNT".into(), count.to_string().into()]);
        if let Some(value_type) = browser.value_type {
            words.extend(["TYPE".into(), value_type.name().into()]);
        }
        let (next, found) = split_scan(browser.read(browser.command("scan", &words)?).await?);
        let next = next.parse().expect("the cursor of SCAN is a number");
        if next != 0 && next < range.end {
            self.cursor.remaining.push_back(next..range.end);
        }
        let keys =
            found.into_iter().filter_map(|key| if let Reply::Bytes(key) = key { Some(key) } else { None });
        // `SCAN` doesn't stop at the end of the range.
        let in_range = keys.filter(|key| Slot::of(key).first_cursor() < range.end);
        Ok(in_range.filter(|key| self.readable.iter().any(|pattern| matches(pattern, key))).collect())
    }

    fn is_complete(&self) -> bool {
        self.cursor.remaining.is_empty()
    }

    /// Whether the request should end with the keys that it has found so far.
    pub(super) fn should_reply(&self) -> bool {
        self.is_complete() || self.resumed_at.elapsed() >= REQUEST_TIME
    }

    /// The share of the positions that have been scanned, which is exactly 1 for a complete scan.
    pub(super) fn covered(&self) -> f64 {
        let length = |range: &Range<u64>| (range.end - range.start) as f64;
        1.0 - self.cursor.remaining.iter().map(length).sum::<f64>() / length(&self.cursor.whole)
    }

    /// The cursor for the next request, or `None` if the scan is complete.
    pub(super) fn next_cursor(&self) -> Option<String> {
        (!self.is_complete()).then(|| serde_json::to_string(&self.cursor).expect("it has only numbers"))
    }
}

impl Cursor {
    fn new(whole: Range<u64>, ranges: u64) -> Cursor {
        let slots = (whole.end - whole.start) / SLOT_POSITIONS;
        let boundary = |number| whole.start + slots * number / ranges * SLOT_POSITIONS;
        let remaining = (0..ranges).map(|number| boundary(number)..boundary(number + 1));
        let remaining = remaining.filter(|range| !range.is_empty()).collect();
        Cursor { whole, remaining }
    }

    fn parse(text: &str, whole: &Range<u64>) -> Result<Cursor, Refusal> {
        let cursor: Cursor = serde_json::from_str(text).map_err(|_| invalid_cursor())?;
        if cursor.remaining.iter().any(Range::is_empty) {
            return Err(invalid_cursor());
        }
        // The earlier results include keys that now belong to another shard.
        if cursor.whole != *whole {
            return Err(Refusal(
                StatusCode::CONFLICT,
                "The shard was split during the scan. Start over.".into(),
            ));
        }
        Ok(cursor)
    }
}

/// Whether a `{tag}` determines the slot of this key, and of all keys that begin with it.
pub(super) fn has_hash_tag(key: &[u8]) -> bool {
    let mut after_brace = key.iter().skip_while(|byte| **byte != b'{').skip(1);
    after_brace.position(|byte| *byte == b'}').is_some_and(|length| length > 0)
}
