//! The script cache: the texts that `EVALSHA` can run.
//!
//! A *loaded* script comes from `SCRIPT LOAD`, and stays until `SCRIPT FLUSH`. An *evaluated*
//! script comes from `EVAL`, and newer ones evict it. So an application that builds a new text for
//! each call can't keep others from loading their scripts.

use bytes::Bytes;
use pontoon_lua::sha1_hex;

use super::TEXT_BYTES_MAX;
use crate::{
    Call, CommandError, Failure, Reply,
    store::layout::{SCRIPT, SCRIPT_DIRECTORY, damaged},
};

const LOADED_MAX: u32 = 1_000;
/// Maximum number of evaluated scripts. The oldest one is evicted even if it's in use, because
/// tracking its use would cost each call a write. Clients send the text again after `NOSCRIPT`.
const EVALUATED_MAX: usize = 500;

const TOO_LONG: CommandError =
    CommandError::new("ERR not executed: a known script has up to 1 MiB: use EVAL");
const TOO_MANY: CommandError =
    CommandError::new("ERR not executed: there are 1,000 scripts: use SCRIPT FLUSH");

/// The SHA-1 of a script's text, in hexadecimal digits.
type Digest = [u8; 40];

/// A summary of the cache. It has its own record, because a scan of the scripts would read all
/// texts.
#[derive(Default)]
struct Directory {
    /// Number of loaded scripts.
    loaded: u32,
    /// Evaluated scripts, the oldest first.
    evaluated: Vec<Digest>,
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
    let mut directory = Directory::read(call)?;
    if directory.evaluated.len() >= EVALUATED_MAX {
        call.put_system_record(SCRIPT, &directory.evaluated.remove(0), None);
    }
    directory.evaluated.push(digest);
    directory.write(call);
    call.put_system_record(SCRIPT, &digest, Some(text.clone()));
    Ok(())
}

/// Caches the script of a `SCRIPT LOAD`. An evaluated script becomes a loaded one.
pub(super) fn add_loaded(call: &mut Call, text: &Bytes) -> Result<(), Failure> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(TOO_LONG.into());
    }
    let (digest, mut directory) = (digest_of(text), Directory::read(call)?);
    if call.system_record(SCRIPT, &digest)?.is_some() && !directory.evaluated.contains(&digest) {
        return Ok(());
    }
    if directory.loaded >= LOADED_MAX {
        return Err(TOO_MANY.into());
    }
    directory.loaded += 1;
    directory.evaluated.retain(|evaluated| *evaluated != digest);
    directory.write(call);
    call.put_system_record(SCRIPT, &digest, Some(text.clone()));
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
    call.put_system_record(SCRIPT_DIRECTORY, b"", None);
    Ok(Reply::Ok)
}

fn digest_of(text: &[u8]) -> Digest {
    sha1_hex(text).as_bytes().try_into().expect("a SHA-1 has 40 digits")
}

impl Directory {
    fn read(call: &mut Call) -> Result<Directory, Failure> {
        let Some(record) = call.system_record(SCRIPT_DIRECTORY, b"")? else {
            return Ok(Directory::default());
        };
        match record.split_first_chunk().map(|(loaded, digests)| (loaded, digests.as_chunks())) {
            Some((loaded, (evaluated, []))) => {
                Ok(Directory { loaded: u32::from_be_bytes(*loaded), evaluated: evaluated.to_vec() })
            }
            _ => Err(damaged("the directory of scripts", "its length is wrong").into()),
        }
    }

    fn write(&self, call: &mut Call) {
        let record = [&self.loaded.to_be_bytes(), self.evaluated.as_flattened()].concat();
        call.put_system_record(SCRIPT_DIRECTORY, b"", Some(record.into()));
    }
}
