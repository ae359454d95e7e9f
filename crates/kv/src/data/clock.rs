//! Conversion between cluster time and Unix time.
//!
//! All stored times are in cluster time, which is monotonic. Commands that take or return a Unix
//! time, such as `EXPIREAT` and `TIME`, convert it using a replicated offset. A clock correction
//! changes only that offset, so keys keep their remaining TTL, expired keys never reappear, and
//! sessions and expiry records are unaffected.

use super::overlay::Overlay;
use crate::{
    ClusterTime, DecodeError, Reader, StoreError,
    codec::{Decoder, Encoding, put_signed},
    store::layout::{CLOCK, SYSTEM, corrupt, system_key},
};

/// The latest time that commands can name or return, in milliseconds.
const TIME_MS_MAX: u64 = i64::MAX.cast_unsigned();

/// The relation of the cluster clock to Unix time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClockState {
    /// Cluster time minus Unix time, in milliseconds. 0 until the first correction.
    pub offset_ms: i64,
    /// How leaders currently advance the clock.
    pub mode: ClockMode,
}

/// Tells leaders how to advance the cluster clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClockMode {
    /// The clock tracks the system clocks of a quorum. A new leader catches up after an outage.
    #[default]
    Synced,
    /// The servers' clocks disagree, so the cluster clock may be behind. It advances only by time
    /// that a leader has measured, because catching up would shorten TTLs set in the meantime.
    Holdover,
    /// An operator has allowed the leader to set the Unix time back.
    Reset,
}

impl ClockState {
    /// Converts a cluster time to Unix milliseconds, from 0 to `i64::MAX`.
    pub fn unix_ms(self, time: ClusterTime) -> u64 {
        time.0.saturating_sub_signed(self.offset_ms).min(TIME_MS_MAX)
    }

    /// Converts Unix milliseconds to a cluster time, from 0 to `i64::MAX`.
    pub fn cluster_time(self, unix_ms: u64) -> ClusterTime {
        ClusterTime(unix_ms.saturating_add_signed(self.offset_ms).min(TIME_MS_MAX))
    }

    /// Loads the clock state, or the default if none has been stored.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails, or the record is corrupt.
    pub fn load(reader: &dyn Reader) -> Result<ClockState, StoreError> {
        let Some(record) = reader.get(&[SYSTEM, CLOCK])? else { return Ok(ClockState::default()) };
        ClockState::decode(record).map_err(|error| corrupt("the clock record", error))
    }

    pub(crate) fn set(&mut self, new: ClockState, state: &mut Overlay<'_>) {
        *self = new;
        state.clock = new;
        state.put(system_key(CLOCK, b""), Some(new.encode()));
    }
}

impl Encoding for ClockState {
    const NAME: &'static str = "clock record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_signed(out, self.offset_ms);
        out.push(match self.mode {
            ClockMode::Synced => 0,
            ClockMode::Holdover => 1,
            ClockMode::Reset => 2,
        });
    }

    fn read(from: &mut Decoder) -> Result<ClockState, DecodeError> {
        let offset_ms = from.signed()?;
        let mode = match from.byte()? {
            0 => ClockMode::Synced,
            1 => ClockMode::Holdover,
            2 => ClockMode::Reset,
            tag => return Err(DecodeError::Tag { what: ClockState::NAME, tag }),
        };
        Ok(ClockState { offset_ms, mode })
    }
}
