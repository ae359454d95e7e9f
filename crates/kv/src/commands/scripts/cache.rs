//! The script cache, which holds the sources that `EVALSHA` can run.
//!
//! *Loaded* scripts come from `SCRIPT LOAD` and *evaluated* scripts from `EVAL`. Each kind has its
//! own catalog with FIFO eviction, so an application that generates a new script for every call
//! can't lock others out.
//!
//! Even a script in active use can be evicted, because tracking use would cost a write per call.
//! Clients resend the source after `NOSCRIPT`, just as they do after a Redis restart.

use bytes::Bytes;
use pontoon_lua::sha1_hex;

use super::TEXT_BYTES_MAX;
use crate::{
    Call, CommandError, Failure, FixedLimit, Reply,
    store::layout::{SCRIPT, SCRIPT_CATALOG, corrupt},
};

const LOADED: Kind = Kind { name: b"load", scripts_max: 1_000 };
const EVALUATED: Kind = Kind { name: b"eval", scripts_max: 500 };

const TOO_LONG: CommandError =
    FixedLimit::ScriptBytes.error("ERR not executed: cached scripts are limited to 1 MiB: use EVAL");

/// The SHA-1 of a script's text, in hexadecimal digits.
type Digest = [u8; 40];

#[derive(Clone, Copy)]
struct Kind {
    /// Name of the catalog's record.
    name: &'static [u8],
    scripts_max: usize,
}

/// The scripts of one kind. The list has its own record, because a scan of the scripts would read
/// all texts.
struct Catalog {
    kind: Kind,
    /// The oldest script comes first.
    digests: Vec<Digest>,
}

/// Caches the script of an `EVAL`, unless it's too long.
pub(super) fn add_evaluated(call: &mut Call, text: &Bytes) -> Result<(), Failure> {
    /// Clients expect `EVALSHA` to work after an `EVAL`, also with full disks. Scripts of this size
    /// take at most 32 MiB of the space that a server keeps free.
    const FULL_DISK_TEXT_BYTES_MAX: usize = 64 << 10;
    if text.len() > if call.are_disks_full() { FULL_DISK_TEXT_BYTES_MAX } else { TEXT_BYTES_MAX } {
        return Ok(());
    }
    let digest = digest_of(text);
    if call.system_record(SCRIPT, &digest)?.is_some() {
        return Ok(());
    }
    Catalog::read(call, EVALUATED)?.push(call, digest);
    call.put_system_record(SCRIPT, &digest, Some(text.clone()));
    Ok(())
}

/// Caches the script of a `SCRIPT LOAD`. An evaluated script becomes a loaded one.
pub(super) fn add_loaded(call: &mut Call, text: &Bytes) -> Result<(), Failure> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(TOO_LONG.into());
    }
    let digest = digest_of(text);
    let mut loaded = Catalog::read(call, LOADED)?;
    match loaded.position(&digest) {
        // An old script becomes the newest one, so that it outlasts the `EVALSHA` that follows.
        Some(at) if loaded.digests.len() - at > LOADED.scripts_max / 2 => _ = loaded.digests.remove(at),
        Some(_) => return Ok(()),
        None => {
            let mut evaluated = Catalog::read(call, EVALUATED)?;
            if let Some(at) = evaluated.position(&digest) {
                evaluated.digests.remove(at);
                evaluated.write(call);
            }
            call.put_system_record(SCRIPT, &digest, Some(text.clone()));
        }
    }
    loaded.push(call, digest);
    Ok(())
}

pub(super) fn flush(call: &mut Call) -> Result<Reply, Failure> {
    /// Steps for reading the texts of all scripts. The scan also reads texts that were removed in
    /// the same batch of entries, and their number differs between replicas.
    const TEXTS_STEPS: u64 = 1 << 16;
    call.spend(TEXTS_STEPS)?;
    for digest in call.system_names(SCRIPT)? {
        call.put_system_record(SCRIPT, &digest, None);
    }
    for kind in [LOADED, EVALUATED] {
        call.put_system_record(SCRIPT_CATALOG, kind.name, None);
    }
    Ok(Reply::Ok)
}

fn digest_of(text: &[u8]) -> Digest {
    sha1_hex(text).as_bytes().try_into().expect("a SHA-1 has 40 digits")
}

impl Catalog {
    fn read(call: &mut Call, kind: Kind) -> Result<Catalog, Failure> {
        let record = call.system_record(SCRIPT_CATALOG, kind.name)?.unwrap_or_default();
        match record.as_chunks() {
            (digests, []) => Ok(Catalog { kind, digests: digests.to_vec() }),
            _ => Err(corrupt("a catalog of scripts", "its length is wrong").into()),
        }
    }

    fn position(&self, digest: &Digest) -> Option<usize> {
        self.digests.iter().position(|known| known == digest)
    }

    /// Adds the newest script, and evicts the oldest one if the catalog is full.
    fn push(mut self, call: &mut Call, digest: Digest) {
        if self.digests.len() >= self.kind.scripts_max {
            call.put_system_record(SCRIPT, &self.digests.remove(0), None);
        }
        self.digests.push(digest);
        self.write(call);
    }

    fn write(&self, call: &mut Call) {
        let record = (!self.digests.is_empty()).then(|| Bytes::copy_from_slice(self.digests.as_flattened()));
        call.put_system_record(SCRIPT_CATALOG, self.kind.name, record);
    }
}
