//! `pontoon history`: lists the moments of an archive, or searches its log.

use std::fmt::Write;

use pontoon_cli_support::terminal::{
    failure::Failure,
    output::{print_line, write_result},
    progress::{Progress, Unit},
};
use pontoon_kv::{Command, Entry, GroupId, Index, Proposal, Proposals, glob};
use pontoon_resp::cluster::ShardId;

use crate::{
    archive::{Archive, about, warn},
    args::HistoryArgs,
    restore::bytes,
    rules::{Catalog, Kind, Moment, Object, Refusal, time},
};

/// Maximum number of keys in a line, and of bytes of each.
const KEYS_MAX: usize = 8;
const KEY_BYTES_MAX: usize = 256;

pub fn run(args: &HistoryArgs, group: GroupId) -> Result<(), Failure> {
    let archives = Archive::open(&args.location, &args.read, group)?;
    let is_search = !args.command.is_empty()
        || args.key.is_some()
        || args.entry.is_some()
        || args.since.or(args.until).is_some();
    let wanted = args.entry.and_then(|entry| entry.shard);
    let (mut is_found, mut end_ms) = (false, u64::MAX);
    for archive in archives.iter().filter(|archive| wanted.is_none_or(|shard| shard == archive.shard.id)) {
        let (catalog, _) = archive.catalog()?;
        let shard = (archives.len() > 1).then_some(archive.shard.id);
        match is_search {
            true => is_found |= search(archive, shard, &catalog, args)?,
            false => list_moments(archive, shard, &catalog)?,
        }
        catalog.gaps().iter().for_each(|gap| warn(about(shard, gap)));
        end_ms = end_ms.min(catalog.end_ms().unwrap_or_default());
    }
    if is_search && !is_found {
        warn(format_args!(
            "no request matches, up to the archive's end at {}. For the commands of scripts, see \
             `pontoon history --help`",
            time(end_ms)
        ));
    }
    Ok(())
}

/// `shard` is `None` if the cluster has only one, here and below.
fn list_moments(archive: &Archive, shard: Option<ShardId>, catalog: &Catalog) -> Result<(), Failure> {
    let windows = catalog.windows();
    let end_ms = catalog.end_ms().filter(|_| !windows.is_empty());
    let Some(end_ms) = end_ms else {
        if shard.is_none() {
            return Err(archive.location.unusable(Refusal::NoBase));
        }
        warn(about(shard, Refusal::NoBase));
        return Ok(());
    };
    let subject = shard.map_or("The".to_string(), |shard| format!("Shard {shard} of the"));
    print_line(format_args!("{subject} cluster {} can be restored to any moment", archive.shard.cluster));
    for window in windows {
        print_line(format_args!("  from {} to {}", window.first, window.last));
    }
    print_line(format_args!("The archive ends at {}.", time(end_ms)));
    Ok(())
}

/// Returns whether any request matches.
fn search(
    archive: &Archive,
    shard: Option<ShardId>,
    catalog: &Catalog,
    args: &HistoryArgs,
) -> Result<bool, Failure> {
    let mut segments = catalog.objects(Kind::Log).to_vec();
    segments.retain(|segment| args.overlaps(segment.first, segment.last));
    let progress = Progress::new("searching", Some(bytes(&segments)), Unit::Bytes);
    let (mut done, mut seen, mut is_found) = (0, Index(0), false);
    archive.for_each_segment(&segments, |object: &Object, _, segment| {
        let mut lines = String::new();
        // The segments of two archivers overlap.
        for entry in segment.entries().iter().filter(|entry| entry.index > seen) {
            let moment = segment.moment(entry);
            if args.overlaps(moment, moment) {
                for command in
                    requests(entry).iter().flat_map(Command::parts).filter(|part| args.matches(part))
                {
                    describe(shard, moment, command, &mut lines);
                }
            }
        }
        seen = seen.max(object.last.index);
        done += object.bytes;
        progress.set(done);
        is_found |= !lines.is_empty();
        if lines.is_empty() { Ok(()) } else { progress.suspend(|| write_result(&[lines.as_bytes()])) }
    })?;
    Ok(is_found)
}

impl HistoryArgs {
    /// Whether a range of entries may have one that is asked for.
    fn overlaps(&self, first: Moment, last: Moment) -> bool {
        self.since.is_none_or(|since| since <= last.unix_ms)
            && self.until.is_none_or(|until| first.unix_ms <= until)
            && self.entry.is_none_or(|entry| (first.index.0..=last.index.0).contains(&entry.index.0))
    }

    fn matches(&self, command: &Command) -> bool {
        let has_name = |name: &String| name.eq_ignore_ascii_case(command.name());
        let has_key = |pattern: &String| command.keys().any(|key| glob::matches(pattern.as_bytes(), key));
        !command.is_read()
            && (self.command.is_empty() || self.command.iter().any(has_name))
            && self.key.as_ref().is_none_or(has_key)
    }
}

/// The clients' requests in an entry. Entries of Raft itself have none.
fn requests(entry: &Entry) -> Vec<Command> {
    let command = |proposal| match proposal {
        Proposal::Server { command, .. } => Some(command),
        _ => None,
    };
    Proposals::decode(entry.data.clone()).unwrap_or_default().into_iter().filter_map(command).collect()
}

/// Adds the line of a command. Values stay out of it.
fn describe(shard: Option<ShardId>, moment: Moment, command: &Command, lines: &mut String) {
    let (name, database) = (command.name().to_ascii_uppercase(), command.database());
    let shard = shard.map(|shard| format!("{shard}:")).unwrap_or_default();
    // Writing to a string never fails.
    let _ = write!(lines, "{}  entry {shard}{}  db {database}  {name}", time(moment.unix_ms), moment.index);
    for key in command.keys().take(KEYS_MAX) {
        let _ = write!(lines, " \"{}\"", key[..key.len().min(KEY_BYTES_MAX)].escape_ascii());
    }
    if command.keys().nth(KEYS_MAX).is_some() {
        lines.push_str(" and more");
    }
    if let Some(user) = command.author() {
        let _ = write!(lines, "  by {}", user.escape_ascii());
    }
    lines.push('\n');
}
