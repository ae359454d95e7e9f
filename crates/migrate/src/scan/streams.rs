//! Copies a stream page by page, including its consumer groups.
//!
//! `XCLAIM` ignores pending ids whose entries have been deleted, so a placeholder entry is added
//! for each such id and removed after the claim.

use std::{collections::BTreeSet, slice};

use bytes::Bytes;
use pontoon_cli_support::terminal::failure::Failure;

use super::{Commands, Scanner};
use crate::{
    args::Loss,
    pages::{
        self, Part, Step,
        streams::{Facts, Group, Pending, StreamId},
    },
    reader::{now_ms, on_key, quoted},
};

/// The settings for idempotent ids that a new stream has.
const IDEMPOTENCE_DEFAULT: (i64, i64) = (100, 100);

/// A stream's metadata: everything except its entries.
#[derive(Default)]
struct Outline {
    facts: Option<Facts>,
    groups: Vec<Group>,
    /// The names of a group and of its consumers.
    consumers: Vec<(Bytes, Vec<Bytes>)>,
    /// Pages of pending entries, each with its group name and the Unix time in milliseconds when it
    /// was read.
    pending: Vec<(Bytes, i64, Vec<Pending>)>,
}

/// Copies the stream `from` to `key`. Returns the reason if the source has refused to read it.
pub(crate) fn copy(
    scanner: &mut Scanner,
    from: &Bytes,
    key: &Bytes,
    commands: &mut dyn Commands,
) -> Result<Option<String>, Failure> {
    let mut outline = Outline::default();
    let mut failure = None;
    let frozen_ms = scanner.reader.frozen_ms();
    pages::read(&mut scanner.reader, slice::from_ref(from), [(0, Step::Facts)], |_, part| {
        match part {
            Part::Facts(facts) => outline.facts = Some(facts),
            Part::Groups(groups) => outline.groups = groups,
            Part::Consumers(group, names) => outline.consumers.push((group, names)),
            Part::Pending(group, pending) => {
                outline.pending.push((group, frozen_ms.unwrap_or_else(now_ms), pending))
            }
            Part::Failed(reason) => failure = Some(reason),
            part => unreachable!("the outline of a stream has no {part:?}"),
        }
        Ok(())
    })?;
    let Some(facts) = outline.facts.take().filter(|_| failure.is_none()) else { return Ok(failure) };
    if facts.idempotent_ids > 0 {
        scanner.lose(Loss::Ids, format_args!("the stream {} loses its idempotent ids", quoted(from)));
    }
    // This creates the stream even if it has no entries and no groups.
    commands.put(on_key("XGROUP CREATE", key, &[b"", b"0", b"MKSTREAM"]))?;
    commands.put(on_key("XGROUP DESTROY", key, &[b""]))?;
    let mut unseen: BTreeSet<StreamId> =
        outline.pending.iter().flat_map(|(_, _, pending)| pending).map(|pending| pending.id).collect();
    let mut placeholders = Vec::new();
    let mut first = None;
    let mut last = facts.last_id;
    let mut len = 0;
    let mut add = |commands: &mut dyn Commands, id: StreamId, fields: Vec<Bytes>| {
        last = last.max(id);
        commands.put([on_key("XADD", key, &[&id.text()]), fields].concat())
    };
    let placeholder = || vec![Bytes::new(); 2];
    pages::read(
        &mut scanner.reader,
        slice::from_ref(from),
        [(0, Step::Entries { start: StreamId::ZERO })],
        |_, part| {
            let entries = match part {
                Part::Entries(entries) => entries,
                Part::Failed(reason) => {
                    failure = Some(reason);
                    return Ok(());
                }
                part => unreachable!("the entries of a stream are no {part:?}"),
            };
            for (id, fields) in entries {
                unseen.remove(&id);
                while let Some(gone) = unseen.first().copied().filter(|gone| *gone < id) {
                    placeholders.extend(unseen.pop_first());
                    add(commands, gone, placeholder())?;
                }
                first = first.or(Some(id));
                len += 1;
                add(commands, id, fields)?;
            }
            Ok(())
        },
    )?;
    for gone in unseen {
        placeholders.push(gone);
        add(commands, gone, placeholder())?;
    }
    put_groups(commands, key, &outline)?;
    // Unlike XDEL, XTRIM leaves the greatest deleted id alone, which XSETID can't set to 0-0.
    commands.put(match first {
        Some(first) => on_key("XTRIM", key, &[b"MINID", &first.text()]),
        None => on_key("XTRIM", key, &[b"MAXLEN", b"0"]),
    })?;
    for id in placeholders.into_iter().filter(|id| first.is_some_and(|first| *id > first)) {
        commands.put(on_key("XDEL", key, &[&id.text()]))?;
    }
    let added = facts.entries_added.unwrap_or(0).max(len).to_string();
    let deleted = facts.max_deleted_id.unwrap_or(StreamId::ZERO).min(last).text();
    commands.put(on_key(
        "XSETID",
        key,
        &[&last.text(), b"ENTRIESADDED", added.as_bytes(), b"MAXDELETEDID", &deleted],
    ))?;
    for Group { name, last_id, entries_read } in &outline.groups {
        let read = entries_read.unwrap_or(-1).to_string();
        commands.put(on_key(
            "XGROUP SETID",
            key,
            &[name, &last_id.text(), b"ENTRIESREAD", read.as_bytes()],
        ))?;
    }
    if let Some((seconds, size)) = facts.idempotence.filter(|settings| *settings != IDEMPOTENCE_DEFAULT) {
        let seconds = seconds.to_string();
        let size = size.to_string();
        commands.put(on_key(
            "XCFGSET",
            key,
            &[b"IDMP-DURATION", seconds.as_bytes(), b"IDMP-MAXSIZE", size.as_bytes()],
        ))?;
    }
    Ok(failure)
}

/// Writes the commands that create the groups, their consumers and their pending entries.
fn put_groups(commands: &mut dyn Commands, key: &Bytes, outline: &Outline) -> Result<(), Failure> {
    for group in &outline.groups {
        commands.put(on_key("XGROUP CREATE", key, &[&group.name, b"0"]))?;
    }
    for (group, names) in &outline.consumers {
        names
            .iter()
            .try_for_each(|name| commands.put(on_key("XGROUP CREATECONSUMER", key, &[group, name])))?;
    }
    for (group, read_ms, entries) in &outline.pending {
        for Pending { id, consumer, idle_ms, deliveries } in entries {
            let id = id.text();
            let deliveries = deliveries.to_string();
            let mut request = match idle_ms.map(|idle_ms| (read_ms - idle_ms).to_string()) {
                Some(time) => {
                    on_key("XCLAIM", key, &[group, consumer, b"0", &id, b"TIME", time.as_bytes(), b"JUSTID"])
                }
                None => on_key("XNACK", key, &[group, b"FAIL", b"IDS", b"1", &id]),
            };
            request.extend(["RETRYCOUNT".into(), deliveries.into(), "FORCE".into()]);
            commands.put(request)?;
        }
    }
    Ok(())
}
