//! Maps keys to slots, and slots to shards.
//!
//! As in [Redis Cluster], each key belongs to one of 16,384 slots. A **shard** is a group of
//! servers that owns a range of slots. Shards split but never merge, so a shard's first slot serves
//! as its permanent id, and the set of shard ids determines the owner of every slot.
//!
//! [Redis Cluster]: https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/

use std::{collections::BTreeMap, fmt, num::NonZeroU16, str::FromStr};

use bytes::Bytes;
use crc::{CRC_16_XMODEM, Crc, Table};

use crate::{Address, ErrorCode, Reply};

static CRC16: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

/// The number of a key slot, from 0 to 16,383.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Slot(u16);

/// Identifies a shard by its first slot. A cluster that has never split consists of shard 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ShardId(pub Slot);

impl ShardId {
    /// Shard 0, whose log orders all changes to the cluster metadata.
    pub const OWNER: ShardId = ShardId(SlotRange::ALL.first);
}

/// An inclusive range of slots, written as `0-8191`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotRange {
    /// The lowest slot.
    pub first: Slot,
    /// The highest slot, not below `first`.
    pub last: Slot,
}

/// The known shards, with the client addresses (`host:port`) of their servers.
///
/// Shard 0 is always present, so every slot has an owner. A stale map may be missing the newest
/// shards, which costs a [`Moved`] redirect but never produces a wrong result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardMap {
    servers: BTreeMap<ShardId, Vec<String>>,
    pins: Pins,
    /// The generations of the shards that have had a recovery or restore.
    generations: BTreeMap<ShardId, u64>,
}

/// The pinned databases. Every key in a pinned database maps to a single slot, its **pin**, so the
/// database stays in one shard. Pins can only change before the first split.
///
/// The text form lists `database:slot` pairs, such as `0:100,2:12000`, and is empty if nothing is
/// pinned.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Pins([Option<NonZeroU16>; Pins::DATABASES as usize]);

/// The reply to `PONTOON SHARDS`: `[own, [[shard, [address...]]...], pins]`, where `pins` is the
/// text form of [`Pins`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Shards {
    /// The replying server's shard, whose range in `map` is exact.
    pub own: ShardId,
    /// All shards known to the server. Each shard's probable leader is listed first.
    pub map: ShardMap,
}

/// The error `MOVED slot host:port`: the request wasn't executed, because another shard owns its
/// slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moved {
    /// The request's slot.
    pub slot: Slot,
    /// A server in the shard that owns the slot, or in one of that shard's ancestors, as an
    /// [`Address`]. As in Redis, the error's text omits the brackets around an IPv6 host.
    pub address: String,
}

/// The error for a set of ranges that doesn't cover every slot exactly once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Coverage {
    /// No range covers these slots.
    #[error("slots {0} are missing")]
    Missing(SlotRange),
    /// More than one range covers these slots.
    #[error("slots {0} appear more than once")]
    Twice(SlotRange),
}

impl Slot {
    /// The number of slots.
    pub const COUNT: u16 = 16_384;
    /// The highest slot.
    pub const LAST: Slot = Slot(Slot::COUNT - 1);

    /// Returns the slot with this number, or `None` if the number is out of range.
    pub fn new(number: impl TryInto<u16>) -> Option<Slot> {
        number.try_into().ok().filter(|number| *number < Slot::COUNT).map(Slot)
    }

    /// The slot of a key: CRC16 of the key, or of its `{tag}`, modulo 16,384.
    #[inline]
    pub fn of(key: &[u8]) -> Slot {
        Slot(CRC16.checksum(tag(key).unwrap_or(key)) % Slot::COUNT)
    }

    /// Returns the slot shared by all keys that match a glob pattern, or `None` if they may span
    /// slots.
    pub fn of_pattern(pattern: &[u8]) -> Option<Slot> {
        match pattern.iter().position(|byte| b"*?[\\".contains(byte)) {
            Some(wildcard) => tag(&pattern[..wildcard]).map(|_| Slot::of(pattern)),
            None => Some(Slot::of(pattern)),
        }
    }

    /// Returns the slot at which a `SCAN` cursor resumes, or `None` if it's past the last slot.
    pub fn of_cursor(cursor: u64) -> Option<Slot> {
        Slot::new(cursor >> 32)
    }

    /// Returns the `SCAN` cursor that starts at this slot.
    pub const fn first_cursor(self) -> u64 {
        (self.0 as u64) << 32
    }

    /// The next higher slot, if there is one.
    pub fn next(self) -> Option<Slot> {
        Slot::new(self.0 + 1)
    }

    /// The next lower slot, if there is one.
    pub fn previous(self) -> Option<Slot> {
        self.0.checked_sub(1).map(Slot)
    }

    /// The slot's number.
    #[inline]
    pub const fn number(self) -> u16 {
        self.0
    }
}

/// Text between the first `{` and the next `}`, unless it is empty.
#[inline]
fn tag(key: &[u8]) -> Option<&[u8]> {
    let start = key.iter().position(|byte| *byte == b'{')? + 1;
    let len = key[start..].iter().position(|byte| *byte == b'}')?;
    (len > 0).then(|| &key[start..start + len])
}

impl SlotRange {
    /// The range of a cluster that has never split.
    pub const ALL: SlotRange = SlotRange { first: Slot(0), last: Slot::LAST };

    /// Whether the slot is in the range.
    #[inline]
    pub fn contains(self, slot: Slot) -> bool {
        self.first <= slot && slot <= self.last
    }

    /// The shard that owns this range.
    pub fn shard(self) -> ShardId {
        ShardId(self.first)
    }

    /// Returns the first slot of the upper half, or `None` for a single-slot range.
    pub fn middle(self) -> Option<Slot> {
        (self.first < self.last).then(|| Slot((self.first.0 + self.last.0).div_ceil(2)))
    }

    /// Splits the range so that `at` starts the upper part. Returns `None` if either part would be
    /// empty.
    pub fn split(self, at: Slot) -> Option<(SlotRange, SlotRange)> {
        let parts = || (SlotRange { last: Slot(at.0 - 1), ..self }, SlotRange { first: at, ..self });
        (self.first < at && at <= self.last).then(parts)
    }
}

/// Checks that each slot is in exactly one of the ranges.
///
/// # Errors
///
/// Returns the first gap or overlap.
pub fn check_coverage(ranges: impl IntoIterator<Item = SlotRange>) -> Result<(), Coverage> {
    let mut ranges: Vec<SlotRange> = ranges.into_iter().collect();
    ranges.sort_by_key(|range| range.first);
    let mut next = 0;
    for SlotRange { first, last } in ranges {
        if first.0 > next {
            return Err(Coverage::Missing(SlotRange { first: Slot(next), last: Slot(first.0 - 1) }));
        }
        if first.0 < next {
            return Err(Coverage::Twice(SlotRange { first, last: last.min(Slot(next - 1)) }));
        }
        next = last.0 + 1;
    }
    Slot::new(next).map_or(Ok(()), |first| Err(Coverage::Missing(SlotRange { first, last: Slot::LAST })))
}

impl Default for SlotRange {
    fn default() -> SlotRange {
        SlotRange::ALL
    }
}

impl Pins {
    const DATABASES: u8 = 16;

    /// Returns a database's pin, or `None` if the database is unpinned or doesn't exist.
    #[inline]
    pub fn get(&self, database: u8) -> Option<Slot> {
        self.0.get(usize::from(database))?.map(|above| Slot(above.get() - 1))
    }

    /// Pins a database to a slot, or unpins it if `pin` is `None`.
    ///
    /// # Panics
    ///
    /// If `database` is greater than 15.
    pub fn set(&mut self, database: u8, pin: Option<Slot>) {
        self.0[usize::from(database)] = pin.and_then(|slot| NonZeroU16::new(slot.0 + 1));
    }

    /// Returns the slot used to route a key: the database's pin if it has one, otherwise the key's
    /// hash slot.
    #[inline]
    pub fn slot_of(&self, database: u8, key: &[u8]) -> Slot {
        self.get(database).unwrap_or_else(|| Slot::of(key))
    }

    /// The pinned databases in ascending order, each with its pin.
    pub fn iter(&self) -> impl Iterator<Item = (u8, Slot)> {
        (0..Pins::DATABASES).filter_map(|database| Some((database, self.get(database)?)))
    }
}

impl ShardMap {
    /// Returns the pinned databases. Pins can no longer change once a cluster has split.
    pub fn pins(&self) -> Pins {
        self.pins
    }

    /// Replaces the pinned databases.
    pub fn set_pins(&mut self, pins: Pins) {
        self.pins = pins;
    }

    /// The shard that owns a slot, as far as this map knows.
    pub fn owner(&self, slot: Slot) -> ShardId {
        self.servers.range(..=ShardId(slot)).next_back().map_or_else(ShardId::default, |(shard, _)| *shard)
    }

    /// Returns a shard's slots, assuming that its range extends to the next known shard.
    pub fn slots(&self, shard: ShardId) -> SlotRange {
        let next = self.servers.range(shard..).map(|(next, _)| *next).find(|next| *next != shard);
        SlotRange { first: shard.0, last: next.map_or(Slot::LAST, |next| Slot(next.0.0 - 1)) }
    }

    /// The addresses of a shard's servers. Empty if they're unknown.
    pub fn servers(&self, shard: ShardId) -> &[String] {
        self.servers.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// The latest known [generation](crate::Identity::generation) of a shard.
    pub fn generation(&self, shard: ShardId) -> u64 {
        self.generations.get(&shard).copied().unwrap_or(0)
    }

    /// Raises a shard's generation, unless a later one is known.
    pub fn raise_generation(&mut self, shard: ShardId, generation: u64) {
        if generation > self.generation(shard) {
            self.generations.insert(shard, generation);
        }
    }

    /// All known shards, in the order of their slots.
    pub fn shards(&self) -> impl ExactSizeIterator<Item = ShardId> + DoubleEndedIterator {
        self.servers.keys().copied()
    }

    /// Adds a shard, or replaces its addresses.
    pub fn insert(&mut self, shard: ShardId, servers: Vec<String>) {
        self.servers.insert(shard, servers);
    }
}

impl Default for ShardMap {
    fn default() -> ShardMap {
        ShardMap {
            servers: BTreeMap::from([(ShardId::default(), Vec::new())]),
            pins: Pins::default(),
            generations: BTreeMap::new(),
        }
    }
}

impl Shards {
    /// Encodes the shards as a reply.
    pub fn to_reply(&self) -> Reply {
        let id = |shard: ShardId| Reply::Integer(shard.0.0.into());
        let row = |(shard, servers): (&ShardId, &Vec<String>)| {
            let servers = servers.iter().map(|server| Reply::Bytes(Bytes::from(server.clone())));
            let generation = Reply::Integer(self.map.generation(*shard).cast_signed());
            Reply::Array(vec![id(*shard), Reply::Array(servers.collect()), generation])
        };
        let pins = Reply::Bytes(self.map.pins.to_string().into());
        Reply::Array(vec![id(self.own), Reply::Array(self.map.servers.iter().map(row).collect()), pins])
    }

    /// Decodes a reply, or returns `None` if it's malformed. Trailing fields added by newer
    /// versions are ignored.
    pub fn from_reply(reply: &Reply) -> Option<Shards> {
        let id = |reply: &Reply| match reply {
            Reply::Integer(number) => Slot::new(*number).map(ShardId),
            _ => None,
        };
        let text = |reply: &Reply| match reply {
            Reply::Bytes(text) => String::from_utf8(text.to_vec()).ok(),
            _ => None,
        };
        let [own, rows, pins, ..] = elements(reply)? else { return None };
        let mut map = ShardMap { pins: text(pins)?.parse().ok()?, ..ShardMap::default() };
        for row in elements(rows)? {
            let [shard, servers, rest @ ..] = elements(row)? else { return None };
            map.insert(id(shard)?, elements(servers)?.iter().map(text).collect::<Option<_>>()?);
            if let [Reply::Integer(generation), ..] = rest {
                map.raise_generation(id(shard)?, generation.cast_unsigned());
            }
        }
        Some(Shards { own: id(own)?, map })
    }
}

fn elements(reply: &Reply) -> Option<&[Reply]> {
    if let Reply::Array(elements) = reply { Some(elements) } else { None }
}

impl Moved {
    /// Parses an error message without its leading `-`. Returns `None` unless it's a valid `MOVED`.
    pub fn parse(text: &str) -> Option<Moved> {
        let (slot, address) =
            text.strip_prefix(ErrorCode::Moved.as_str())?.strip_prefix(' ')?.split_once(' ')?;
        let address = match address.rsplit_once(':') {
            Some((host, port)) if host.contains(':') => format!("[{host}]:{port}"),
            _ => address.to_string(),
        };
        Some(Moved { slot: slot.parse().ok()?, address })
    }
}

impl FromStr for Slot {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Slot, &'static str> {
        text.parse::<u16>().ok().and_then(Slot::new).ok_or("a slot must be a number from 0 to 16383")
    }
}

impl FromStr for SlotRange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<SlotRange, &'static str> {
        let parse = |(first, last): (&str, &str)| first.parse().ok().zip(last.parse().ok());
        let range = text.split_once('-').and_then(parse).map(|(first, last)| SlotRange { first, last });
        range.filter(|range| range.first <= range.last).ok_or("expected a slot range such as 0-8191")
    }
}

impl FromStr for ShardId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ShardId, &'static str> {
        text.parse().map(ShardId).map_err(|_| "expected the shard's first slot, as shown by `pontoon status`")
    }
}

impl FromStr for Pins {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Pins, &'static str> {
        let mut pins = Pins::default();
        for pin in text.split_terminator(',') {
            let (database, slot) = pin.split_once(':').ok_or("expected a pin in the form DATABASE:SLOT")?;
            let database = database.parse().ok().filter(|number| *number < Pins::DATABASES);
            let database = database.ok_or("a database must be a number from 0 to 15")?;
            if pins.get(database).is_some() {
                return Err("a database can have only one pin");
            }
            pins.set(database, Some(slot.parse()?));
        }
        Ok(pins)
    }
}

impl fmt::Display for Pins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pins: Vec<String> = self.iter().map(|(database, slot)| format!("{database}:{slot}")).collect();
        f.write_str(&pins.join(","))
    }
}

impl fmt::Debug for Pins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pins({self})")
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for SlotRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl fmt::Display for Moved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ", ErrorCode::Moved, self.slot)?;
        match Address::parse(&self.address) {
            Some(Address { host, port }) => write!(f, "{host}:{port}"),
            None => f.write_str(&self.address),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_slots_match_redis_cluster() {
        for (key, slot) in [("foo", 12182), ("{user1000}.following", 3443), ("{}foo", 9500)] {
            assert_eq!(Slot::of(key.as_bytes()), Slot(slot), "{key}");
        }
        assert_eq!(Slot::of(b"{user1000}.followers"), Slot::of(b"user1000"));
    }

    #[test]
    fn a_split_leaves_no_part_empty() {
        let (lower, upper) = SlotRange::ALL.split(SlotRange::ALL.middle().unwrap()).unwrap();
        assert_eq!(format!("{lower} {upper}"), "0-8191 8192-16383");
        assert_eq!(lower.split(Slot(0)), None);
        assert_eq!(lower.split(Slot(8192)), None);
        let (_, single) = lower.split(Slot(8191)).unwrap();
        assert_eq!(single.middle(), None);
    }

    #[test]
    fn each_slot_is_in_the_range_of_its_owner() {
        let mut map = ShardMap::default();
        for first in [1, 8192, 16_383] {
            map.insert(ShardId(Slot(first)), vec![format!("host:{first}")]);
        }
        for slot in (0..Slot::COUNT).map(Slot) {
            let owners: Vec<_> = map.shards().filter(|shard| map.slots(*shard).contains(slot)).collect();
            assert_eq!(owners, [map.owner(slot)]);
        }
        map.raise_generation(ShardId(Slot(8192)), 7);
        map.set_pins("0:0,15:16383".parse().unwrap());
        let shards = Shards { own: ShardId(Slot(1)), map };
        assert_eq!(Shards::from_reply(&shards.to_reply()), Some(shards));
    }

    #[test]
    fn a_pin_replaces_the_slots_of_its_database() {
        let pins: Pins = "2:0,0:7".parse().unwrap();
        assert_eq!([0, 1, 2].map(|database| pins.slot_of(database, b"foo").0), [7, 12182, 0]);
        assert_eq!(pins.to_string(), "0:7,2:0");
        for text in ["1", "16:0", "0:16384", "1:1,1:2", ","] {
            assert!(text.parse::<Pins>().is_err(), "{text}");
        }
    }

    #[test]
    fn ranges_must_cover_each_slot_once() {
        let check = |text: &str| {
            let ranges = text.split_whitespace().map(|range| range.parse().unwrap());
            check_coverage(ranges).err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(check("100-16383 0-99"), "");
        assert_eq!(check(""), "slots 0-16383 are missing");
        assert_eq!(check("0-9 11-16383"), "slots 10-10 are missing");
        assert_eq!(check("0-16382"), "slots 16383-16383 are missing");
        assert_eq!(check("0-16383 4096-8191"), "slots 4096-8191 appear more than once");
    }

    #[test]
    fn a_redirect_round_trips() {
        for (address, sent) in [("[::1]:7001", "::1:7001"), ("db:7001", "db:7001"), ("", "")] {
            let moved = Moved { slot: Slot(7), address: address.to_string() };
            assert_eq!(moved.to_string(), format!("MOVED 7 {sent}"));
            assert_eq!(Moved::parse(&moved.to_string()), Some(moved));
        }
        for text in ["MOVED", "MOVED 16384 a:1", "MOVEDX 1 a:1", "ERR MOVED 1 a:1"] {
            assert_eq!(Moved::parse(text), None, "{text}");
        }
    }
}
