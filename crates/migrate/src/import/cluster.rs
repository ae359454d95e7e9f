//! The importer's cluster client, which fails over between servers that have the
//! [pinned](pontoon_cli_support::remote::pin) cluster id.

use std::time::{Duration, Instant};

use crate::reader::texts;
use bytes::Bytes;
use pontoon_cli_support::{
    args::CallArgs,
    login::with_advice,
    remote::{
        client::{Attempt, ShardClient},
        connection::{ConnectionError, Identity},
        import::{Status, fields, name_target, text, used_databases},
        shards::{self, Shard},
    },
    terminal::{failure::Failure, output::print_warning},
};
use pontoon_kv::{FeatureLevel, Levels, Limits, Setting};
use pontoon_resp::{
    ErrorCode, Reply,
    cluster::{ShardId, SlotRange},
};

/// Time limit for a reply. A server answers each request within seconds.
const REPLY_TIMEOUT: Duration = Duration::from_secs(40);
/// How long to keep retrying once the import has begun.
const PATIENCE: Duration = Duration::from_secs(600);

pub(crate) struct ImportClient {
    client: ShardClient,
    /// The shard that the servers belong to.
    pub(crate) shard: Shard,
    /// Time after which [`ImportClient::retry`] gives up.
    pub(crate) patience: Duration,
    /// The epoch of this importer's reservation, until its import begins.
    reservation: Option<u64>,
    /// The databases that a new import is confined to. Empty if it takes the whole cluster.
    pub(crate) databases: Vec<u64>,
    /// Whether the feature level forces an import of some databases to take the whole cluster.
    needs_upgrade: bool,
    /// The reason that the cluster is unavailable, in which case `--check` assumes a new one.
    pub(crate) outage: Option<Failure>,
}

/// The shards that an import concerns, and a connection to each.
pub(crate) struct Shards {
    all: Vec<Shard>,
    pub(crate) clusters: Vec<ImportClient>,
}

impl Shards {
    /// Runs `step` on each shard in turn, even if it fails on some of them.
    pub(crate) fn each<T>(
        &mut self,
        step: impl FnMut(&mut ImportClient) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Failure> {
        shards::all_of(&self.all, self.clusters.iter_mut().map(step).collect())
    }

    /// Confines a new import to these databases, if there are any, and to the shards that own them.
    pub(crate) fn confine(&mut self, databases: &[u64]) -> Result<(), Failure> {
        if databases.is_empty() || self.clusters[0].is_down() {
            self.clusters[0].databases = databases.to_vec();
            return Ok(());
        }
        if !self
            .each(ImportClient::level)?
            .iter()
            .all(|level| (*level).min(Levels::KNOWN.highest).rules().database_imports)
        {
            self.clusters.iter_mut().for_each(|cluster| cluster.needs_upgrade = true);
            return Ok(());
        }
        let are_needed = self.each(|cluster| {
            cluster.databases = databases.to_vec();
            let shard = &cluster.shard;
            let has_keys_of =
                |database: &u64| shard.pin_of(*database).is_none_or(|slot| shard.slots.contains(slot));
            let is_needed = databases.iter().any(has_keys_of);
            match cluster.status()?.filter(Status::is_open) {
                Some(open) if open.is_beside(databases) || !is_needed => Err(Failure::new(format_args!(
                    "nothing was done, because the import of {} into {} is open, and only one can run at a \
                     time: finish or abort it first",
                    open.source,
                    open.target()
                ))),
                _ => Ok(is_needed),
            }
        })?;
        self.keep(&are_needed);
        Ok(())
    }

    /// Keeps the shards in which an import is open, or else those that have had one. An import into
    /// pinned databases leaves the other shards alone.
    pub(crate) fn with_import(mut self) -> Result<Shards, Failure> {
        let statuses = self.each(ImportClient::status)?;
        let are_open: Vec<_> =
            statuses.iter().map(|last| last.as_ref().is_some_and(Status::is_open)).collect();
        let have_had: Vec<_> = statuses.iter().map(Option::is_some).collect();
        if let Some(are_kept) = [are_open, have_had].iter().find(|are_kept| are_kept.contains(&true)) {
            self.keep(are_kept);
        }
        Ok(self)
    }

    fn keep(&mut self, are_kept: &[bool]) {
        let mut are_kept = are_kept.iter();
        self.clusters.retain(|_| are_kept.next() == Some(&true));
        self.all = self.clusters.iter().map(|cluster| cluster.shard.clone()).collect();
    }

    pub(crate) fn release(&mut self) {
        self.clusters.iter_mut().for_each(ImportClient::release);
    }
}

impl ImportClient {
    pub(crate) fn new(args: &CallArgs) -> Result<ImportClient, Failure> {
        let access = args.client.pinned_access()?;
        Ok(ImportClient::of(&Shard::unsharded(args.client.servers.clone(), access), args.timeout.0))
    }

    fn of(shard: &Shard, patience: Duration) -> ImportClient {
        ImportClient {
            client: ShardClient::of(shard),
            shard: shard.clone(),
            patience,
            reservation: None,
            databases: Vec::new(),
            needs_upgrade: false,
            outage: None,
        }
    }

    /// Returns a connection to each shard. If `may_be_down` is set, a cluster that doesn't answer
    /// counts as one shard.
    pub(crate) fn into_shards(mut self, may_be_down: bool) -> Result<Shards, Failure> {
        let slots = match self.call(&["PONTOON", "ID"]) {
            Err(failure) if may_be_down => {
                print_warning("cannot use the cluster, so only the source can be checked");
                self.outage = Some(failure);
                SlotRange::ALL
            }
            reply => Identity::from_reply(reply?).map_err(Failure::new)?.slots,
        };
        if slots == SlotRange::ALL {
            return Ok(Shards {
                all: vec![Shard::unsharded(self.client.addresses().to_vec(), self.client.access.clone())],
                clusters: vec![self],
            });
        }
        let all = shards::find(self.client.addresses(), &self.client.access, Instant::now() + self.patience)?;
        if all.iter().any(|shard| shard.servers.is_empty()) {
            return Err(Failure::new("the shards don't know each other's addresses: run `pontoon meet`"));
        }
        Ok(Shards { clusters: all.iter().map(|shard| ImportClient::of(shard, self.patience)).collect(), all })
    }

    pub(crate) fn is_unsharded(&self) -> bool {
        self.shard.is_unsharded()
    }

    pub(crate) fn is_down(&self) -> bool {
        self.outage.is_some()
    }

    /// Returns the cluster's command and subcommand names, or `None` if it doesn't list them.
    pub(crate) fn command_names(&mut self) -> Option<Vec<Bytes>> {
        if self.is_down() { None } else { texts(self.call(&["COMMAND", "LIST"]).ok()?) }
    }

    /// Fails if the cluster would refuse a command from this user. `probe` must have an invalid
    /// argument, so that it changes nothing. `ACL DRYRUN` would need a permission of its own.
    pub(crate) fn check_permission(&mut self, probe: &[&str]) -> Result<(), Failure> {
        match self.try_call(probe)? {
            Reply::Error(error) if !error.starts_with("ERR ") => Err(refusal(&error)),
            _ => Ok(()),
        }
    }

    pub(crate) fn status(&mut self) -> Result<Option<Status>, Failure> {
        self.call(&["IMPORT", "STATUS"]).map(Status::from_reply)
    }

    /// Blocks client writes to an empty target while the importer fetches and validates its data.
    /// A single early write would otherwise make the import fail.
    pub(crate) fn reserve(&mut self, source: &str) -> Result<(), Failure> {
        if !self.status()?.is_some_and(|last| last.has_begun()) && self.occupied()?.is_empty() {
            self.reservation = Some(self.open("", source)?.epoch);
        }
        Ok(())
    }

    /// Ends the reservation of an import that hasn't begun. If the cluster doesn't answer, the
    /// reservation stays until the next import, or until `--abort`.
    pub(crate) fn release(&mut self) {
        if let Some(epoch) = self.reservation.take() {
            let _ = self.try_call(&["IMPORT", "ABORT", &epoch.to_string()]);
        }
    }

    /// Begins an import, or takes over the open one with this id. If `restarts` is set, aborts the
    /// open import first.
    pub(crate) fn begin(&mut self, id: &str, source: &str, restarts: bool) -> Result<Status, Failure> {
        let reservation = self.reservation;
        match reservation {
            Some(epoch) if self.status()?.is_none_or(|last| last.epoch != epoch) => {
                return Err(refusal(ErrorCode::Fenced.as_str()));
            }
            None if restarts => self.abort()?,
            _ => {}
        }
        let status = self.open(id, source)?;
        self.reservation = None;
        self.patience = self.patience.max(PATIENCE);
        Ok(status)
    }

    fn open(&mut self, id: &str, source: &str) -> Result<Status, Failure> {
        let numbers: Vec<_> = self.databases.iter().map(u64::to_string).collect();
        let scope = if numbers.is_empty() { String::new() } else { format!("@{}", numbers.join(",")) };
        let status = self.change(|last| {
            let epoch = last.map_or(0, |last| last.epoch);
            ["BEGIN".into(), format!("{epoch}{scope}"), id.into(), source.into()].into()
        })?;
        Status::from_reply(status).ok_or_else(|| Failure::new("the cluster didn't return an import status"))
    }

    /// Aborts the open import, if there is one.
    pub(crate) fn abort(&mut self) -> Result<(), Failure> {
        self.change(|last| match last.filter(|last| last.is_open()) {
            Some(open) => vec!["ABORT".into(), open.epoch.to_string()],
            None => vec!["STATUS".into()],
        })
        .map(drop)
    }

    /// Sends the `IMPORT` subcommand derived from the current status. Retries if the status has
    /// changed in the meantime, possibly because of a duplicate of this request.
    fn change(&mut self, subcommand: impl Fn(Option<&Status>) -> Vec<String>) -> Result<Reply, Failure> {
        for _ in 0..10 {
            let words = [vec!["IMPORT".into()], subcommand(self.status()?.as_ref())].concat();
            match self.try_call(&words)? {
                Reply::Error(error) if ErrorCode::Fenced.begins(&error) => {}
                Reply::Error(error) if ErrorCode::NotEmpty.begins(&error) => return Err(self.not_empty()),
                Reply::Error(error) => return Err(refusal(&error)),
                reply => return Ok(reply),
            }
        }
        Err(Failure::new("another importer keeps changing the import: stop it"))
    }

    /// Returns the databases of a new import that seem to have keys. Only `IMPORT BEGIN` knows for
    /// certain.
    pub(crate) fn occupied(&mut self) -> Result<Vec<u64>, Failure> {
        let mut used = used_databases(self.call(&["INFO", "keyspace"])?);
        used.retain(|database| self.databases.is_empty() || self.databases.contains(database));
        Ok(used)
    }

    /// Returns the databases of a new import into which another has already finished.
    pub(crate) fn moved(&self, last: Option<&Status>) -> Vec<u64> {
        let moved = last.iter().flat_map(|last| &last.moved);
        moved.copied().filter(|database| self.databases.contains(database)).collect()
    }

    /// Whether there are functions that keep an import from taking the whole cluster.
    pub(crate) fn has_blocking_functions(&mut self) -> Result<bool, Failure> {
        // The other shards only have copies.
        Ok(self.databases.is_empty()
            && self.shard.id() == ShardId::default()
            && matches!(self.call(&["FUNCTION", "LIST"])?, Reply::Array(libraries) if !libraries.is_empty()))
    }

    pub(crate) fn not_empty(&self) -> Failure {
        if !self.databases.is_empty() {
            return Failure::new(format_args!(
                "an import requires empty databases, but there are keys in {}: check --servers, choose another \
                 target with --databases SOURCE:TARGET, or add keys with `pontoon copy`",
                name_target(&self.databases)
            ));
        }
        let advice = match self.needs_upgrade {
            true => {
                "run `pontoon upgrade`, after which only the databases that you import into must be empty"
            }
            false => {
                "check --servers, import into an empty database with --databases, add keys with `pontoon \
                 copy`, or delete all its data with FLUSHALL and FUNCTION FLUSH"
            }
        };
        Failure::new(format_args!(
            "an import requires an empty cluster, but this cluster has keys or functions: {advice}"
        ))
    }

    fn level(&mut self) -> Result<FeatureLevel, Failure> {
        let info = text(self.call(&["INFO", "raft"])?);
        let level = info.lines().find_map(|line| line.strip_prefix("raft_feature_level:")?.parse().ok());
        Ok(level.map_or(Levels::KNOWN.highest, FeatureLevel))
    }

    /// Returns the key and value size limits, and the feature level.
    pub(crate) fn limits(&mut self) -> Result<Limits, Failure> {
        if self.is_down() {
            return Ok(Limits { level: Levels::KNOWN.highest, ..Limits::default() });
        }
        let fields = fields(self.call(&["CONFIG", "GET", "*-bytes-max"])?);
        let with = |limits: Limits, (name, value): (&String, &String)| {
            limits.with_value(Setting::find(name.as_bytes())?, value.parse().ok()?)
        };
        let defaults = Limits { level: self.level()?, ..Limits::default() };
        Ok(fields.iter().fold(defaults, |limits, field| with(limits, field).unwrap_or(limits)))
    }

    /// Like [`ImportClient::try_call`], but an error reply is a failure.
    pub(crate) fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Reply, Failure> {
        match self.try_call(words)? {
            Reply::Error(error) => Err(refusal(&error)),
            reply => Ok(reply),
        }
    }

    /// Sends a request until it gets a reply. It may be executed several times.
    pub(crate) fn try_call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Reply, Failure> {
        self.retry(|attempt| {
            attempt.connection.send(words, attempt.deadline)?;
            attempt.receive()
        })
    }

    /// Tries `work` on each server in turn until it succeeds, fails permanently or times out.
    pub(crate) fn retry<T>(
        &mut self,
        work: impl FnMut(Attempt) -> Result<T, ConnectionError>,
    ) -> Result<T, Failure> {
        self.client.retry(REPLY_TIMEOUT.min(self.patience), self.patience, work).map_err(|round| {
            if self.client.is_permanent(&round) {
                return Failure::new(round);
            }
            let advice = "check --servers and `pontoon status`, then run the same command again";
            Failure::new(format_args!("the cluster is not responding ({round}): {advice}"))
        })
    }

    /// Closes the connection, which discards the replies that are still due.
    pub(crate) fn disconnect(&mut self) {
        self.client.disconnect();
    }
}

/// Builds the error for an attempt to resume an import with different data or options.
pub(crate) fn is_another(open: &Status) -> Failure {
    Failure::new(format_args!(
        "the open import of {} was started with different data or options: resume it with the original \
         command, or use --restart",
        open.source
    ))
}

/// Returns the failure for an error reply.
pub(crate) fn refusal(error: &str) -> Failure {
    match ErrorCode::of(error) {
        Some(ErrorCode::Fenced) => {
            Failure::new("the import has ended, or another importer has taken it over: see `pontoon status`")
        }
        _ => Failure::new(format_args!("the cluster rejected the request: {}", with_advice(error))),
    }
}
