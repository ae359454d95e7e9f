//! `pontoon pin` and `unpin`, and the lines about pins in `pontoon status`.

use std::collections::BTreeMap;

use pontoon_admin::{CrossSlot, ServerStatus};
use pontoon_cli_support::{
    args::CallArgs,
    remote::info::{Row, answers},
    terminal::{failure::Failure, output},
};
use pontoon_resp::cluster::{Pins, Slot, SlotRange};

use super::admin_client::AdminClient;
use crate::args::{PinArgs, UnpinArgs};

pub fn pin(PinArgs { pins, call }: PinArgs) -> Result<(), Failure> {
    change(&call, pins.unwrap_or_default().iter().map(|(database, slot)| (database, slot.to_string())))
}

pub fn unpin(UnpinArgs { database, call }: UnpinArgs) -> Result<(), Failure> {
    change(&call, [(database, "NONE".to_string())])
}

/// Applies the pins and prints the result. Any server will do, because pins can change only before
/// the first split.
fn change(call: &CallArgs, pins: impl IntoIterator<Item = (u8, String)>) -> Result<(), Failure> {
    let mut cluster =
        AdminClient::of(call.client.servers.clone(), call.client.pinned_access()?, call.timeout.0);
    for (database, slot) in pins {
        cluster.call(&["PONTOON", "PIN", &database.to_string(), &slot])?;
    }
    output::print_line(cluster.current_status()?.pins);
    Ok(())
}

/// Suggests a command that pins these databases.
pub(super) fn suggestion(databases: &[u8]) -> String {
    format!("pontoon pin {}", evenly(databases))
}

/// Chooses slots for these databases in bit-reversed order, so that they are evenly spaced, and the
/// first splits separate adjacent databases.
pub(super) fn evenly(databases: &[u8]) -> Pins {
    let mut pins = Pins::default();
    for database in databases {
        pins.set(*database, Slot::new(u16::from(*database).reverse_bits() >> 2));
    }
    pins
}

/// Describes a shard's pinned databases and the cross-slot requests that its servers have seen.
/// Returns an empty string if there are neither.
pub(super) fn note(rows: &[Row]) -> String {
    let statuses = || answers(rows).map(|(_, status)| status);
    let Some(ServerStatus { slots, pins, .. }) = statuses().max_by_key(|status| status.applied_index) else {
        return String::new();
    };
    let mut text = String::new();
    for (database, slot) in pins.iter().filter(|(_, slot)| slots.contains(*slot)) {
        text += &format!("database {database} is pinned to slot {slot}\n");
    }
    let mut by_database = BTreeMap::<u8, Vec<&CrossSlot>>::new();
    for requests in statuses().flat_map(|status| &status.cross_slot) {
        by_database.entry(requests.database).or_default().push(requests);
    }
    text.extend(by_database.values().filter_map(|of_servers| describe(of_servers)));
    let spread: Vec<u8> = by_database.into_keys().filter(|database| pins.get(*database).is_none()).collect();
    if *slots == SlotRange::ALL && !spread.is_empty() {
        text += &format!("in a pinned database, a request may use any keys:\n  $ {}\n", suggestion(&spread));
    }
    text
}

fn describe(of_servers: &[&CrossSlot]) -> Option<String> {
    let CrossSlot { database, last_command, last_age_s, .. } =
        of_servers.iter().min_by_key(|requests| requests.last_age_s)?;
    let requests = match of_servers.iter().map(|requests| requests.count).sum() {
        1_u64 => "1 request has".to_string(),
        count => format!("{count} requests have"),
    };
    Some(format!(
        "{requests} used several slots in database {database} since the servers started, which cluster-mode strict \
         refuses; most recent: {}, {last_age_s} s ago\n",
        last_command.to_uppercase(),
    ))
}
