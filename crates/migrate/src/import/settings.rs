//! Finds the source's settings without which the cluster would silently drop events or timers.

use std::collections::BTreeMap;

use pontoon_cli_support::{
    login::without_secrets,
    remote::import::{fields, used_databases},
    terminal::{
        failure::Failure,
        output::{print_line, print_warning},
    },
};
use pontoon_kv::{Database, Setting};
use pontoon_resp::Reply;

use super::{check::Checked, clock, cluster::ImportClient, metadata::Plan};
use crate::{
    args::{ImportArgs, Loss, Losses},
    filter::Filter,
    reader::{Reader, words},
    source::{Source, product::Product},
};

const EVENTS: &str = "notify-keyspace-events";
const RECORDING: &str = "db*-record-expired";

/// The relevant settings of both sides.
#[derive(Default)]
pub(super) struct Settings {
    theirs: BTreeMap<String, String>,
    own: BTreeMap<String, String>,
    /// Whether the cluster gets the source's `notify-keyspace-events`.
    copies_events: bool,
    /// The losses that the source's clock causes, or that its hidden settings may cause.
    found: Losses,
}

impl Settings {
    /// Reads the settings that the cluster will have after `plan`, and those of a running source.
    pub(super) fn read(
        source: Option<&Source>,
        cluster: &mut ImportClient,
        args: &ImportArgs,
        plan: Option<&Plan>,
    ) -> Result<Settings, Failure> {
        let mut settings = Settings::default();
        let is_unused = cluster.is_down() || settings.read_own(cluster)?;
        let planned = plan.into_iter().flat_map(Plan::settings);
        settings
            .own
            .extend(planned.map(|(setting, value)| (setting.name().into(), setting.to_config(*value))));
        if let Some(source) = source {
            // Before Redis 7.0, CONFIG GET takes only one pattern.
            let requests = [EVENTS, RECORDING].map(|name| words(&["CONFIG", "GET", name]));
            let mut reader = Reader::of_source(source)?;
            let replies = reader.replies(requests)?;
            let product = reader.product()?;
            let refusal = match &replies[0] {
                Reply::Error(error) => Some(without_secrets(error).to_string()),
                // Redis and Valkey always have this setting, so a managed service is hiding it.
                Reply::Array(pairs)
                    if pairs.is_empty() && matches!(product, Product::Redis(_) | Product::Valkey(_)) =>
                {
                    Some("the reply is empty".to_string())
                }
                _ => None,
            };
            if let Some(refusal) = refusal {
                print_warning(format_args!(
                    "cannot read {EVENTS} from {source} ({refusal}), so subscribers may miss events: grant the \
                     source user +config|get, or copy the setting with `pontoon config` and accept the loss"
                ));
                settings.found.insert(Loss::Notifications);
                if product == Product::Pontoon {
                    print_warning(format_args!("cannot read {RECORDING} either, so timers may never fire"));
                    settings.found.insert(Loss::Timers);
                }
            }
            settings.theirs.extend(replies.into_iter().flat_map(fields));
            if product.hides_new_key_events()
                && settings.theirs.get(EVENTS).is_some_and(|flags| flags.contains('A'))
            {
                print_warning(format_args!(
                    "{product} doesn't show whether its {EVENTS} has the flag n: if its configuration does, add \
                     that with `pontoon config`"
                ));
            }
            if !cluster.is_down()
                && let Some(difference) = clock::difference(source, cluster)?
            {
                print_warning(difference);
                settings.found.insert(Loss::Clock);
            }
        }
        settings.copies_events = is_unused
            && !args.data_only
            && events(&settings.own) == Some(0)
            && events(&settings.theirs).is_some_and(|flags| flags != 0);
        if settings.copies_events && !cluster.is_down() {
            cluster.check_permission(&["CONFIG", "SET", EVENTS, "?"])?;
        }
        Ok(settings)
    }

    /// Returns whether the cluster has no keys other than those of an open import.
    fn read_own(&mut self, cluster: &mut ImportClient) -> Result<bool, Failure> {
        self.own = fields(cluster.call(&["CONFIG", "GET", EVENTS, RECORDING])?);
        let open = cluster.status()?.filter(|last| last.is_open());
        let is_imported = |database: &u64| open.as_ref().is_some_and(|open| !open.is_beside(&[*database]));
        let sees_all = cluster.is_unsharded() || cluster.databases.is_empty();
        Ok(sees_all && used_databases(cluster.call(&["INFO", "keyspace"])?).iter().all(is_imported))
    }

    /// Warns about each difference that is a loss.
    pub(super) fn losses(&self, filter: &Filter, checked: &Checked) -> Losses {
        let mut losses = self.found.clone();
        let is_covered =
            events(&self.theirs).zip(events(&self.own)).is_some_and(|(theirs, own)| theirs & !own == 0);
        if !is_covered && !self.copies_events {
            let [theirs, own] =
                [&self.theirs, &self.own].map(|side| side.get(EVENTS).map_or("", String::as_str));
            print_warning(format_args!(
                "the source has {EVENTS} {theirs:?}, but this cluster has {own:?}, so subscribers would miss \
                 events: change it with `pontoon config`, which affects all databases"
            ));
            losses.insert(Loss::Notifications);
        }
        let name = |database: u64| format!("db{database}-record-expired");
        for database in (0..Database::COUNT.into()).filter(|database| !filter.skips_database(*database)) {
            let target = name(filter.target(database));
            // A file has no settings, but its expiry stream gives this one away.
            let records = match self.theirs.get(&name(database)) {
                Some(value) => value == "yes",
                None => checked.expiry_streams.contains(&database),
            };
            if records && self.own.get(&target).is_none_or(|value| value != "yes") {
                print_warning(format_args!(
                    "the source records the expired keys of database {database}, but this cluster wouldn't, so \
                     their timers would never fire: run `pontoon config {target} yes` (docs/timers.md)"
                ));
                losses.insert(Loss::Timers);
            }
        }
        losses
    }

    pub(super) fn copy(&self, cluster: &mut ImportClient) -> Result<(), Failure> {
        if self.copies_events {
            let flags = &self.theirs[EVENTS];
            cluster.call(&["CONFIG", "SET", EVENTS, flags])?;
            print_line(format_args!("copied the setting {EVENTS} {flags}"));
        }
        Ok(())
    }
}

/// Returns the events that one side publishes as bits, or `None` if Pontoon lacks some of them.
fn events(settings: &BTreeMap<String, String>) -> Option<u64> {
    let flags = settings.get(EVENTS).map_or("", String::as_str);
    Setting::find(EVENTS.as_bytes())?.parse_config(flags)
}
