//! Inspects the words of a request: its command name and arguments.

use bytes::Bytes;
use pontoon_kv::{
    Command, Database,
    acl::DEFAULT_USER,
    registry::{self, BATCH, CommandTree, PUBSUB},
};
use pontoon_resp::cluster::Slot;

/// Memory of a word in addition to its bytes.
const WORD_OVERHEAD_BYTES: usize = 48;

/// Whether the word at index `at` equals `name`, ignoring case.
pub(super) fn is_word(words: &[Bytes], at: usize, name: &str) -> bool {
    words.get(at).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
}

/// Returns the memory used by a request's words.
pub(super) fn bytes(words: &[Bytes]) -> usize {
    words.iter().map(|word| word.len() + WORD_OVERHEAD_BYTES).sum()
}

/// The slot of the first key or shard channel that a request names, in a database with this pin. A
/// shard refuses a request whose script uses another shard's key, and names that slot.
pub(super) fn slot_of(words: &[Bytes], pin: Option<Slot>) -> Option<Slot> {
    let (name, args) = words.split_first()?;
    let of_key = |key: &Bytes| pin.unwrap_or_else(|| Slot::of(key));
    match registry::find(name) {
        Some(spec) if spec.has(BATCH) => {
            let batch = Command::new(spec, Database::FIRST, args).ok()?;
            batch
                .parts()
                .iter()
                .find_map(|part| part.spec().keys_and_channels(part.args()).next())
                .map(of_key)
        }
        Some(spec) if spec.has(PUBSUB) => spec.keys_of(args).next().map(|channel| Slot::of(channel)),
        Some(spec) => spec.resolve(args).ok()?.keys_and_channels(args).next().map(of_key),
        None if is_word(words, 0, "watch") => args.first().map(of_key),
        None if is_word(words, 0, "once") && !is_word(words, 4, "once") => slot_of(words.get(4..)?, pin),
        None => None,
    }
}

/// The protocol version that a request asks for, if it's a `HELLO` with arguments.
pub(super) fn hello_version(words: &[Bytes]) -> Option<&Bytes> {
    if is_word(words, 0, "hello") { words.get(1) } else { None }
}

/// The user name and password in an `AUTH` or a `HELLO`.
pub(super) fn credentials(words: &[Bytes]) -> Option<(&[u8], &[u8])> {
    let at = if hello_version(words).is_some() { 2 } else { 0 };
    match words.get(at + 1..)? {
        _ if !is_word(words, at, "auth") => None,
        [] => None,
        [password] => Some((DEFAULT_USER, password)),
        [name, password, ..] => Some((name, password)),
    }
}

/// Whether a request is `CLIENT TRACKING`.
pub(super) fn is_tracking(words: &[Bytes]) -> bool {
    is_word(words, 0, "client") && is_word(words, 1, "tracking")
}

/// The position of `REDIRECT` in `CLIENT TRACKING`. The next word names a client of one server.
pub(super) fn redirect_at(words: &[Bytes]) -> Option<usize> {
    let is = |at: usize, name: &str| is_word(words, at, name);
    if !is_tracking(words) {
        return None;
    }
    (3..words.len()).find(|&at| is(at, "redirect") && !is(at - 1, "prefix"))
}
