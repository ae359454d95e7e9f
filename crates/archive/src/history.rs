//! `pontoon history`: lists an archive's restorable time ranges, or searches its log for writes.

mod coverage;
mod effects;
pub(crate) mod flushes;
mod refusals;
mod write;
pub(crate) mod writer;

use std::io::{self, Write as _};

use pontoon_archive_rules::{
    Catalog, Kind, Moment, Object, Period, Plan, Refusal, Target, Timeline, Timelines, Window, time,
};
use pontoon_cli_support::terminal::{
    failure::Failure,
    output::{print_line, write_result},
    progress::Progress,
};
use pontoon_kv::{Entry, GroupId, Index, Machine, Proposals};
use pontoon_storage::StateStore;

use self::{
    flushes::Flushes,
    refusals::{Refusals, Signs},
    write::{Place, Write},
    writer::Names,
};
use crate::{
    archive::{Archive, find, warn},
    args::{FilterArgs, HistoryArgs},
    restore::{OnCorruption, load_base, not_applied, replay, temporary_directory},
};

/// A search in one timeline.
struct Search<'a> {
    args: &'a HistoryArgs,
    archive: &'a Archive,
    catalog: &'a Catalog,
    /// The entries from `--since` to `--until`.
    period: Period,
    /// The timeline to show in results, or `None` if the shard has only one.
    timeline: Option<Timeline>,
    names: Names,
    totals: &'a mut Totals,
}

/// What the searches in all shards and timelines have found.
#[derive(Default)]
struct Totals {
    is_found: bool,
    /// Number of writes that `--user` has left out, although they may be those users'.
    anonymous: u64,
}

/// Prints the writes that match the filters in `args`, or the restorable ranges if there are no
/// filters.
///
/// # Errors
///
/// Fails if the archive can't be opened, or if a required object can't be read or replayed.
pub fn run(args: &HistoryArgs, group: GroupId) -> Result<(), Failure> {
    let archives = Archive::open(&args.location, &args.read, group)?;
    let filter = &args.filter;
    let is_search = !filter.is_empty() || args.values || args.json;
    let wanted = filter.entry.and_then(|entry| entry.shard);
    if let Some(entry) = filter.entry.filter(|entry| entry.shard.is_some()) {
        find(&archives, &entry, "entry")?;
    }
    let mut totals = Totals::default();
    let mut periods = Vec::new();
    for archive in archives.iter().filter(|archive| wanted.is_none_or(|shard| shard == archive.shard.id)) {
        let listing = archive.list(filter.start(), |_| true)?;
        listing.corruption(archive).for_each(warn);
        let timelines = listing.timelines(|_| true);
        if is_search {
            for (timeline, catalog) in timelines.iter() {
                let timeline = timelines.are_several().then_some(timeline);
                let period = catalog.period(filter.since, filter.until);
                Search {
                    args,
                    archive,
                    catalog,
                    period,
                    timeline,
                    names: Names::default(),
                    totals: &mut totals,
                }
                .run()?;
            }
            let lines = coverage::describe(archive, &timelines, listing.oldest.map(|base| base.last), filter);
            periods.extend(lines.into_iter().map(|line| archive.about(line)));
        } else {
            list_moments(archive, &timelines)?;
        }
        timelines.gaps().iter().for_each(|gap| warn(archive.about(gap.describe(archive.label))));
    }
    if is_search && !totals.is_found {
        warn("no matching requests. For commands called by scripts, see `pontoon history --help`");
    }
    if totals.anonymous > 0 {
        warn(format_args!(
            "--user has left out {} writes whose user is unknown: search without it to see them",
            totals.anonymous
        ));
    }
    for period in periods {
        // Only the writes go to stdout, for programs. An error doesn't matter: stderr may be closed.
        let _ = writeln!(io::stderr(), "{period}");
    }
    Ok(())
}

fn list_moments(archive: &Archive, timelines: &Timelines) -> Result<(), Failure> {
    let Some((_, newest)) = timelines.iter().rfind(|(_, catalog)| catalog.span().is_some()) else {
        if archive.label.is_none() {
            return Err(archive.refusal(&Refusal::NoBase));
        }
        warn(archive.about(Refusal::NoBase));
        return Ok(());
    };
    let subject = archive.label.map_or("The".to_string(), |shard| format!("Shard {shard} of the"));
    print_line(format_args!("{subject} cluster {} can be restored to any moment", archive.shard.cluster));
    for (timeline, catalog) in timelines.iter() {
        for Window { first, last } in catalog.windows() {
            print_line(format_args!("  from {first} to {last} in timeline {}", archive.qualify(timeline)));
        }
    }
    print_line(format_args!("The archive ends at {}.", time(newest.end_ms())));
    Ok(())
}

impl Search<'_> {
    fn run(mut self) -> Result<(), Failure> {
        if let Some(index) = self.period.ambiguity {
            warn(format_args!(
                "--since or --until occurred twice, because the cluster clock was set back after entry {}: \
                 the search covers both occurrences",
                self.archive.qualify(index)
            ));
        }
        let mut segments = self.catalog.objects(Kind::Log).to_vec();
        segments.retain(|segment| self.overlaps(segment.first, segment.last));
        match &self.args.filter.key {
            None => self.read_requests(&segments)?,
            Some(_) => {
                for window in self.catalog.windows() {
                    self.replay_effects(window, &segments)?;
                }
            }
        }
        Ok(())
    }

    /// Whether the search covers any of the entries from `first` to `last`.
    fn overlaps(&self, first: Moment, last: Moment) -> bool {
        self.period.overlaps(first, last) && self.args.filter.has_entries(first, last)
    }

    fn read_requests(&mut self, segments: &[Object]) -> Result<(), Failure> {
        let mut seen = Index(0);
        let mut has_read_users = false;
        let refusals = self.find_refusals(segments)?;
        self.archive.for_each_segment("searching", segments, |object, read, progress| {
            let (_, segment) = read?;
            // The segments of two archivers overlap.
            for entry in segment.entries().iter().filter(|entry| entry.index > seen) {
                let mut writes = Write::all_of(entry, |position| !refusals.contains(entry.index, position));
                if writes.is_empty() && self.overlaps(segment.moment(entry), segment.moment(entry)) {
                    self.check_supported(entry)?;
                }
                writes.retain(|write| write.matches(&self.args.filter));
                // Only a base has the users' names, and many searches don't need them.
                if !has_read_users && writes.iter().any(|write| !self.names.knows(&write.sender)) {
                    has_read_users = true;
                    self.read_users(segments)?;
                }
                self.print(segment.moment(entry), writes, progress)?;
            }
            seen = seen.max(object.last.index);
            Ok(())
        })
    }

    /// Replays the segments with matching writes, if any of those writes may not have run.
    fn find_refusals(&self, segments: &[Object]) -> Result<Refusals, Failure> {
        let mut seen = Index(0);
        let mut signs = Signs::default();
        let mut matching = Vec::new();
        let mut has_doubts = false;
        self.archive.for_each_segment("searching", segments, |object, read, _| {
            let (_, segment) = read?;
            let mut has_matches = false;
            for entry in segment.entries().iter().filter(|entry| entry.index > seen) {
                let matches =
                    |writes: Vec<Write>| writes.iter().any(|write| write.matches(&self.args.filter));
                let doubts = signs.doubts(entry);
                has_matches = has_matches || matches(Write::all_of(entry, |_| true));
                has_doubts = has_doubts
                    || !doubts.is_empty() && matches(Write::all_of(entry, |at| doubts.contains(&at)));
            }
            matching.extend(has_matches.then_some(*object));
            seen = seen.max(object.last.index);
            Ok(())
        })?;
        let mut refusals = Refusals::default();
        let replay = |window| {
            let Some((plan, first)) = self.plan(window, &matching)? else { return Ok(()) };
            replay_from(self.archive, &plan, first, |machine, entry, _| refusals.apply(machine, entry))
        };
        if has_doubts && let Err(failure) = self.catalog.windows().into_iter().try_for_each(replay) {
            warn(format_args!("the list may include requests that were refused or repeated: {failure}"));
        }
        Ok(refusals)
    }

    /// Fails if an entry can't be decoded, because the search could miss a write in it. The
    /// segment's checksum has already ruled out corruption.
    fn check_supported(&self, entry: &Entry) -> Result<(), Failure> {
        if entry.data.is_empty() || entry.membership().is_some() {
            return Ok(());
        }
        Proposals::decode(entry.data.clone()).map(drop).map_err(|error| {
            let entry = self.archive.qualify(entry.index);
            Failure::new(format_args!(
                "this binary doesn't support entry {entry} ({error}): run a newer Pontoon"
            ))
        })
    }

    /// Learns the names of all users that have existed during `segments`.
    fn read_users(&mut self, segments: &[Object]) -> Result<(), Failure> {
        let result = self.catalog.windows().into_iter().try_for_each(|window| {
            let Some((plan, _)) = self.plan(window, segments)? else { return Ok(()) };
            if plan.base.parent.is_none() {
                return self.archive.replay_users(&plan, |users| self.names.learn(users)).map(drop);
            }
            // A split's base is empty, so the state has to be derived from the parent's.
            let directory = temporary_directory()?;
            let machine = &mut load_base(self.archive, &plan.base, directory.path())?.machine;
            replay(self.archive, &plan, OnCorruption::Warn, machine, |machine, _, entries, _| {
                entries.chunks(1).try_for_each(|entry| {
                    self.names.learn(machine.users());
                    machine.apply_all(entry).map(drop).map_err(not_applied)
                })
            })
        });
        match result {
            Err(failure) if self.args.filter.users.is_empty() => {
                warn(format_args!("some users are shown without their names: {failure}"));
                Ok(())
            }
            result => result,
        }
    }

    /// Plans the replay of the part of `window` that `segments` cover, and returns its first entry.
    fn plan(&self, window: Window, segments: &[Object]) -> Result<Option<(Plan, Index)>, Failure> {
        let inside = || {
            let is_inside = move |last: Index| window.first.index < last && last <= window.last.index;
            segments.iter().filter(move |segment| is_inside(segment.last.index))
        };
        let (Some(first), Some(last)) = (inside().next(), inside().map(|segment| segment.last.index).max())
        else {
            return Ok(None);
        };
        let first = first.first.index;
        let is_start = |base: &&Object| base.last.index < first || base.last == window.first;
        let base = self
            .catalog
            .objects(Kind::Base)
            .iter()
            .rfind(is_start)
            .expect("a window begins with a base backup");
        let plan = self.catalog.plan_from(base, last).map_err(|refusal| self.archive.refusal(&refusal))?;
        Ok(Some((plan, first)))
    }

    /// Replays the part of `window` covered by `segments`, printing the writes that have changed a
    /// key matching `--key`.
    fn replay_effects(&mut self, window: Window, segments: &[Object]) -> Result<(), Failure> {
        let Some((plan, first)) = self.plan(window, segments)? else { return Ok(()) };
        let filter = &self.args.filter;
        let mut flushes = Flushes::default();
        replay_from(self.archive, &plan, first, |machine, entry, progress| {
            self.names.learn(machine.users());
            let mut writes = effects::apply(machine, entry, filter, &mut flushes)?;
            writes.retain(|write| write.has_command(filter));
            self.print(Moment::of(machine), writes, progress)
        })
    }

    /// Prints those writes of an entry that pass the filters on the time and the writer.
    fn print(&mut self, moment: Moment, writes: Vec<Write>, progress: &Progress) -> Result<(), Failure> {
        if !self.overlaps(moment, moment) {
            return Ok(());
        }
        let place = Place { archive: self.archive, moment, timeline: self.timeline };
        let mut lines = String::new();
        for write in writes {
            let writer = self.names.writer(&write.sender);
            if self.args.filter.has_writer(&writer) {
                lines += &write.format(&place, &writer, self.args);
                lines.push('\n');
            } else if write.is_from_client() && self.args.filter.may_miss_writer(&writer) {
                self.totals.anonymous += 1;
            }
        }
        if lines.is_empty() {
            return Ok(());
        }
        self.totals.is_found = true;
        progress.suspend(|| write_result(&[lines.as_bytes()]))
    }
}

/// Replays a plan in `TMPDIR`, and leaves it to `apply` to apply each entry from `first` on.
fn replay_from(
    archive: &Archive,
    plan: &Plan,
    first: Index,
    mut apply: impl FnMut(&mut Machine<StateStore>, &Entry, &Progress) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let directory = temporary_directory()?;
    let mut restoring = load_base(archive, &plan.base, directory.path())?;
    replay(archive, plan, OnCorruption::Warn, &mut restoring.machine, |machine, _, entries, progress| {
        let (earlier, searched) = entries.split_at(entries.partition_point(|entry| entry.index < first));
        machine.apply_all(earlier).map_err(not_applied)?;
        searched.iter().try_for_each(|entry| apply(machine, entry, progress))
    })
}

impl FilterArgs {
    fn is_empty(&self) -> bool {
        let FilterArgs { since, until, users, proxies, databases, command, key, entry } = self;
        (users.len() + proxies.len() + databases.len() + command.len() == 0)
            && (since.or(*until).is_none() && key.is_none() && entry.is_none())
    }

    /// Returns the target just before the start of the search range.
    fn start(&self) -> Target {
        match (self.entry, self.since) {
            (Some(entry), _) => Target::Before(Index(entry.number)),
            (None, Some(since)) => Target::Until(since.saturating_sub(1)),
            (None, None) => Target::BEGINNING,
        }
    }
}
