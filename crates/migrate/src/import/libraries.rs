//! Adds the source's function libraries to a cluster that is in use.
//!
//! Libraries belong to no database, so an import into some databases can't change them. The importer
//! loads the missing ones as an ordinary client, and never replaces or deletes one.

use std::fmt::Display;

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_resp::Reply;

use super::{check::DryRun, cluster::ImportClient, writer::shown};
use crate::reader::{self, LIST_LIBRARIES, Libraries, Words, quoted, words};

/// Fails if one of the libraries would replace different code, or couldn't be loaded.
pub(super) fn check(cluster: &mut ImportClient, libraries: &Libraries) -> Result<(), Failure> {
    if cluster.databases.is_empty() || cluster.is_down() {
        return Ok(());
    }
    let missing = missing(cluster, libraries)?;
    if missing.is_empty() {
        return Ok(());
    }
    // Two libraries can't have a function of the same name.
    let mut dry_run = DryRun::new();
    for (name, code) in own(cluster)?.into_iter().chain(missing) {
        dry_run.execute(0, &load(code)).map_err(|error| cannot_load(&name, error))?;
    }
    cluster.check_permission(&["FUNCTION", "LOAD", ""])
}

/// Loads the libraries that the cluster lacks.
pub(super) fn add(cluster: &mut ImportClient, libraries: &Libraries) -> Result<(), Failure> {
    for (name, code) in missing(cluster, libraries)? {
        let reply = cluster.try_call(&load(code))?;
        // The error may be the reply to a retry.
        if let Reply::Error(error) = reply
            && missing(cluster, libraries)?.contains_key(&name)
        {
            return Err(cannot_load(&name, error));
        }
    }
    Ok(())
}

/// Returns the libraries that a replicated `FUNCTION` or `SCRIPT` command loads.
pub(super) fn loaded_by(command: &[Bytes]) -> Result<Libraries, Failure> {
    let is = |at: usize, name: &str| {
        command.get(at).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
    };
    if !(is(0, "function") && (is(1, "load") || is(1, "restore"))) {
        return Ok(Libraries::new());
    }
    let mut dry_run = DryRun::new();
    dry_run.execute(0, command).and_then(|()| dry_run.libraries()).map_err(|error| {
        Failure::new(format_args!(
            "{} fails: {error}. To go on without it, add --skip-functions",
            shown(&command[..2])
        ))
    })
}

fn missing(cluster: &mut ImportClient, libraries: &Libraries) -> Result<Libraries, Failure> {
    let mut missing = libraries.clone();
    if missing.is_empty() {
        return Ok(missing);
    }
    for (name, own_code) in own(cluster)? {
        if missing.remove(&name).is_some_and(|code| code != own_code) {
            let advice = "To use the source's code, load it into the cluster with FUNCTION LOAD REPLACE";
            return Err(conflict(
                &name,
                "has different code in the cluster, which others may rely on",
                advice,
            ));
        }
    }
    Ok(missing)
}

fn own(cluster: &mut ImportClient) -> Result<Libraries, Failure> {
    reader::libraries(cluster.call(&LIST_LIBRARIES)?)
        .ok_or_else(|| Failure::new("the cluster didn't list its functions"))
}

fn load(code: Bytes) -> Words {
    [words(&["FUNCTION", "LOAD"]), vec![code]].concat()
}

fn cannot_load(name: &[u8], error: impl Display) -> Failure {
    conflict(name, &format!("can't be loaded ({error})"), "Resolve that")
}

fn conflict(name: &[u8], problem: &str, advice: &str) -> Failure {
    Failure::new(format_args!(
        "the source's library {} {problem}. {advice}, and run the same command again. To import no libraries, \
         add --skip-functions",
        quoted(name)
    ))
}
