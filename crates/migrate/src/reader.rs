//! Reads keys from a Redis or Pontoon server using ordinary, pipelined commands.

mod commands;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    time::{Duration, Instant, UNIX_EPOCH},
};

use bytes::{Bytes, BytesMut};
use pontoon_cli_support::{
    args::ClientArgs,
    remote::{
        client::{Prefer, ShardClient, Unanswered},
        connection::{Connection, ConnectionError},
        import::Status,
        info::{Row, ask_all},
        shards::{self, Shard},
    },
    terminal::failure::Failure,
};
use pontoon_kv::ValueType;
use pontoon_resp::{ErrorCode, Protocol, Reply, ReplyParser, cluster::SlotRange, encode, encode_request};

pub(crate) use self::commands::CommandInfo;
use crate::source::{
    Source,
    product::{Product, info_fields},
};

/// Time limit for each reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a new cluster to elect a leader and get its id.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// A pipeline ends after this many bytes of requests. They must fit into the sockets' buffers,
/// because a server may stop reading until its replies are read.
const PIPELINE_BYTES: usize = 32 << 10;
/// Number of keys that each `SCAN` asks for.
const SCAN_COUNT: &str = "500";

/// A request: the command's name, and its arguments.
pub type Words = Vec<Bytes>;

type Connected = Result<Reader, Failure>;

/// A connection to either side of a migration.
pub(crate) struct Reader {
    /// The server's name in messages.
    pub(crate) name: String,
    side: Side,
    database: u64,
    /// Whether the server knows `PEXPIRETIME` (Redis 7.0). Otherwise, expiries are estimates.
    pub(crate) has_exact_expiries: bool,
    /// Whether the server knows `HPEXPIRETIME` (Redis 7.4, Valkey 9).
    pub(crate) has_field_expiries: bool,
    /// Whether the server knows `SPEXPIRETIME` (Redis 8.12).
    pub(crate) has_member_expiries: bool,
}

enum Side {
    Source(Connection),
    Pontoon(ShardClient),
    /// A state in this process, and its Unix time in milliseconds.
    Local(Execute, i64),
}

/// Executes a read on a state in this process.
pub(crate) type Execute = Box<dyn FnMut(&[Bytes]) -> Result<Reply, Failure> + Send>;

/// The type and the expiry of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) kind: ReportedType,
    /// Unix time in ms.
    pub(crate) expiry: Option<i64>,
}

/// A server's reply to `TYPE` for an existing key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReportedType {
    Native(ValueType),
    /// A Kvrocks bitmap, which is a string in Redis and Pontoon.
    Bitmap,
    /// The name of a type that Pontoon doesn't support, such as a module's.
    Foreign(String),
}

impl ReportedType {
    fn parse(name: &str) -> ReportedType {
        match ValueType::from_name(name) {
            Some(value_type) => ReportedType::Native(value_type),
            None if name == "bitmap" => ReportedType::Bitmap,
            None => ReportedType::Foreign(name.to_string()),
        }
    }

    /// Returns the type that the value has in Pontoon, or `None` if the type is foreign.
    pub(crate) fn value_type(&self) -> Option<ValueType> {
        match self {
            ReportedType::Native(value_type) => Some(*value_type),
            ReportedType::Bitmap => Some(ValueType::String),
            ReportedType::Foreign(_) => None,
        }
    }

    /// Returns the name of the type in Pontoon, or the server's own name for a foreign type.
    pub(crate) fn name(&self) -> &str {
        match self {
            ReportedType::Native(value_type) => value_type.name(),
            ReportedType::Bitmap => ValueType::String.name(),
            ReportedType::Foreign(name) => name,
        }
    }
}

impl Reader {
    pub(crate) fn of_source(source: &Source) -> Result<Reader, Failure> {
        let connection =
            source.connect().map_err(|error| Failure::new(format_args!("cannot use {source}: {error}")))?;
        let mut reader = Reader::new(source.to_string(), Side::Source(connection));
        reader.has_exact_expiries = !is_unknown(&reader.try_call(words(&["PEXPIRETIME", "key"]))?);
        let probe = words(&["HPEXPIRETIME", "key", "FIELDS", "1", "field"]);
        reader.has_field_expiries = !is_unknown(&reader.try_call(probe)?);
        let probe = words(&["SPEXPIRETIME", "key", "MEMBERS", "1", "member"]);
        reader.has_member_expiries = !is_unknown(&reader.try_call(probe)?);
        Ok(reader)
    }

    /// Connects to each shard of a cluster.
    pub(crate) fn of_shards(client: &ClientArgs) -> Result<Vec<(Shard, Connected)>, Failure> {
        let access = client.pinned_access()?;
        let discovered = shards::discover(ask_all(client.servers.clone(), &access), &access)?;
        Ok(shards::in_parallel(discovered, |(shard, rows)| {
            let reader = Reader::of_shard(&shard, rows);
            (shard, reader)
        }))
    }

    /// Connects to the leader if possible, because its reads are the quickest.
    fn of_shard(shard: &Shard, servers: Vec<Row>) -> Connected {
        let mut client = ShardClient::preferring(Prefer::Leader, &servers, shard.access.clone());
        let connected = match servers.iter().any(|(_, info)| info.is_ok()) {
            true => client.retry(REPLY_TIMEOUT, ELECTION_TIMEOUT, |_| Ok(())),
            false => Err(Unanswered::of(servers)),
        };
        connected.map_err(|round| Failure::new(round.summary()))?;
        Ok(Reader::new("Pontoon".to_string(), Side::Pontoon(client)))
    }

    pub(crate) fn of_local(execute: Execute, unix_ms: i64) -> Reader {
        Reader::new("the archived state".to_string(), Side::Local(execute, unix_ms))
    }

    /// The Unix time in milliseconds of a state whose clock stands still.
    pub(crate) fn frozen_ms(&self) -> Option<i64> {
        if let Side::Local(_, unix_ms) = self.side { Some(unix_ms) } else { None }
    }

    fn new(name: String, side: Side) -> Reader {
        Reader {
            name,
            side,
            database: 0,
            has_exact_expiries: true,
            has_field_expiries: true,
            has_member_expiries: false,
        }
    }

    /// Sends all requests, and hands each reply to `take` with the request's index.
    pub(crate) fn pipeline(
        &mut self,
        requests: impl IntoIterator<Item = Words>,
        mut take: impl FnMut(usize, Reply) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if let Side::Local(execute, _) = &mut self.side {
            let mut requests = requests.into_iter().enumerate();
            return requests.try_for_each(|(index, request)| take(index, as_resp2(&execute(&request)?)?));
        }
        let mut requests = requests.into_iter().peekable();
        let mut index = 0;
        while requests.peek().is_some() {
            let mut encoded = BytesMut::new();
            let mut starts = Vec::new();
            while encoded.len() < PIPELINE_BYTES
                && let Some(request) = requests.next()
            {
                starts.push(encoded.len());
                encode_request(&request, &mut encoded);
            }
            for (at, start) in starts.into_iter().enumerate() {
                take(index, self.receive(&encoded[start..], at > 0)?)?;
                index += 1;
            }
        }
        Ok(())
    }

    /// Returns the reply to the first of these requests. If a Pontoon server fails, sends all of
    /// them to the next one, which is safe because they are reads.
    fn receive(&mut self, unanswered: &[u8], are_sent: bool) -> Result<Reply, Failure> {
        let lost = |reason: &dyn Display| {
            Failure::new(format_args!("lost the connection to {}: run this again ({reason})", self.name))
        };
        match &mut self.side {
            Side::Source(connection) => {
                let deadline = Instant::now() + REPLY_TIMEOUT;
                let sent = if are_sent { Ok(()) } else { connection.send_encoded(unanswered, deadline) };
                sent.and_then(|()| connection.receive(deadline)).map_err(|error| lost(&error))
            }
            Side::Pontoon(client) => {
                let reply = client.retry(REPLY_TIMEOUT, REPLY_TIMEOUT, |mut attempt| {
                    if attempt.is_new {
                        select(attempt.connection, self.database, attempt.deadline)?;
                    }
                    if attempt.is_new || !are_sent {
                        attempt.send(unanswered)?;
                    }
                    attempt.receive()
                });
                reply.map_err(|round| lost(&round))
            }
            Side::Local(..) => unreachable!("a local state has no connection"),
        }
    }

    /// Pipelines requests and collects all replies in memory, so the replies should be small.
    pub(crate) fn replies(
        &mut self,
        requests: impl IntoIterator<Item = Words>,
    ) -> Result<Vec<Reply>, Failure> {
        let mut replies = Vec::new();
        self.pipeline(requests, |_, reply| {
            replies.push(reply);
            Ok(())
        })?;
        Ok(replies)
    }

    /// Sends one request and returns its reply, even if that is an error.
    pub(crate) fn try_call(&mut self, request: Words) -> Result<Reply, Failure> {
        Ok(self.replies([request])?.remove(0))
    }

    /// Sends one request and treats an error reply as a failure.
    fn call(&mut self, request: &[&str]) -> Result<Reply, Failure> {
        match self.try_call(words(request))? {
            error @ Reply::Error(_) => Err(self.unexpected(request[0], &error)),
            reply => Ok(reply),
        }
    }

    /// Returns the failure for a reply that is an error, or has the wrong form.
    pub(crate) fn unexpected(&self, command: &str, reply: &Reply) -> Failure {
        let name = &self.name;
        Failure::new(match reply {
            Reply::Error(error) if ErrorCode::NoPerm.begins(error) => {
                format!(
                    "{name} rejected {command}: grant the user +@read +@connection +info +function|list \
                     ~* ({error})"
                )
            }
            Reply::Error(error) => format!("{name} rejected {command}: {error}"),
            _ => format!("{name} sent an unexpected reply to {command}"),
        })
    }

    /// Returns the fields of `INFO`, or of one of its sections.
    pub(crate) fn info(&mut self, section: &str) -> Result<BTreeMap<String, String>, Failure> {
        Ok(info_fields(&self.info_text(section)?))
    }

    fn info_text(&mut self, section: &str) -> Result<String, Failure> {
        let text = text(self.call(&["INFO", section])?).unwrap_or_default();
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    pub(crate) fn product(&mut self) -> Result<Product, Failure> {
        Ok(Product::of(&self.info("server")?))
    }

    /// Returns the number of keys in each database that has any, in database 0, and in those that are
    /// `named`. Unless some are named, fails if the server doesn't list them in a known form.
    pub(crate) fn databases(&mut self, named: &[u64]) -> Result<BTreeMap<u64, u64>, Failure> {
        let mut listed = self.listed_databases()?;
        if listed.as_ref().is_some_and(BTreeMap::is_empty) && self.has_keys()? {
            // The key may be new.
            listed = self.listed_databases()?.filter(|listed| !listed.is_empty());
        }
        if listed.is_none() && named.is_empty() {
            return Err(Failure::new(format_args!(
                "{} doesn't list its databases in INFO keyspace as Redis does: name them with --databases",
                self.name
            )));
        }
        let mut databases = listed.unwrap_or_default();
        databases.entry(0).or_default();
        for database in named {
            if !databases.contains_key(database) && self.has_database(*database)? {
                databases.insert(*database, 0);
            }
        }
        Ok(databases)
    }

    fn has_database(&mut self, database: u64) -> Result<bool, Failure> {
        let selects = [database, self.database].map(|number| words(&["SELECT", &number.to_string()]));
        Ok(!matches!(&self.replies(selects)?[0], Reply::Error(error) if error.contains("out of range")))
    }

    /// Returns `None` if a database's line has an unknown form.
    fn listed_databases(&mut self) -> Result<Option<BTreeMap<u64, u64>>, Failure> {
        let parse = |line: &str| {
            let (number, counts) = line.split_once(":keys=")?;
            Some((number.parse().ok()?, counts.split(',').next()?.parse().ok()?))
        };
        Ok(self
            .info_text("keyspace")?
            .lines()
            .filter_map(|line| line.strip_prefix("db"))
            .map(parse)
            .collect())
    }

    /// Whether another product has keys in the selected database. Pontoon's counts may lag.
    fn has_keys(&mut self) -> Result<bool, Failure> {
        Ok(matches!(self.side, Side::Source(_))
            && !self.is_pontoon()?
            && !self.scan(&mut Some("0".into()))?.is_empty())
    }

    /// Returns Pontoon's import, if one is open.
    pub(crate) fn open_import(&mut self) -> Result<Option<Status>, Failure> {
        Ok(Status::from_reply(self.call(&["IMPORT", "STATUS"])?).filter(Status::is_open))
    }

    pub(crate) fn is_pontoon(&mut self) -> Result<bool, Failure> {
        Ok(self.info("server")?.contains_key("pontoon_version"))
    }

    /// Whether the server is a part of a Redis Cluster, or of a sharded Pontoon cluster.
    pub(crate) fn is_shard(&mut self) -> Result<bool, Failure> {
        // Pontoon can be in cluster mode with one shard, and its proxy hides that it has several.
        if self.is_pontoon()? {
            return Ok(self
                .info("raft")?
                .get("raft_slots")
                .is_some_and(|slots| *slots != SlotRange::ALL.to_string()));
        }
        Ok(self.info("cluster")?.get("cluster_enabled").is_some_and(|enabled| enabled == "1"))
    }

    pub(crate) fn select(&mut self, database: u64) -> Result<(), Failure> {
        if database != self.database {
            self.call(&["SELECT", &database.to_string()])?;
            self.database = database;
        }
        Ok(())
    }

    /// Returns the next batch of keys and advances the cursor, which starts at `"0"` and becomes
    /// `None` at the end. A key may be returned more than once.
    pub(crate) fn scan(&mut self, cursor: &mut Option<String>) -> Result<Vec<Bytes>, Failure> {
        let Some(from) = cursor.take() else { return Ok(Vec::new()) };
        let reply = self.call(&["SCAN", &from, "COUNT", SCAN_COUNT])?;
        let (next, keys) = scanned(reply).ok_or_else(|| self.unexpected("SCAN", &Reply::Nil))?;
        *cursor = next.map(|next| String::from_utf8_lossy(&next).into_owned());
        Ok(BTreeSet::from_iter(keys).into_iter().collect())
    }

    /// Returns each key's type and expiry time, or `None` for a missing key.
    pub(crate) fn heads(&mut self, keys: &[Bytes]) -> Result<Vec<Option<Head>>, Failure> {
        let command = if self.has_exact_expiries { "PEXPIRETIME" } else { "PTTL" };
        let requests = keys.iter().flat_map(|key| [on_key("TYPE", key, &[]), on_key(command, key, &[])]);
        let replies = self.replies(requests)?;
        let base_ms = if self.has_exact_expiries { 0 } else { now_ms() };
        let head = |pair: &[Reply]| match pair {
            [Reply::Status(kind), Reply::Integer(ms)] => {
                let expiry = (*ms >= 0).then(|| ms.saturating_add(base_ms));
                Ok((kind != "none" && *ms != -2).then(|| Head { kind: ReportedType::parse(kind), expiry }))
            }
            [Reply::Status(_), reply] => Err(self.unexpected(command, reply)),
            _ => Err(self.unexpected("TYPE", &pair[0])),
        };
        replies.chunks(2).map(head).collect()
    }

    /// Returns the source code of each function library, keyed by name.
    pub(crate) fn libraries(&mut self) -> Result<Libraries, Failure> {
        match self.try_call(words(&LIST_LIBRARIES))? {
            // The command may have been renamed.
            reply if is_unknown(&reply) && !self.counts_libraries() => Ok(BTreeMap::new()),
            reply @ Reply::Array(_) => {
                libraries(reply).ok_or_else(|| self.unexpected("FUNCTION LIST", &Reply::Nil))
            }
            reply => Err(self.unexpected("FUNCTION LIST", &reply)),
        }
    }

    /// Whether `INFO` shows that the server has function libraries.
    fn counts_libraries(&mut self) -> bool {
        let memory = self.info("memory").unwrap_or_default();
        memory.get("number_of_libraries").is_some_and(|count| count != "0")
    }
}

/// Returns a reply in the form in which a connection would deliver it.
fn as_resp2(reply: &Reply) -> Result<Reply, Failure> {
    let mut encoded = BytesMut::new();
    encode(reply, Protocol::Resp2, &mut encoded);
    Ok(ReplyParser::default().parse(&mut encoded).map_err(Failure::new)?.expect("the reply is complete"))
}

pub(crate) const LIST_LIBRARIES: [&str; 3] = ["FUNCTION", "LIST", "WITHCODE"];

/// The code of each function library, by its name.
pub(crate) type Libraries = BTreeMap<Bytes, Bytes>;

/// Parses the reply to [`LIST_LIBRARIES`].
pub(crate) fn libraries(reply: Reply) -> Option<Libraries> {
    let library = |library| {
        let mut fields = fields(match library {
            Reply::Map(pairs) => Reply::Array(pairs.into_iter().flat_map(<[Reply; 2]>::from).collect()),
            library => library,
        })?;
        Some((text(fields.remove("library_name")?)?, text(fields.remove("library_code")?)?))
    };
    array(reply)?.into_iter().map(library).collect()
}

pub(crate) fn select(
    connection: &mut Connection,
    database: u64,
    deadline: Instant,
) -> Result<(), ConnectionError> {
    match connection.call(&["SELECT", &database.to_string()], deadline)? {
        Reply::Error(error) => Err(ConnectionError::Refused(error.into_owned())),
        _ => Ok(()),
    }
}

pub(crate) fn is_unknown(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(error) if ErrorCode::UnknownCommand.begins(error))
}

/// Returns this machine's Unix time in ms.
pub(crate) fn now_ms() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64
}

pub(crate) fn words(texts: &[&str]) -> Words {
    texts.iter().map(|text| Bytes::copy_from_slice(text.as_bytes())).collect()
}

/// Returns a request. `command` may include a subcommand.
pub fn on_key(command: &'static str, key: &Bytes, rest: &[&[u8]]) -> Words {
    let rest = rest.iter().map(|word| Bytes::copy_from_slice(word));
    command.split(' ').map(Bytes::from).chain([key.clone()]).chain(rest).collect()
}

/// Returns an option followed by the number of its values, and the values.
pub(crate) fn counted(option: &'static str, values: Vec<Bytes>) -> Words {
    [vec![option.into(), values.len().to_string().into()], values].concat()
}

/// Returns a string or a number as text.
pub(crate) fn text(value: Reply) -> Option<Bytes> {
    match value {
        Reply::Bytes(text) | Reply::Verbatim(text) => Some(text),
        Reply::Ok => Some("OK".into()),
        Reply::Status(text) => Some(text.into_owned().into()),
        Reply::Integer(number) => Some(number.to_string().into()),
        _ => None,
    }
}

pub(crate) fn array(value: Reply) -> Option<Vec<Reply>> {
    if let Reply::Array(values) = value { Some(values) } else { None }
}

pub(crate) fn texts(value: Reply) -> Option<Vec<Bytes>> {
    array(value)?.into_iter().map(text).collect()
}

/// Parses an array of names and values.
pub(crate) fn fields(value: Reply) -> Option<BTreeMap<String, Reply>> {
    let mut values = array(value)?.into_iter();
    let mut fields = BTreeMap::new();
    while let Some(name) = values.next() {
        fields.insert(String::from_utf8_lossy(&text(name)?).into_owned(), values.next()?);
    }
    Some(fields)
}

/// Parses the reply to a scan: the next cursor unless the scan has ended, and the elements.
pub(crate) fn scanned(reply: Reply) -> Option<(Option<Bytes>, Vec<Bytes>)> {
    let [cursor, elements] = array(reply)?.try_into().ok()?;
    Some((Some(text(cursor)?).filter(|cursor| cursor != "0"), texts(elements)?))
}

/// Returns a key for a message: in quotes, escaped, and shortened.
pub fn quoted(key: &[u8]) -> String {
    const BYTES_MAX: usize = 100;
    let ellipsis = if key.len() > BYTES_MAX { "..." } else { "" };
    format!("\"{}\"{ellipsis}", key[..key.len().min(BYTES_MAX)].escape_ascii())
}
