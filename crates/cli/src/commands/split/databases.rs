//! Decides which databases the first split pins, and asks before it spreads the others.
//!
//! Having no keys doesn't prove that a database is unused, because an idle queue has none either.
//! An empty database is therefore pinned, which changes nothing for its clients, or else it needs
//! the same consent as any other.

use pontoon_admin::name_all;
use pontoon_cli_support::{
    remote::{import::used_databases, shards::Shard},
    terminal::{failure::Failure, output},
};
use pontoon_kv::Database;

use super::client;
use crate::{
    args::SplitArgs,
    commands::{
        confirmation::{confirm, unconfirmed},
        pins,
    },
};

const FLAG: &str = "--accept-reordering";

/// The plan for the databases that aren't pinned yet.
#[derive(Debug, Default)]
pub(super) struct Databases {
    to_pin: Vec<u8>,
    /// The databases that the user has agreed to spread.
    accepted: Vec<u8>,
}

impl Databases {
    /// Updates the plan from the shard's current keys and pins. Fails unless the user accepts every
    /// database that would be spread. Later splits spread nothing new, so they have no plan.
    pub(super) fn review(&mut self, shard: &Shard, args: &SplitArgs) -> Result<(), Failure> {
        if !shard.is_unsharded() {
            return Ok(());
        }
        let mut parent = client(shard);
        let pinned = parent.current_status()?.pins;
        let used = used_databases(parent.call(&["INFO", "keyspace"])?);
        // Database 0 is the only one that most cluster clients can use, and only if it's spread.
        let is_spare =
            |database: &u8| *database != 0 && !args.spread && !used.contains(&u64::from(*database));
        let unpinned = (0..Database::COUNT).filter(|database| pinned.get(*database).is_none());
        let (to_pin, spread): (Vec<u8>, Vec<u8>) = unpinned.partition(is_spare);
        if !args.accept_reordering && spread.iter().any(|database| !self.accepted.contains(database)) {
            let question = format!(
                "the first split would spread {} across shards, which can't be undone. Pipelines would then \
                 preserve order only within a slot: after `SET job:1` and `LPUSH queue`, a worker may not \
                 find the job yet. First run `{}`, or",
                name_all("database", &spread),
                pins::suggestion(&spread)
            );
            if args.check {
                return Err(unconfirmed(&question, FLAG));
            }
            confirm(&question, FLAG)?;
        }
        *self = Databases { to_pin, accepted: spread };
        Ok(())
    }

    /// Pins the databases that were empty at the last review, even if they have keys by now.
    pub(super) fn pin(&self, shard: &Shard, is_dry_run: bool) -> Result<(), Failure> {
        if self.to_pin.is_empty() {
            return Ok(());
        }
        let new = pins::evenly(&self.to_pin);
        if is_dry_run {
            output::print_line(format_args!(
                "the split will pin the empty databases, unless you add --spread: {new}"
            ));
            return Ok(());
        }
        let mut parent = client(shard);
        for (database, slot) in new.iter() {
            parent.call(&["PONTOON", "PIN", &database.to_string(), &slot.to_string()])?;
        }
        output::print_line(format_args!("pinned the empty databases: {new}"));
        Ok(())
    }
}
