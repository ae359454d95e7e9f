//! Startup tasks: sets the initial password, warns about ignored flags, and decides when to start
//! accepting clients.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use pontoon_kv::{
    Change,
    acl::{DEFAULT_USER, UserChange, Users, hash_password},
};
use pontoon_net::Reloaded;
use pontoon_replica::{Answer, Input, Request};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::Service;
use crate::{ClusterSettings, Settings, core::CoreHandle};

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// If this server can't reach a quorum, clients can connect anyway after this time.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
#[error(
    "other machines can reach --listen {0}, and the default user has no password: set --password-file and \
     --reset-default-user, or --insecure if anyone who can connect may read and change the data"
)]
pub(crate) struct OpenToAll(SocketAddr);

/// Returns an error if anyone on the network could read and change the data, unless the operator
/// has allowed that.
pub(crate) fn check(settings: &Settings, listen: SocketAddr, users: &Users) -> Result<(), OpenToAll> {
    let has_password = settings.password.is_some() && !users.has_default_record();
    let identifies_clients = settings.tls.as_ref().is_some_and(|files| files.client_ca.is_some());
    let is_protected =
        has_password || !users.default_user().is_open() || identifies_clients || settings.insecure;
    if is_protected || listen.ip().is_loopback() { Ok(()) } else { Err(OpenToAll(listen)) }
}

/// Waits until clients may connect. Returns false if they must not.
///
/// A server that has just started may have missed changes of the users, such as the first password.
/// So it catches up before clients connect. Without a quorum, it can't catch up, but can't serve
/// data either. So after some time, clients may connect anyway, for example for `INFO`. But a new
/// member, or a server whose data anyone could read, accepts no clients until it has caught up.
pub(crate) async fn ready_for_clients(
    service: &Service,
    listen: SocketAddr,
    is_new_member: bool,
    stopped: &mut watch::Receiver<bool>,
) -> bool {
    let Service { core, settings, .. } = service;
    let mut users = core.users();
    let check = |users: &Users| check(settings, listen, users);
    let must_wait = is_new_member || check(&users.borrow()).is_err();
    let patience = if must_wait { Duration::MAX } else { CATCH_UP_TIME };
    let ready = async {
        tokio::select! {
            _ = timeout(patience, catch_up(core)) => {}
            () = has_joined_for_split(service), if is_new_member => {}
        }
        if settings.resets_default_user {
            // Until the reset, everyone may be able to use the data.
            let _ = users.wait_for(|users| check(users).is_ok()).await;
        }
    };
    tokio::select! {
        () = ready => {}
        _ = stopped.wait_for(|stop| *stop) => return false,
    }
    let checked = check(&core.users().borrow());
    if let Err(error) = &checked {
        tracing::error!(%error, "clients can't connect");
    }
    checked.is_ok()
}

/// Waits until this server has applied the entry that added it for a split, and therefore knows the
/// users as of that entry. Waiting to catch up fully could deadlock: in a busy shard that may
/// happen only after the split starts, and the split waits for logins on this server.
async fn has_joined_for_split(Service { core, settings, .. }: &Service) {
    while core.members().get(settings.node).is_none_or(|own| !own.purpose.is_split()) {
        sleep(Duration::from_millis(200)).await;
    }
}

/// Waits until this server has applied all entries that are committed now. In a new cluster,
/// also waits for the entry that sets the id, the settings and the feature level.
async fn catch_up(core: &CoreHandle) {
    while !matches!(core.probe().await, Answer::Reply(_)) {
        sleep(RETRY_PAUSE).await;
    }
    while core.members().cluster.id.is_none() {
        sleep(RETRY_PAUSE / 20).await;
    }
}

/// Stores the initial password, and warns whenever the configured one isn't the cluster's.
///
/// A changed file doesn't overwrite a stored password, just as a restart doesn't. Otherwise one
/// server's outdated file could bring a revoked password back, or lock out the clients of all.
pub(crate) async fn follow_password(service: Arc<Service>) {
    let Some(mut password) = service.settings.password.clone() else { return };
    set_first_password(&service, &password).await;
    let mut next = Some(password.get());
    while let Some(configured) = next {
        let user = service.users().default_user().clone();
        if user.is_open() || user.is_on() && !user.accepts(&hash_password(configured.as_bytes())) {
            tracing::warn!(
                "the configured password is ignored, because the default user has a different password, or \
                 none: to make it valid, run ACL SETUSER default >PASSWORD"
            );
        }
        next = password.changed().await;
    }
}

/// Gives the `default` user the password from the settings, unless the cluster already has a record
/// of this user. With `--reset-default-user`, the user gets this password in any case, and all
/// permissions.
async fn set_first_password(service: &Service, password: &Reloaded<String>) {
    let core = &service.core;
    let resets = service.settings.resets_default_user;
    // Until this server has replayed the log, its users may be outdated.
    catch_up(core).await;
    while service.is_rejoining() {
        sleep(RETRY_PAUSE).await;
    }
    let wanted = Users::default().with_first_password(&password.get()).default_user().rules();
    let change = match resets {
        true => {
            let rules = [Bytes::from("reset")].into_iter().chain(wanted.clone()).collect();
            UserChange::Set { name: DEFAULT_USER.into(), rules }
        }
        false => UserChange::Create { name: DEFAULT_USER.into(), rules: wanted.clone() },
    };
    let mut users = core.users();
    loop {
        let known = users.borrow_and_update().clone();
        if known.has_default_record() && (!resets || known.default_user().rules() == wanted) {
            if resets {
                tracing::warn!(target: "audit", "the default user was reset: remove --reset-default-user");
            }
            return;
        }
        let change = Change::Users { author: None, change: change.clone() };
        if core.members().owns_metadata() {
            let _ = core.try_submit(Input::Propose(change).into());
        } else {
            service.forward(Request::Change(change)).await;
        }
        let _ = timeout(RETRY_PAUSE, users.changed()).await;
    }
}

/// Warns about flags that differ from the cluster settings, because they apply only at bootstrap.
pub(crate) async fn report_ignored_flags(cluster: ClusterSettings, core: CoreHandle) {
    if cluster.given_limits.is_empty() {
        return;
    }
    catch_up(&core).await;
    for setting in cluster.given_limits {
        let [given, in_force] =
            [cluster.limits, core.limits()].map(|limits| setting.format(limits.get(setting)));
        if given != in_force {
            let name = setting.name();
            tracing::warn!(
                "--{name} {given} is ignored, because it applies only when bootstrapping a cluster. The \
                 current value is {in_force}: remove the setting from this server, or run `pontoon config \
                 {name} {given}`"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::NodeId;

    use super::*;

    #[test]
    fn no_remote_access_until_the_default_user_is_reset() {
        let mut settings = Settings::new(NodeId(1), "unused".into());
        settings.password = Some("sesame".to_string().into());
        settings.resets_default_user = true;
        let is_served = |users: &Users| check(&settings, ([0, 0, 0, 0], 7001).into(), users).is_ok();
        let mut users = Users::default();
        assert!(is_served(&users), "the given password counts until the state has one");
        for (rule, expected) in [("nopass", false), (">sesame", true)] {
            users.set(&DEFAULT_USER.into(), &[rule.into()], Default::default()).expect("the rule is valid");
            assert_eq!(is_served(&users), expected, "{rule}");
        }
    }
}
