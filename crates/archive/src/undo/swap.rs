//! Builds the request that restores some keys atomically, provided that they haven't changed.

use bytes::Bytes;
use pontoon_kv::{Command, Index, Reply, trace};
use pontoon_migrate::copy::{Words, batch, on_key};
use pontoon_resp::parse_integer;

use crate::history::writer::label;

/// Defines a digest of a stream's consumer groups, including their counts of pending entries and
/// the time at which each consumer was last active. As in Redis, reading, claiming and
/// acknowledging entries doesn't count as a change for `WATCH`, so `UNCHANGED` misses them too.
/// The first entry is left out, because its text may not fit into a script's memory.
const DIGEST: &str = "local function digest(key) \
    local info = redis.pcall('XINFO', 'STREAM', key, 'FULL', 'COUNT', 1) \
    if info.err and not (info.err:find('^WRONGTYPE') or info.err:find('no such key')) then error(info) end \
    for i = 1, #info, 2 do if info[i] == 'entries' then info[i + 1] = 0 end end \
    return redis.sha1hex(cjson.encode(info)) end ";

/// The arguments are a digest or an empty string for each key, followed by counted commands.
const CHECK_AND_RUN: &str = "for i, key in ipairs(KEYS) do \
    if ARGV[i] ~= '' and ARGV[i] ~= digest(key) then return false end end \
    local at = #KEYS + 1 \
    while at <= #ARGV do local last = at + tonumber(ARGV[at]) \
    redis.call(unpack(ARGV, at + 1, last)) at = last + 1 end \
    return 1";

/// Makes an offset positive, so that it can't be mistaken for a label.
const OFFSET_BIAS: i64 = 1 << 62;

/// What an undo knew when it built a swap, so that any run can check the swap against the log.
///
/// The stamp follows the labels, as three more reads without an effect.
#[derive(Clone, Copy)]
pub(super) struct Stamp {
    /// The last entry whose writes the undo has taken into account.
    pub(super) seen: Index,
    /// The offset of the clock by which it has computed Unix times.
    pub(super) offset_ms: i64,
    /// A number that all swaps of one group share, or 0 if the group has only one key.
    pub(super) group: i64,
}

/// The state that a key must still have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Version {
    /// The argument of `UNCHANGED`. 0 only requires that the key is missing.
    pub(super) revision: i64,
    /// Set for a stream.
    pub(super) digest: Option<Bytes>,
}

#[derive(Default)]
pub(super) struct Swap {
    /// The keys that it uses, with any conditions on them.
    keys: Vec<(Bytes, Option<Version>)>,
    commands: Vec<Words>,
    labels: Vec<Words>,
    pub(super) bytes: usize,
}

/// The result of a [`Swap`].
pub(super) enum Verdict {
    Done,
    /// A condition didn't hold, so nothing was changed.
    Changed,
    Refused(String),
}

/// Returns the read whose reply is the [digest](Version::digest) of a stream.
pub(super) fn read_digest(key: &Bytes) -> Words {
    vec!["EVAL_RO".into(), format!("{DIGEST}return digest(KEYS[1])").into(), "1".into(), key.clone()]
}

impl Stamp {
    /// The `seen` of a forced swap, which may override any write.
    pub(super) const EVERYTHING: Index = Index(i64::MAX.cast_unsigned());

    /// Reads the stamp of a request that has labels.
    pub(super) fn of(request: &Command) -> Option<Stamp> {
        let number = |part: &Command| match part.args() {
            [_, number] if part.name() == "unchanged" => parse_integer(number).filter(|number| *number >= 0),
            _ => None,
        };
        let [seen, offset, group] = request.parts().last_chunk()?;
        Some(Stamp {
            seen: Index(number(seen)?.cast_unsigned()),
            offset_ms: number(offset)? - OFFSET_BIAS,
            group: number(group)?,
        })
    }

    /// Returns the [number](Stamp::group) of a group in the ledger. A repeated run gets the same one,
    /// and if two undos share one by chance, their groups merely count as one.
    pub(super) fn number_group(since_ms: u64, group: u64) -> i64 {
        ((since_ms << 24).wrapping_add(group) % (1 << 62) + 1).cast_signed()
    }

    fn commands(self, key: &Bytes) -> [Words; 3] {
        let numbers = [self.seen.0.cast_signed(), self.offset_ms + OFFSET_BIAS, self.group];
        numbers.map(|number| on_key("UNCHANGED", key, &[number.to_string().as_bytes()]))
    }
}

impl Version {
    pub(super) fn is_missing(&self) -> bool {
        self.revision == 0 || trace::is_missing(self.revision)
    }
}

impl Swap {
    pub(super) fn add_key(&mut self, key: &Bytes, condition: Option<Version>) {
        self.bytes += 2 * key.len();
        self.keys.push((key.clone(), condition));
    }

    /// Adds the commands that return a key to its state before the request at `origin`.
    pub(super) fn add_commands(&mut self, key: &Bytes, origin: u64, commands: Vec<Words>) {
        self.bytes += key.len() + commands.iter().flatten().map(Bytes::len).sum::<usize>();
        self.commands.extend(commands);
        self.labels.push(label(key, origin));
    }

    /// Returns `None` if there is nothing to change.
    pub(super) fn into_request(self, stamp: Stamp) -> Option<Words> {
        let Swap { keys, mut commands, labels, .. } = self;
        if commands.is_empty() {
            return None;
        }
        let digest = |(_, version): &(Bytes, Option<Version>)| version.as_ref()?.digest.clone();
        if keys.iter().any(|key| digest(key).is_some()) {
            let mut script: Words =
                vec!["EVAL".into(), format!("{DIGEST}{CHECK_AND_RUN}").into(), keys.len().to_string().into()];
            script.extend(keys.iter().map(|(key, _)| key.clone()));
            script.extend(keys.iter().map(|key| digest(key).unwrap_or_default()));
            // Without its name and count, a batch is a list of counted commands.
            script.extend(batch(commands).into_iter().skip(2));
            commands = vec![script];
        }
        let conditions = keys.iter().filter_map(|(key, version)| {
            Some(on_key("UNCHANGED", key, &[version.as_ref()?.revision.to_string().as_bytes()]))
        });
        Some(batch(conditions.chain(commands).chain(labels).chain(stamp.commands(&keys[0].0)).collect()))
    }
}

impl Verdict {
    pub(super) fn of(reply: Reply) -> Verdict {
        let replies = if let Reply::Array(replies) = reply { replies } else { vec![reply] };
        let failure = replies.into_iter().find_map(|reply| match reply {
            Reply::Nil => Some(Verdict::Changed),
            Reply::Error(error) => Some(Verdict::Refused(error.into_owned())),
            _ => None,
        });
        failure.unwrap_or(Verdict::Done)
    }
}
