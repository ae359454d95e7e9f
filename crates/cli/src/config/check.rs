//! Validation of settings.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZero,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    time::Duration,
};

use pontoon_cli_support::{
    login,
    path::check_local,
    terminal::units::{ByteSize, HumanDuration},
};
use pontoon_kv::{MemberPurpose, NodeId};
use pontoon_net::Reloaded;
use pontoon_resp::{
    Address,
    cluster::{ShardId, Slot},
};
use pontoon_server::{ClusterSettings, Settings, TlsFiles};
use pontoon_wire::handshake::Build;

use super::{RawSettings, members, secrets};

/// Maximum length of the password. A longer file is the wrong one.
const PASSWORD_BYTES_MAX: usize = 1024;

/// Applies the defaults and validates all settings, without changing the data directory or opening
/// a port.
///
/// # Errors
///
/// Returns a message that names the flag to change.
pub fn check(raw: RawSettings) -> Result<Settings, String> {
    let data = raw
        .data
        .clone()
        .filter(|path| !path.as_os_str().is_empty())
        .ok_or("no data directory given: set --data DIR")?;
    check_local(&data).map_err(|reason| format!("cannot use the data directory, because {reason}"))?;
    let defaults = defaults(&raw, data.clone())?;
    let listen = address("--listen", raw.listen.clone().unwrap_or(defaults.listen), true)?;
    let (node, initial_members, peer_listen) = initial_members(&raw, defaults.peer_listen)?;
    if listen == peer_listen {
        return Err(format!("--listen and --peer-listen are both {listen}: use two different ports"));
    }
    let admin_listen =
        raw.admin_listen.clone().map(|given| address("--admin-listen", given, false)).transpose()?;
    if admin_listen.as_ref().is_some_and(|admin| [&listen, &peer_listen].contains(&admin)) {
        return Err(
            "--admin-listen is the same as --listen or --peer-listen: use a different port".to_string()
        );
    }
    let tls = tls_files(&raw)?;
    let identifies_clients = tls.as_ref().is_some_and(|files| files.client_ca.is_some());
    let password = password(&raw)?;
    if raw.reset_default_user && password.is_none() {
        return Err("--reset-default-user needs the new password: set --password-file".to_string());
    }
    // This check is for new clusters. An existing cluster has its own users, which the server
    // checks once it has read or received them.
    let is_new = raw.join.is_none() && !raw.no_new_cluster && !data.join("identity").exists();
    let is_protected = password.is_some() || identifies_clients;
    if is_new && !is_protected && !raw.insecure && !members::is_loopback(&listen) {
        return Err(format!(
            "other machines can reach --listen {listen}: set --password-file, or use --insecure to let \
             anyone who can connect read and change the data"
        ));
    }
    let (join, advertise) = contacts(&raw, &peer_listen)?;
    let shard = shard(&raw)?;
    let purpose = purpose(&raw)?;
    let (heartbeat_ticks, election_ticks) = ticks(&raw, defaults.heartbeat_ticks, defaults.election_ticks)?;
    let mut secrets = cluster_secrets(&raw, &initial_members, &peer_listen, password.is_some())?.into_iter();
    Ok(Settings {
        node,
        cluster: ClusterSettings {
            name: cluster_name(&raw.cluster_name.clone().unwrap_or(defaults.cluster.name))?,
            secret: secrets.next().unwrap_or_default(),
            other_secrets: secrets.collect(),
            initial_members,
            limits: raw.limits.limits(),
            given_limits: raw.limits.settings(),
        },
        join,
        join_lists_all: raw.peers.is_some(),
        may_bootstrap: !raw.no_new_cluster,
        shard,
        purpose,
        advertise,
        advertise_client: raw
            .advertise_client
            .map(|given| address("--advertise-client", given, false))
            .transpose()?,
        build: if raw.as_next_release { Build::next_release() } else { Build::default() },
        fault_hang_file: raw.fault_hang_file.map(|file| data.join(file)),
        data,
        tls,
        listen,
        peer_listen,
        admin_listen,
        admin_names: raw.admin_names.unwrap_or_default(),
        admin_login_without_tls: raw.admin_login_without_tls,
        password,
        resets_default_user: raw.reset_default_user,
        parent_password: None,
        insecure: raw.insecure,
        client_memory_bytes_max: defaults.client_memory_bytes_max,
        connections_max: number(
            "--connections-max",
            raw.connections_max.unwrap_or(defaults.connections_max as u64),
            1..=1_000_000,
        )? as usize,
        network_threads: raw.network_threads.map_or(Ok(defaults.network_threads), network_threads)?,
        request_timeout: span(
            "--request-timeout",
            raw.request_timeout,
            defaults.request_timeout,
            10..=600_000,
        )?,
        snapshot_log_bytes: raw.snapshot_log_bytes.map_or(defaults.snapshot_log_bytes, |bound| bound.0),
        tick: Duration::from_millis(number(
            "--tick-ms",
            raw.tick_ms.unwrap_or(defaults.tick.as_millis() as u64),
            1..=1_000,
        )?),
        heartbeat_ticks,
        election_ticks,
        store_bytes: size("--store-bytes", raw.store_bytes, defaults.store_bytes, 256 << 10..=u64::MAX)?,
        uses_spare_memory: defaults.uses_spare_memory && raw.store_bytes.is_none(),
        queue_bytes: defaults.queue_bytes,
        has_default_memory: defaults.has_default_memory,
        disk_timeout: span("--disk-timeout", raw.disk_timeout, defaults.disk_timeout, 3_000..=3_600_000)?,
        drain_time: span("--drain-time", raw.drain_time, defaults.drain_time, 0..=600_000)?,
        moves_clients: !raw.no_moving,
        checks_files: !raw.no_file_check,
        disk_reserve_bytes: raw.disk_reserve_bytes.map(|size| size.0),
        fault_fsync_delay: Duration::from_millis(number(
            "--fault-fsync-delay-ms",
            raw.fault_fsync_delay_ms.unwrap_or(0),
            0..=10_000,
        )?),
    })
}

/// Returns the default settings for the given amount of memory.
fn defaults(raw: &RawSettings, data: PathBuf) -> Result<Settings, String> {
    let settings = Settings::new(NodeId(1), data);
    if raw.memory_bytes.is_none() {
        return Ok(settings);
    }
    let range = Settings::MEMORY_BYTES_MIN..=1 << 46;
    let memory_bytes = size("--memory-bytes", raw.memory_bytes, Settings::memory_bytes_default(1), range)?;
    Ok(settings.with_memory(memory_bytes))
}

fn tls_files(raw: &RawSettings) -> Result<Option<TlsFiles>, String> {
    let client_ca = raw.tls_ca_cert_file.clone();
    match (raw.tls_cert_file.clone(), raw.tls_key_file.clone()) {
        (Some(certificate), Some(key)) => Ok(Some(TlsFiles { certificate, key, client_ca })),
        (None, None) if client_ca.is_none() => Ok(None),
        _ => Err("TLS needs both --tls-cert-file and --tls-key-file: set the missing one".to_string()),
    }
}

pub fn cluster_name(name: &str) -> Result<String, String> {
    text("the cluster name", name.to_string(), 1..=ClusterSettings::NAME_BYTES_MAX)
}

/// Returns this server's id, the initial members of its cluster, and this server's peer address.
fn initial_members(
    raw: &RawSettings,
    default: String,
) -> Result<(NodeId, BTreeMap<NodeId, String>, String), String> {
    let peer_listen =
        raw.peer_listen.clone().map(|given| address("--peer-listen", given, false)).transpose()?;
    if raw.join.is_some() && (raw.cluster.is_some() || raw.id.is_some() || raw.cluster_name.is_some()) {
        let error = "with --join, the server gets its id and the cluster name from the running \
                     cluster: remove --id, --cluster and --cluster-name";
        return Err(error.to_string());
    }
    let members = match raw.cluster.clone() {
        Some(members) => members.into_map(),
        // The only initial member needs no address, because nobody has to connect to it yet.
        None => BTreeMap::from([(raw.id.unwrap_or(1), String::new())]),
    };
    let names = members.keys().map(u64::to_string).collect::<Vec<_>>().join(", ");
    let id = match (raw.id, members.len()) {
        (Some(id), _) => id,
        (None, 1) => *members.keys().next().expect("there is one"),
        (None, _) => {
            return Err(format!(
                "the cluster has several members and this server has no id: set --id to one of {names}"
            ));
        }
    };
    number("--id", id, 1..=u64::MAX)?;
    if !members.contains_key(&id) {
        return Err(format!(
            "id {id} is not a member of the cluster ({names}): fix --id, or fix --cluster on all members"
        ));
    }
    let peer_listen = match (peer_listen, members.len()) {
        (Some(given), _) => given,
        (None, 1) => default,
        (None, _) => {
            return Err(
                "the other members need an address to connect to: set --peer-listen HOST:PORT".to_string()
            );
        }
    };
    Ok((NodeId(id), members.into_iter().map(|(id, address)| (NodeId(id), address)).collect(), peer_listen))
}

/// Returns the addresses in `--join` or `--peers`, and the one that this server advertises.
fn contacts(raw: &RawSettings, peer_listen: &str) -> Result<(Vec<String>, Option<String>), String> {
    let list = |flag, given: &[String]| -> Result<Vec<String>, String> {
        given.iter().map(|given| address(flag, given.clone(), false)).collect()
    };
    let advertise = raw.advertise.clone().map(|given| address("--advertise", given, false)).transpose()?;
    let Some(peers) = &raw.peers else {
        // A server with --join never bootstraps a cluster anyway.
        if raw.no_new_cluster && raw.join.as_ref().is_none_or(Vec::is_empty) {
            return Err("--no-new-cluster works only with --peers or --join: remove it, or list the peers"
                .to_string());
        }
        return Ok((list("--join", raw.join.as_deref().unwrap_or_default())?, advertise));
    };
    if raw.join.is_some() || raw.cluster.is_some() || raw.id.is_some() {
        return Err(
            "--peers conflicts with the other membership flags: remove --join, --id and --cluster".into()
        );
    }
    let peers = list("--peers", peers)?;
    let own = advertise.unwrap_or_else(|| peer_listen.to_string());
    if !peers.contains(&own) {
        return Err(format!(
            "--peers is missing this server's address {own}: list all servers, or fix --advertise"
        ));
    }
    // A single server couldn't tell a lost disk from its first start.
    if peers.len() < 2 || peers.iter().collect::<BTreeSet<_>>().len() < peers.len() {
        return Err("--peers needs two or more servers: list each server once".to_string());
    }
    Ok((peers, Some(own)))
}

/// Validates `--for-split` and `--standby`.
fn purpose(raw: &RawSettings) -> Result<MemberPurpose, String> {
    match (raw.for_split, raw.standby) {
        (false, false) => Ok(MemberPurpose::Voter),
        (true, false) => Ok(MemberPurpose::Split { at: None }),
        (true, true) => Err("a standby can't take part in a split: remove --standby or --for-split".into()),
        (false, true) if raw.join.is_some() => Ok(MemberPurpose::Standby),
        (false, true) => {
            Err("--standby works only with --join: add the peer address of a member, or remove \
                              --standby if you have promoted this server"
                .into())
        }
    }
}

/// Validates `--shard`. A server that bootstraps a cluster always belongs to shard 0.
fn shard(raw: &RawSettings) -> Result<Option<ShardId>, String> {
    if raw.join.is_none() && (raw.for_split || raw.shard.is_some_and(|shard| shard != 0)) {
        return Err("--for-split and --shard work only with --join: add the peer address of a member".into());
    }
    let first_slot = |shard| Slot::new(shard).ok_or("--shard is too high: use a slot from 0 to 16383");
    Ok(raw.shard.map(first_slot).transpose()?.map(ShardId))
}

/// Returns the cluster's secrets. Without a secret, anyone who can reach a member could join the
/// cluster and read all data. So a secret is required, unless all members are on loopback addresses
/// and clients need no password.
fn cluster_secrets(
    raw: &RawSettings,
    members: &BTreeMap<NodeId, String>,
    peer_listen: &str,
    has_password: bool,
) -> Result<Vec<String>, String> {
    let given = secret("secret", raw.secret.as_deref(), raw.secret_file.as_deref(), secrets::parse)?;
    match (given, exposed(members, peer_listen)) {
        (Some(given), _) => Ok(given),
        (None, None) if !has_password => Ok(Vec::new()),
        // Nobody else knows a random secret, so nobody can join.
        (None, None) if members.len() == 1 && raw.join.is_none() && raw.peers.is_none() => {
            Ok(vec![login::random_hex::<32>()])
        }
        (None, None) => {
            Err("without a secret, any local user could join the cluster and bypass the password: set \
             --secret-file to a file with the same secret on all members"
                .to_string())
        }
        (None, Some(exposed)) => Err(format!(
            "other machines can reach {exposed}: set --secret-file to a file with the same secret on all \
             members"
        )),
    }
}

/// Returns the `default` user's initial password, which follows its file.
fn password(raw: &RawSettings) -> Result<Option<Reloaded<String>>, String> {
    let given = raw.password.clone();
    let file = raw.password_file.clone();
    if given.is_none() && file.is_none() {
        return Ok(None);
    }
    let files = Vec::from_iter(file.clone());
    let load = move |_| {
        let password = secret("password", given.as_deref(), file.as_deref(), login::password)?;
        let setting = if file.is_some() { "--password-file" } else { "the password" };
        text(setting, password.unwrap_or_default(), 1..=PASSWORD_BYTES_MAX)
    };
    Reloaded::follow("password", files, load).map(Some)
}

/// Returns the password or secret `name`: either `given` or the contents of `file`.
fn secret<T>(
    name: &str,
    given: Option<&str>,
    file: Option<&Path>,
    parse: fn(&str) -> Result<T, String>,
) -> Result<Option<T>, String> {
    match (given, file) {
        (Some(_), Some(_)) => Err(format!(
            "{name} (or PONTOON_{}) and --{name}-file are both set: remove one of them",
            name.to_uppercase()
        )),
        (Some(given), None) => {
            parse(given).map(Some).map_err(|reason| format!("cannot use the {name}: {reason}"))
        }
        (None, Some(path)) => {
            login::read(path, parse).map(Some).map_err(|error| format!("--{name}-file: {error}"))
        }
        (None, None) => Ok(None),
    }
}

/// Describes a peer address that other machines can reach, for an error message.
fn exposed(members: &BTreeMap<NodeId, String>, peer_listen: &str) -> Option<String> {
    if !members::is_loopback(peer_listen) {
        return Some(format!("--peer-listen {peer_listen}"));
    }
    let is_exposed = |address: &String| !address.is_empty() && !members::is_loopback(address);
    let (id, address) = members.iter().find(|(_, address)| is_exposed(address))?;
    Some(format!("member {id} at {address}"))
}

fn ticks(raw: &RawSettings, heartbeat: u32, election: u32) -> Result<(u32, u32), String> {
    let heartbeat =
        number("--heartbeat-ticks", raw.heartbeat_ticks.unwrap_or(heartbeat.into()), 1..=1_000)? as u32;
    let election =
        number("--election-ticks", raw.election_ticks.unwrap_or(election.into()), 2..=10_000)? as u32;
    if election < 2 * heartbeat {
        return Err(format!(
            "--election-ticks is {election}, less than twice --heartbeat-ticks ({heartbeat}): raise it, or \
             one late heartbeat can trigger an election"
        ));
    }
    Ok((heartbeat, election))
}

/// Validates a `host:port`. `any_port` allows port 0, with which the system chooses a free port.
fn address(setting: &str, value: String, any_port: bool) -> Result<String, String> {
    match Address::parse(&value) {
        Some(Address { port, .. }) if port > 0 || any_port => Ok(value),
        _ => Err(format!("{setting} {value:?} isn't an address: use HOST:PORT, such as 127.0.0.1:7001")),
    }
}

fn text(setting: &str, value: String, length: RangeInclusive<usize>) -> Result<String, String> {
    if length.contains(&value.len()) {
        Ok(value)
    } else {
        let (min, max) = length.into_inner();
        Err(format!("{setting} has {} bytes: the length must be from {min} to {max}", value.len()))
    }
}

fn span(
    setting: &str,
    given: Option<HumanDuration>,
    default: Duration,
    range_ms: RangeInclusive<u64>,
) -> Result<Duration, String> {
    let given = given.map_or(default, |span| span.0);
    let ms = u64::try_from(given.as_millis()).unwrap_or(u64::MAX);
    within(setting, ms, range_ms, " ms").map(Duration::from_millis)
}

fn size(
    setting: &str,
    given: Option<ByteSize>,
    default: u64,
    range: RangeInclusive<u64>,
) -> Result<u64, String> {
    within(setting, given.map_or(default, |size| size.0), range, " bytes")
}

fn number(setting: &str, value: u64, range: RangeInclusive<u64>) -> Result<u64, String> {
    within(setting, value, range, "")
}

fn network_threads(count: u64) -> Result<NonZero<usize>, String> {
    let count = number("--network-threads", count, 1..=64)?;
    Ok(NonZero::new(count as usize).expect("the range starts at 1"))
}

fn within(setting: &str, value: u64, range: RangeInclusive<u64>, unit: &str) -> Result<u64, String> {
    if range.contains(&value) {
        Ok(value)
    } else {
        let (min, max) = range.into_inner();
        Err(format!("{setting} is {value}{unit}: it must be from {min} to {max}{unit}"))
    }
}
