//! `pontoon init`, and what it, `restore` and `recover` tell the user about a new cluster.

use std::path::Path;

use pontoon_cli_support::terminal::{failure::Failure, output};
use pontoon_resp::cluster::SlotRange;
use pontoon_server::GROUP;
use pontoon_storage::new_cluster::{self, InitialMember};

use crate::args::InitArgs;

pub(super) const OLD_CLUSTER_WARNING: &str = "\
    An old server stops serving only if it finds the new cluster at the address of one of its members. \
    If the new cluster replaces the old one, also delete its data directory when you can";

pub(super) const OLD_SHARD_WARNING: &str = "\
    An old server of this shard stops serving once it learns of its successor. It may be unable to, so \
    also delete its data directory when you can";

pub fn init(args: InitArgs) -> Result<(), Failure> {
    let initial_member = new_cluster::create(args.cluster_name, &args.data, GROUP).map_err(Failure::new)?;
    print_next_step(&initial_member, &args.data);
    Ok(())
}

/// Fails if a migration may have lost writes, although the new directory is complete.
pub(super) fn check_migration(initial_member: &InitialMember, data: &Path) -> Result<(), Failure> {
    initial_member.migration.check().map_err(|writes| {
        let data = data.display();
        Failure::new(format_args!(
            "{data} is ready to serve, but acknowledged writes may be missing: {writes}"
        ))
    })
}

/// The error for data that may predate a split, and so could serve slots that its shard no longer
/// owns.
pub(super) fn may_have_split(slots: SlotRange) -> Failure {
    Failure::new(format_args!(
        "nothing was done, because this data (slots {slots}) may have missed a split. Pass the shard's \
         current slots with --slots; to find them, run `pontoon status` against another shard. If the \
         cluster was never split, use {}",
        SlotRange::ALL
    ))
}

pub(super) fn print_next_step(initial_member: &InitialMember, data: &Path) {
    print_server(initial_member, data);
    print_id(initial_member, false);
}

pub(super) fn print_server(InitialMember { owner, slots, .. }: &InitialMember, data: &Path) {
    let subject = match *slots {
        SlotRange::ALL => "The new cluster has".to_string(),
        slots => format!("Shard {} has slots {slots} and", slots.shard()),
    };
    output::print_line(format_args!(
        "{subject} one server, with id {}. If Pontoon is installed as a service, start the service. \
         Otherwise, run: pontoon serve --data {}",
        owner.node,
        data.display()
    ));
}

/// Prints the cluster id and the next steps. `is_first` means that no other shard has this id yet.
pub(super) fn print_id(initial_member: &InitialMember, is_first: bool) {
    let Some(id) = initial_member.cluster_id else { return };
    if initial_member.keeps_id {
        return output::print_line(format_args!(
            "The shard remains part of cluster {id}, and the other shards keep running. Once it has \
             started, pass its address and one from another shard to: pontoon meet --servers \
             HOST:PORT,HOST:PORT"
        ));
    }
    output::print_line(format_args!(
        "The cluster's new id is {id}. Running proxies and Clerks will refuse to use it. To switch them to \
         this cluster, restart them, and update --cluster-id wherever it's set."
    ));
    if initial_member.slots != SlotRange::ALL {
        let others = if is_first {
            format!("Restore the remaining shards with --new-id {id}. ")
        } else {
            String::new()
        };
        output::print_line(format_args!(
            "{others}Once all shards are running, pass one server from each to: pontoon meet --servers \
             HOST:PORT,..."
        ));
    }
}
