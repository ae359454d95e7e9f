//! Two archivers that read from any server of the first shard, and the check that their archive
//! restores the states that the servers had.
//!
//! Segmentation, naming, encoding, retention, planning and replay all use the production code. The
//! archivers are killed now and then, and the servers' short logs leave gaps.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use bytes::Bytes;
use pontoon_archive_rules::{
    Catalog, Chain, Cutter, Fit, Kind, Moment, Object, Origin, Plan, Refusal, Retention, Segment, Shard,
    Target, Timeline,
};
use pontoon_kv::{
    Applied, ArchiveRecord, Change, ClusterId, ClusterTime, Index, Machine, MemStore, state_hash,
};
use pontoon_replica::{Request, Status};
use pontoon_resp::cluster::ShardId;
use pontoon_swarm::Rng;

use super::{DiskLog, World, corruption::Corrupt};
use crate::{
    check::{Violation, ensure},
    cluster::{ClientId, Server},
};

pub(super) const ARCHIVER: ClientId = ClientId::MAX - 9;

const PROPERTY: &str = "an archive restores the state of a server";
const SEGMENT_BYTES: usize = 4_000;
const KEEP_MS: u64 = 6_000;
const SAMPLES_MAX: usize = 8;

type State = Machine<Corrupt<MemStore>>;

#[derive(Debug)]
pub(super) struct Archive {
    /// Kept separate, so that archivers affect a run only through their reports.
    rng: Rng,
    reports: bool,
    /// Whether a report has no answer yet. Like the real archiver, these send one at a time.
    pub(super) is_reporting: bool,
    /// `None` means that the archiver has no base to continue from.
    archivers: [Option<Archiver>; 2],
    /// The objects, keyed by name.
    objects: BTreeMap<String, Contents>,
    /// Entries that an archiver has stored after a base, without a hole.
    promised: Vec<RangeInclusive<Index>>,
    /// Retention may have deleted the restore points before this time.
    kept_since: ClusterTime,
    /// Moments and state hashes of servers, chosen evenly from `offered` states.
    samples: Vec<(Moment, u128)>,
    offered: u64,
}

#[derive(Debug)]
struct Archiver {
    base: Index,
    cutter: Cutter,
}

#[derive(Debug)]
enum Contents {
    Base(MemStore),
    Segment(Bytes),
}

impl World {
    /// Adds archivers. In some runs, they report to the cluster, which then keeps its log for them.
    pub fn add_archivers(&mut self) {
        let mut rng = Rng::new(self.setup.seed ^ 0xa2c4_17e5);
        self.archive = Some(Archive {
            reports: rng.chance(0.25),
            is_reporting: false,
            rng,
            archivers: [None, None],
            objects: BTreeMap::new(),
            promised: Vec::new(),
            kept_since: ClusterTime(0),
            samples: Vec::new(),
            offered: 0,
        });
    }

    /// Occasionally lets an archiver read from a server, after an iteration of its core loop.
    pub(super) fn step_archiver(&mut self, server: Server, status: &Status) {
        let Some(archive) = &mut self.archive else { return };
        let node = &self.nodes[server];
        if node.disk.group != 0 {
            return;
        }
        let Some(process) =
            node.process.as_ref().filter(|process| process.machine.store().pairs.index().0 > 0)
        else {
            return;
        };
        if let Some(report) = archive.step(status, &node.disk.log, &process.machine) {
            archive.is_reporting = true;
            self.counts.add("reports of archivers", 1);
            self.on_request(server, ARCHIVER, 0, Request::Change(Change::RecordArchive(report)), false);
        }
    }

    /// Restores each sampled point, both by entry and by time.
    pub fn check_archive(&mut self) -> Result<(), Violation> {
        let Some(archive) = &self.archive else { return Ok(()) };
        let catalog = archive.catalog();
        self.counts.add("gaps in archives", catalog.gaps().len() as u64);
        check_gaps(&catalog)?;
        ensure!(catalog.fork().is_none(), PROPERTY, "one log looks like two at {:?}", catalog.fork());
        for &(moment, hash) in &archive.samples {
            let is_promised = moment.clock() > archive.kept_since
                && archive.promised.iter().any(|range| range.contains(&moment.index));
            let plan = match catalog.plan(Target::Before(Index(moment.index.0 + 1))) {
                Ok(plan) if plan.fit == Fit::Exact => plan,
                other => {
                    ensure!(!is_promised, PROPERTY, "{moment} isn't restored: {other:?}");
                    continue;
                }
            };
            let restored = archive.restore(&plan)?;
            ensure!(restored == (moment, hash), PROPERTY, "{restored:x?} instead of {moment}, {hash:x}");
            self.counts.add("restores from archives", 1);
            match catalog.plan(Target::Until(moment.unix_ms)) {
                Ok(plan) => {
                    let (last, _) = archive.restore(&plan)?;
                    let is_right = last.index >= moment.index && last.unix_ms <= moment.unix_ms;
                    ensure!(is_right, PROPERTY, "the time of {moment} gives {last}");
                }
                // The next entry may have had the same time.
                Err(Refusal::Gap { before, .. }) if before.unix_ms == moment.unix_ms => {}
                Err(Refusal::Ambiguous(_)) if catalog_has_correction(&catalog) => {}
                Err(refusal) => ensure!(false, PROPERTY, "the time of {moment} is refused: {refusal}"),
            }
        }
        Ok(())
    }
}

/// Checks that an entry has a plan if and only if a base and all entries after that are stored.
/// Gaps are short, so samples miss them. But each gap ends before the first entry of an object.
fn check_gaps(catalog: &Catalog) -> Result<(), Violation> {
    let (bases, segments) = (catalog.objects(Kind::Base), catalog.objects(Kind::Log));
    let mut restorable: BTreeSet<u64> = bases.iter().map(|base| base.last.index.0).collect();
    for index in segments.iter().flat_map(|segment| segment.first.index.0..=segment.last.index.0) {
        if restorable.contains(&(index - 1)) {
            restorable.insert(index);
        }
    }
    for index in
        bases.iter().chain(segments).flat_map(|object| [object.first.index.0 - 1, object.last.index.0])
    {
        let plan = catalog.plan(Target::Before(Index(index + 1)));
        ensure!(plan.is_ok() == restorable.contains(&index), PROPERTY, "entry {index} gives {plan:?}");
    }
    Ok(())
}

fn catalog_has_correction(catalog: &Catalog) -> bool {
    Kind::ALL.iter().flat_map(|kind| catalog.objects(*kind)).any(|object| object.last.offset_ms != 0)
}

impl Archive {
    /// Occasionally records the state of a server that has applied entries (reservoir sampling).
    pub(super) fn sample(&mut self, machine: &State) {
        self.offered += 1;
        let place = self.rng.below(self.offered) as usize;
        if place < SAMPLES_MAX {
            self.samples
                .push((Moment::of(machine), state_hash(&machine.store().pairs).expect("it's in memory")));
            if self.samples.len() > SAMPLES_MAX {
                self.samples.swap_remove(place);
            }
        }
    }

    fn step(&mut self, status: &Status, log: &DiskLog, machine: &State) -> Option<ArchiveRecord> {
        if !self.rng.chance(0.2) {
            return None;
        }
        // The second archiver is much slower.
        let number = usize::from(self.rng.chance(0.1));
        if self.rng.chance(0.005) {
            self.archivers[number] = self.resume();
        }
        let mut archiver = match self.archivers[number].take() {
            Some(archiver) if archiver.cutter.last().index >= status.trimmed || self.rng.chance(0.9) => {
                archiver
            }
            _ => self.begin(machine),
        };
        let before = archiver.cutter.last_cut().index;
        let next = Index(archiver.cutter.last().index.0 + 1);
        if next > status.trimmed {
            for entry in log.read(next, Index(status.committed_on_disk().0 + 1), u64::MAX) {
                self.store(archiver.cutter.push(entry));
            }
        }
        if archiver.cutter.last() == Moment::of(machine) && self.rng.chance(0.02) {
            self.store(archiver.cutter.cut());
            self.store_base(machine);
        } else if archiver.cutter.has_writes() && self.rng.chance(0.1) {
            self.store(archiver.cutter.cut());
        }
        let stored = archiver.cutter.last_cut().index;
        if stored > before {
            self.promised.push(archiver.base..=stored);
        }
        self.archivers[number] = Some(archiver);
        let report = ArchiveRecord { stored, restorable: stored, ..ArchiveRecord::default() };
        (self.reports && !self.is_reporting && stored > before).then_some(report)
    }

    fn resume(&self) -> Option<Archiver> {
        let catalog = self.catalog();
        let base = catalog.objects(Kind::Base).last()?.last;
        Some(Archiver { base: base.index, cutter: Cutter::new(catalog.reach(base), SEGMENT_BYTES) })
    }

    fn begin(&mut self, machine: &State) -> Archiver {
        self.store_base(machine);
        Archiver { base: machine.applied().index, cutter: Cutter::new(Moment::of(machine), SEGMENT_BYTES) }
    }

    fn store(&mut self, segment: Option<Segment>) {
        let Some(segment) = segment else { return };
        let name = Object::empty(Kind::Log, Timeline::FIRST, segment.first(), segment.last()).to_string();
        let shard = Shard { cluster: ClusterId(1), id: ShardId::default() };
        let bytes = segment.encode(&Origin { shard, archiver: 0, binary_version: String::new() });
        self.objects.insert(name, Contents::Segment(bytes.into()));
    }

    /// Stores a base, and deletes old objects.
    fn store_base(&mut self, machine: &State) {
        let moment = Moment::of(machine);
        let name = Object::empty(Kind::Base, Timeline::FIRST, moment, moment).to_string();
        self.objects.insert(name, Contents::Base(machine.store().pairs.clone()));
        self.kept_since = self.kept_since.max(ClusterTime(moment.clock().0.saturating_sub(KEEP_MS)));
        let catalog = self.catalog();
        if let Some(retention) =
            Retention::new(catalog.objects(Kind::Base), KEEP_MS, KEEP_MS, moment.clock(), moment.unix_ms)
        {
            self.objects.retain(|name, _| !retention.deletes(&parse(name)));
        }
    }

    fn catalog(&self) -> Catalog {
        Catalog::new(self.objects.keys().map(|name| parse(name)))
    }

    /// Returns the moment and the hash of the state that a plan gives.
    fn restore(&self, plan: &Plan) -> Result<(Moment, u128), Violation> {
        let Contents::Base(base) = &self.objects[&plan.base.to_string()] else { panic!("no base") };
        let mut machine = Machine::open(base.clone(), Applied::default()).expect("a server had this state");
        let mut chain = Chain::new(plan);
        for object in &plan.segments {
            let Contents::Segment(bytes) = &self.objects[&object.to_string()] else { panic!("no segment") };
            let (_, segment) = Segment::decode(bytes.clone()).expect("a segment can be read");
            let replayed = chain.add(&segment).map(|entries| machine.apply_all(entries));
            ensure!(matches!(replayed, Ok(Ok(()))), PROPERTY, "{object}: {replayed:?}");
        }
        Ok((Moment::of(&machine), state_hash(machine.store()).expect("it's in memory")))
    }
}

fn parse(name: &str) -> Object {
    Object::parse(name).expect("the name of an object can be parsed")
}
