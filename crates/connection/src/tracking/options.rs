//! `CLIENT TRACKING ON` options and the rules for combining them, with Redis's error messages.

use std::sync::Arc;

use bytes::Bytes;

use crate::notify::Mailbox;

/// Maximum number of a client's prefixes, and the maximum length of each.
const PREFIXES_MAX: usize = 1024;
const PREFIX_BYTES_MAX: usize = 1024;

/// The options of `CLIENT TRACKING ON`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// `BCAST`: invalidate every key that matches a prefix, whether or not the client has read it.
    pub is_broadcast: bool,
    /// `PREFIX`: the prefixes for `BCAST`. If none are given, the empty prefix is used.
    pub prefixes: Vec<Bytes>,
    /// `OPTIN`: track only the reads that follow `CLIENT CACHING YES`.
    pub is_opt_in: bool,
    /// `OPTOUT`: track all reads except those that follow `CLIENT CACHING NO`.
    pub is_opt_out: bool,
    /// `NOLOOP`: don't send invalidations for the client's own writes.
    pub skips_own_writes: bool,
    /// `REDIRECT`: the id of the client that gets the invalidations, and its mailbox.
    pub redirect: Option<(u64, Arc<Mailbox>)>,
}

impl Options {
    /// Checks the options, for a client that already has the `old` ones.
    pub(super) fn check(&self, old: Option<&Options>) -> Result<(), String> {
        const AGAIN: &str =
            "before disabling tracking for this client, and then re-enabling it with a different mode.";
        if !self.is_broadcast && !self.prefixes.is_empty() {
            return Err("ERR PREFIX option requires BCAST mode to be enabled".to_string());
        }
        if old.is_some_and(|old| old.is_broadcast != self.is_broadcast) {
            return Err(format!("ERR You can't switch BCAST mode on/off {AGAIN}"));
        }
        if self.is_broadcast && (self.is_opt_in || self.is_opt_out) {
            return Err("ERR OPTIN and OPTOUT are not compatible with BCAST".to_string());
        }
        if self.is_opt_in && self.is_opt_out {
            return Err("ERR You can't specify both OPTIN mode and OPTOUT mode".to_string());
        }
        if old.is_some_and(|old| self.is_opt_in && old.is_opt_out || self.is_opt_out && old.is_opt_in) {
            return Err(format!("ERR You can't switch OPTIN/OPTOUT mode {AGAIN}"));
        }
        check_prefixes(&self.prefixes, old.map_or(&[], |old| &old.prefixes))
    }

    /// Returns the request that gives another connection these options, except for `REDIRECT`.
    pub(super) fn request(&self) -> Vec<Bytes> {
        let flags = [
            (self.is_broadcast, "BCAST"),
            (self.is_opt_in, "OPTIN"),
            (self.is_opt_out, "OPTOUT"),
            (self.skips_own_writes, "NOLOOP"),
        ];
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, word)| word);
        let mut words: Vec<Bytes> =
            ["CLIENT", "TRACKING", "ON"].into_iter().chain(flags).map(Bytes::from).collect();
        words.extend(self.redirect.iter().flat_map(|(id, _)| ["REDIRECT".into(), id.to_string().into()]));
        // The empty prefix includes all others, and would count as an overlap.
        if !self.prefixes.contains(&Bytes::new()) {
            words.extend(self.prefixes.iter().flat_map(|prefix| ["PREFIX".into(), prefix.clone()]));
        }
        words
    }
}

fn check_prefixes(new: &[Bytes], old: &[Bytes]) -> Result<(), String> {
    if new.len() + old.len() > PREFIXES_MAX || new.iter().any(|prefix| prefix.len() > PREFIX_BYTES_MAX) {
        return Err(format!(
            "ERR not executed: a client is limited to {PREFIXES_MAX} prefixes of up to {PREFIX_BYTES_MAX} bytes"
        ));
    }
    for (at, prefix) in new.iter().enumerate() {
        for (others, kind) in [(old, "an existing"), (&new[at + 1..], "another provided")] {
            if let Some(other) =
                others.iter().find(|other| other.starts_with(prefix) || prefix.starts_with(other))
            {
                let [prefix, other] = [prefix, other].map(|text| String::from_utf8_lossy(text));
                return Err(format!(
                    "ERR Prefix '{prefix}' overlaps with {kind} prefix '{other}'. Prefixes for a single \
                     client must not overlap."
                ));
            }
        }
    }
    Ok(())
}
