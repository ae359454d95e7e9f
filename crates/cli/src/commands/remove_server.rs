//! `pontoon remove-server`.

use pontoon_admin::{Change, Member, MemberRole};
use pontoon_cli_support::{
    remote::{polling::Unmet, shards},
    terminal::{failure::Failure, output},
};

use super::{
    admin_client::{AdminClient, find_member, shards_to_change},
    confirmation::confirm,
};
use crate::args::RemoveServerArgs;

/// Removes a server, and waits until it's no longer a member.
pub fn remove_server(args: RemoveServerArgs) -> Result<(), Failure> {
    let RemoveServerArgs { id, yes, only, call } = args;
    let mut cluster =
        AdminClient::of_shard(&shards::select(shards_to_change(&call)?, only.shard)?, call.timeout.0);
    let members = cluster.members()?;
    find_member(&members, id)?;
    if leaves_two(&members, id) && !yes {
        confirm("only two voters would remain, and writes would need both: add a server first, or", "--yes")?;
    }
    cluster.call(&["PONTOON", "REMOVE", &id.to_string()])?;
    output::print_line(format_args!("server {id} is leaving"));
    let mut shown = None;
    cluster.wait_until(|cluster| {
        if cluster.members()?.iter().all(|member| member.id != id) {
            return Ok(());
        }
        let health = cluster.health();
        let is_held_up =
            matches!(&health.change, Some(Change::Removal { awaited, .. }) if !awaited.is_empty());
        if is_held_up && shown.as_ref() != Some(&health.reason) {
            output::print_line(&health);
            shown = Some(health.reason.clone());
        }
        Err(Unmet::Because(format!(
            "server {id} is still a member ({health}): the removal continues in the background"
        )))
    })?;
    output::print_line(format_args!("server {id} has left: stop it, and delete its data directory"));
    Ok(())
}

/// Whether the removal of this server leaves a cluster of two voters without a spare.
fn leaves_two(members: &[Member], id: u64) -> bool {
    let stays =
        |role: MemberRole| members.iter().filter(|member| member.id != id && member.role == role).count();
    stays(MemberRole::Voter) == 2 && stays(MemberRole::Learner) == 0
}

#[cfg(test)]
mod tests {
    use pontoon_admin::MemberRole::{Learner, Voter};

    use super::*;

    fn members(roles: &[MemberRole]) -> Vec<Member> {
        (1..).zip(roles).map(|(id, &role)| Member { id, role, ..Member::default() }).collect()
    }

    #[test]
    fn a_removal_that_leaves_two_voters_needs_a_confirmation() {
        assert!(leaves_two(&members(&[Voter, Voter, Voter]), 1));
        assert!(!leaves_two(&members(&[Voter, Voter, Voter, Learner]), 1), "the learner will vote");
        assert!(!leaves_two(&members(&[Voter; 5]), 1));
    }
}
