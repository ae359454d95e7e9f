//! The key browser: pages of keys and of values, read with the permissions of the console's user.

mod scan;
mod summary;

use bytes::Bytes;
use hyper::StatusCode;
use pontoon_kv::{Command, Database, Slot, ValueType, acl::User, glob::matches, json::Node, registry};
use pontoon_replica::Answer;
use pontoon_resp::{Reply, cluster::SlotRange, format_double};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value as Json, json};

use self::scan::Scan;
pub(super) use self::summary::summarize;
use super::Refusal;
use crate::{
    client::permissions,
    core::CoreHandle,
    net::text::{escape, unescape},
};

/// Number of keys or elements on a page. A scan may return a few more.
const PAGE_LEN: usize = 100;
/// Maximum total size of the elements on a page.
/// Tested by `cli/tests/console.rs: a_page_of_large_elements_is_short_and_marks_truncation`.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// A search for a rare prefix returns after this many `SCAN`s, each of at most this many keys.
const SCANS_MAX: usize = 20;
const SCAN_COUNT_MAX: usize = 1_000;
/// Page size for string values. Longer keys and elements are truncated to this length.
const TEXT_BYTES_MAX: usize = 4_096;
/// JSON of up to this length is neither paged nor truncated, so that the page can format it.
const JSON_BYTES_MAX: usize = 64 << 10;

/// The body of a request. Texts are [escaped](escape).
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Query {
    database: u8,
    /// The key, or the prefix of the keys to list.
    key: String,
    /// Restricts a scan to the keys of this type, named as in the reply to `TYPE`.
    #[serde(rename = "type")]
    type_name: Option<String>,
    /// The `next` of the previous page. `None` for the first page.
    cursor: Option<String>,
}

pub(super) struct Browser<'a> {
    core: &'a CoreHandle,
    user: &'a User,
    database: Database,
    key: Bytes,
    value_type: Option<ValueType>,
    cursor: Option<String>,
}

/// A part of a value. Each row is an array.
struct Page {
    rows: Vec<Reply>,
    /// The cursor of the next page.
    next: Option<String>,
}

impl Page {
    fn bytes(&self) -> usize {
        self.rows.iter().map(bytes_of).sum()
    }
}

impl<'a> Browser<'a> {
    pub(super) fn new(core: &'a CoreHandle, user: &'a User, query: Query) -> Result<Browser<'a>, Refusal> {
        let database = Database::new(query.database).ok_or_else(|| malformed("There's no such database."))?;
        let known =
            |name: String| ValueType::from_name(&name).ok_or_else(|| malformed("There's no such type."));
        let value_type = query.type_name.map(known).transpose()?;
        Ok(Browser {
            core,
            user,
            database,
            key: unescape(&query.key).into(),
            value_type,
            cursor: query.cursor,
        })
    }

    /// Returns the next keys that have the prefix and the type, and that the user may read.
    pub(super) async fn list(&self) -> Result<Json, Refusal> {
        let mut scan = Scan::new(self, 1)?;
        let mut keys = Vec::new();
        let mut scanned = 0;
        for _ in 0..SCANS_MAX {
            // The more keys were skipped so far, the more are needed to fill the page.
            let count = ((PAGE_LEN - keys.len()) * (scanned + 1) / (keys.len() + 1)).min(SCAN_COUNT_MAX);
            keys.extend(scan.advance(count).await?);
            scanned += count;
            if scan.should_reply() || keys.len() >= PAGE_LEN {
                break;
            }
        }
        keys.sort();
        let types = self.read_each(keys.iter().map(|key| ("type", key))).await?;
        let lifetimes = self.read_each(keys.iter().map(|key| ("pttl", key))).await?;
        let sizes = self.read_each(types.iter().map(parse_type).map(size_command).zip(&keys)).await?;
        let row = |(at, key): (usize, &Bytes)| {
            let mut row = key_row(key, &types[at], &sizes[at]);
            row["ttl_ms"] = lifetimes[at].clone();
            row
        };
        let rows: Json = keys.iter().enumerate().map(row).collect();
        Ok(json!({ "keys": rows, "covered": scan.covered(), "next": scan.next_cursor() }))
    }

    /// Returns a page of the key's value, as `rows` of texts.
    pub(super) async fn value(&self) -> Result<Json, Refusal> {
        if !permissions::readable_patterns(self.user).iter().any(|pattern| matches(pattern, &self.key)) {
            return Err(Refusal::forbidden("You don't have permission to read this key."));
        }
        let slot = Slot::of(&self.key);
        if !self.own_slots()?.contains(slot) {
            return Err(other_shard(slot));
        }
        let kind = to_json(self.on_key("type", &[]).await?);
        let value_type = parse_type(&kind);
        let [ttl_ms, size] = ["pttl", size_command(value_type)].map(|name| (name, &self.key));
        let figures = self.read_each([ttl_ms, size].into_iter()).await?;
        let Page { rows, next } = self.page(value_type.ok_or_else(no_key)?).await?;
        let rows: Json = rows.into_iter().map(to_json).collect();
        let groups = if value_type == Some(ValueType::Stream) { self.groups().await } else { None };
        Ok(
            json!({ "type": kind, "ttl_ms": figures[0], "size": figures[1], "rows": rows, "next": next, "groups": groups }),
        )
    }

    async fn page(&self, value_type: ValueType) -> Result<Page, Refusal> {
        match value_type {
            ValueType::String => self.string().await,
            ValueType::Hash => longest_page(|len| self.scan("hscan", 2, len)).await,
            ValueType::List => longest_page(|len| self.range("lrange", &[], len)).await,
            ValueType::Set => longest_page(|len| self.scan("sscan", 1, len)).await,
            ValueType::SortedSet => longest_page(|len| self.range("zrange", &["WITHSCORES"], len)).await,
            ValueType::Stream => longest_page(|len| self.stream(len)).await,
            ValueType::Json => longest_page(|len| self.document(len)).await,
            ValueType::Bloom => self.bloom_filter().await,
        }
    }

    async fn string(&self) -> Result<Page, Refusal> {
        let start = self.offset()?;
        let range = [start, start + JSON_BYTES_MAX].map(|offset| offset.to_string());
        let Reply::Bytes(mut text) = self.on_key("getrange", &[&range[0], &range[1]]).await? else {
            return Ok(Page { rows: Vec::new(), next: None });
        };
        // End the page on a UTF-8 character boundary.
        let begins_character = |at: &usize| text.get(*at).is_some_and(|byte| byte & 0xc0 != 0x80);
        let end = (TEXT_BYTES_MAX - 3..=TEXT_BYTES_MAX).rfind(begins_character).unwrap_or(TEXT_BYTES_MAX);
        let next = is_too_long(&text).then(|| {
            text.truncate(end);
            (start + end).to_string()
        });
        Ok(Page { rows: vec![Reply::Array(vec![Reply::Integer(start as i64), Reply::Bytes(text)])], next })
    }

    /// Reads elements by their position. Each row begins with that position.
    async fn range(&self, name: &str, options: &[&str], len: usize) -> Result<Page, Refusal> {
        let start = self.offset()?;
        let range = [start, start + len].map(|offset| offset.to_string());
        let words = [&[range[0].as_str(), range[1].as_str()][..], options].concat();
        let elements = flatten(self.on_key(name, &words).await?);
        let rows = elements.chunks_exact(1 + options.len());
        let next = (rows.len() > len).then(|| (start + len).to_string());
        let numbered = |(row, at): (&[Reply], i64)| Reply::Array([&[Reply::Integer(at)], row].concat());
        Ok(Page { rows: rows.take(len).zip(start as i64..).map(numbered).collect(), next })
    }

    /// Reads children of a document's root. A row has a path, and its value as JSON. The cursor is
    /// `CHILD/ROW`, because a large child has several rows.
    async fn document(&self, len: usize) -> Result<Page, Refusal> {
        let cursor = self.cursor.as_deref().unwrap_or("0/0").split_once('/').ok_or_else(invalid_cursor)?;
        let (start, skipped) = (parse_offset(cursor.0)?, parse_offset(cursor.1)?);
        let mut text = self.json_at(&format!("$[{start}:{}]", start + len + 1)).await?;
        let mut first = start;
        // Only an array has slices.
        if text == "[]" {
            text = self.json_at(".").await?;
            first = 0;
        }
        let row = |(path, node): (String, Node)| {
            Reply::Array(vec![Reply::Bytes(path.into()), Reply::Bytes(Bytes::copy_from_slice(node.text()))])
        };
        let children = Node::new(&text).children().zip(first..).skip(start - first);
        let parts = children.flat_map(|(child, at)| {
            json_parts("$", child, at).enumerate().map(move |(number, part)| ((at, number), part))
        });
        let mut parts = parts.skip(skipped);
        let mut rows: Vec<_> = parts.by_ref().take(len).map(|(_, part)| row(part)).collect();
        if rows.is_empty() && (start, skipped) == (0, 0) {
            rows.push(row(("$".into(), Node::new(&text))));
        }
        Ok(Page { rows, next: parts.next().map(|((at, number), _)| format!("{at}/{number}")) })
    }

    async fn json_at(&self, path: &str) -> Result<Bytes, Refusal> {
        let Reply::Bytes(text) = self.on_key("json.get", &[path]).await? else { return Err(no_key()) };
        Ok(text)
    }

    /// Reads a filter's properties, because it can't list its items.
    async fn bloom_filter(&self) -> Result<Page, Refusal> {
        let fields = flatten(self.on_key("bf.info", &[]).await?);
        let rows = fields.chunks(2).filter(|pair| !pair.contains(&Reply::Nil));
        Ok(Page { rows: rows.map(|pair| Reply::Array(pair.to_vec())).collect(), next: None })
    }

    async fn scan(&self, name: &str, width: usize, len: usize) -> Result<Page, Refusal> {
        let words = [self.cursor.as_deref().unwrap_or("0"), "COUNT", &len.to_string()];
        let (next, elements) = split_scan(self.on_key(name, &words).await?);
        let rows = elements.chunks_exact(width).map(|row| Reply::Array(row.to_vec())).collect();
        Ok(Page { rows, next: (next != "0").then_some(next) })
    }

    /// Reads entries, the newest first. A row has the id, and a list of fields and values.
    async fn stream(&self, len: usize) -> Result<Page, Refusal> {
        let words = [self.cursor.as_deref().unwrap_or("+"), "-", "COUNT", &(len + 1).to_string()];
        let mut rows = flatten(self.on_key("xrevrange", &words).await?);
        let next = if rows.len() > len { rows.pop() } else { None };
        Ok(Page { rows, next: next.and_then(|entry| text_of(flatten(entry).into_iter().next()?)) })
    }

    /// The first groups of a stream, each with its oldest pending entries. `None`: the user may not
    /// see them.
    async fn groups(&self) -> Option<Vec<Json>> {
        const SHOWN_MAX: usize = 20;
        let command = self.command("xinfo", &["GROUPS".into(), self.key.clone()]).ok()?;
        let mut groups = Vec::new();
        for group in flatten(self.read(command).await.ok()?).into_iter().take(SHOWN_MAX) {
            let fields = flatten(group);
            let Some(Reply::Bytes(name)) = fields.get(1).cloned() else { continue };
            let words = [self.key.clone(), name, "-".into(), "+".into(), SHOWN_MAX.to_string().into()];
            let pending = match self.command("xpending", &words) {
                Ok(command) => self.read(command).await.ok().map(to_json),
                Err(_) => None,
            };
            let mut group = object(fields);
            group["oldest_pending"] = json!(pending);
            groups.push(group);
        }
        Some(groups)
    }

    fn offset(&self) -> Result<usize, Refusal> {
        parse_offset(self.cursor.as_deref().unwrap_or("0"))
    }

    /// The slots of the database's keys in this shard. Fails if it's pinned to another shard.
    fn own_slots(&self) -> Result<SlotRange, Refusal> {
        let members = self.core.members();
        match members.pins.get(self.database.number()) {
            None => Ok(members.slots),
            Some(pin) if members.slots.contains(pin) => Ok(SlotRange::ALL),
            Some(pin) => Err(other_shard(pin)),
        }
    }

    /// Creates a read, if the user may execute it.
    fn command(&self, name: &str, arguments: &[Bytes]) -> Result<Command, Refusal> {
        let spec = registry::find(name.as_bytes()).expect("the browser uses only commands that exist");
        let command = Command::new(spec, self.database, arguments).map_err(malformed)?;
        command.check(&self.core.limits()).map_err(malformed)?;
        assert!(command.is_read(), "the console changes nothing");
        self.user.permit(command).map_err(Refusal::forbidden)
    }

    /// Creates a read that takes only a key, or returns `None` if the user may not execute it.
    fn key_command(&self, name: &'static str, key: &Bytes) -> Option<Command> {
        match name.split_once(' ') {
            Some((name, subcommand)) => self.command(name, &[subcommand.into(), key.clone()]).ok(),
            None => self.command(name, std::slice::from_ref(key)).ok(),
        }
    }

    async fn on_key(&self, name: &str, words: &[&str]) -> Result<Reply, Refusal> {
        let words = words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes()));
        self.read(self.command(name, &[self.key.clone()].into_iter().chain(words).collect::<Vec<_>>())?).await
    }

    async fn read(&self, command: Command) -> Result<Reply, Refusal> {
        match executed(self.core.execute(vec![command]).await.remove(0))? {
            Reply::Error(error) => Err(malformed(error)),
            value => Ok(value),
        }
    }

    /// Executes commands that take only a key. The result of a command is `null` if the user may
    /// not execute it, or if the key has changed its type meanwhile.
    async fn read_each(
        &self,
        reads: impl Iterator<Item = (&'static str, &Bytes)>,
    ) -> Result<Vec<Json>, Refusal> {
        let commands: Vec<_> = reads.map(|(name, key)| self.key_command(name, key)).collect();
        let mut answers = self.core.execute(commands.iter().flatten().cloned().collect()).await.into_iter();
        let result = |command: &Option<Command>| match command.as_ref().and_then(|_| answers.next()) {
            Some(answer) => executed(answer).map(to_json),
            None => Ok(Json::Null),
        };
        commands.iter().map(result).collect()
    }
}

/// The reply to `IMPORT STATUS`. `None`: there was no import, or the user may not see it.
pub(super) async fn last_import(core: &CoreHandle, user: &User) -> Option<Json> {
    let browser = Browser::new(core, user, Query::default()).ok()?;
    let fields = flatten(browser.read(browser.command("import", &["STATUS".into()]).ok()?).await.ok()?);
    (!fields.is_empty()).then(|| object(fields))
}

/// Reads as many elements as fit on a page, by calling `read` with a number of elements. Their
/// sizes are unknown and 100 of them could take gigabytes, so this starts with one element and
/// grows tenfold per attempt.
async fn longest_page<F>(read: impl Fn(usize) -> F) -> Result<Page, Refusal>
where
    F: Future<Output = Result<Page, Refusal>>,
{
    let mut page = read(1).await?;
    for len in [PAGE_LEN / 10, PAGE_LEN] {
        if page.next.is_none() || 10 * page.bytes() > PAGE_BYTES_MAX {
            break;
        }
        match read(len).await {
            Ok(longer) if longer.bytes() <= PAGE_BYTES_MAX => page = longer,
            _ => break,
        }
    }
    Ok(page)
}

fn parse_offset(text: &str) -> Result<usize, Refusal> {
    text.parse::<u32>().map(|offset| offset as usize).map_err(|_| invalid_cursor())
}

/// Splits the child at position `at` of a JSON value into parts that are short enough to be shown
/// whole, each with its path.
fn json_parts<'t>(
    parent: &str,
    child: Node<'t>,
    at: usize,
) -> Box<dyn Iterator<Item = (String, Node<'t>)> + 't> {
    let path = match child.name() {
        [] => format!("{parent}[{at}]"),
        name => format!("{parent}[{}]", String::from_utf8_lossy(name)),
    };
    match child.is_container() && is_too_long(child.text()) {
        true => {
            Box::new(child.children().enumerate().flat_map(move |(at, child)| json_parts(&path, child, at)))
        }
        false => Box::new(std::iter::once((path, child))),
    }
}

/// Describes a key in a list. `size` is the result of its [`size_command`].
fn key_row(key: &Bytes, type_name: &Json, size: &Json) -> Json {
    json!({ "key": to_json(Reply::Bytes(key.clone())), "is_cut": is_too_long(key), "type": type_name, "size": size })
}

/// Whether a text has to be paged or truncated.
fn is_too_long(text: &[u8]) -> bool {
    let is_json = || text.len() <= JSON_BYTES_MAX && serde_json::from_slice::<IgnoredAny>(text).is_ok();
    text.len() > TEXT_BYTES_MAX && !is_json()
}

/// Parses the result of `TYPE`. Returns `None` if the key is missing, or if the user may not see
/// its type.
fn parse_type(result: &Json) -> Option<ValueType> {
    ValueType::from_name(result.as_str()?)
}

/// The command that returns the length of a value of this type.
fn size_command(value_type: Option<ValueType>) -> &'static str {
    match value_type {
        Some(ValueType::String) | None => "strlen",
        Some(ValueType::Hash) => "hlen",
        Some(ValueType::List) => "llen",
        Some(ValueType::Set) => "scard",
        Some(ValueType::SortedSet) => "zcard",
        Some(ValueType::Stream) => "xlen",
        Some(ValueType::Json) => "memory usage",
        Some(ValueType::Bloom) => "bf.card",
    }
}

fn executed(answer: Answer) -> Result<Reply, Refusal> {
    let Answer::Reply(reply) = answer else { return Err(busy()) };
    Ok(reply)
}

pub(super) fn busy() -> Refusal {
    let text = "This server is busy or can't reach a quorum. Try again, or use another server.";
    Refusal(StatusCode::SERVICE_UNAVAILABLE, text.into())
}

fn no_key() -> Refusal {
    Refusal(StatusCode::NOT_FOUND, "There's no such key.".into())
}

fn other_shard(slot: Slot) -> Refusal {
    let text = format!("This data is in slot {slot}, which another shard owns. Use that shard's console.");
    Refusal(StatusCode::NOT_FOUND, text)
}

fn invalid_cursor() -> Refusal {
    malformed("The cursor is invalid.")
}

fn malformed(reason: impl ToString) -> Refusal {
    Refusal(StatusCode::BAD_REQUEST, reason.to_string())
}

/// Splits the reply of a scan into the next cursor and the elements.
fn split_scan(reply: Reply) -> (String, Vec<Reply>) {
    let mut parts = flatten(reply).into_iter();
    let cursor = parts.next().and_then(text_of);
    (cursor.unwrap_or_else(|| "0".into()), parts.next().map(flatten).unwrap_or_default())
}

/// The elements of a reply, as in RESP2.
fn flatten(reply: Reply) -> Vec<Reply> {
    match reply {
        Reply::Array(elements) | Reply::Set(elements) => elements,
        Reply::Map(pairs) | Reply::Pairs(pairs) => pairs.into_iter().flat_map(<[Reply; 2]>::from).collect(),
        _ => Vec::new(),
    }
}

/// The memory that a reply takes, approximately.
fn bytes_of(value: &Reply) -> usize {
    size_of::<Reply>()
        + match value {
            Reply::Bytes(text) => text.len(),
            Reply::Array(elements) | Reply::Set(elements) => elements.iter().map(bytes_of).sum(),
            Reply::Map(pairs) | Reply::Pairs(pairs) => {
                pairs.iter().map(|(name, value)| bytes_of(name) + bytes_of(value)).sum()
            }
            _ => 0,
        }
}

/// Turns a list of names and values into an object.
fn object(fields: Vec<Reply>) -> Json {
    let mut fields = fields.into_iter();
    std::iter::from_fn(|| Some((text_of(fields.next()?)?, to_json(fields.next()?)))).collect()
}

fn text_of(value: Reply) -> Option<String> {
    to_json(value).as_str().map(str::to_string)
}

fn to_json(value: Reply) -> Json {
    match value {
        Reply::Integer(number) => number.into(),
        Reply::Status(text) | Reply::Decimal(text) => text.into(),
        Reply::Double(number) => format_double(number.into()).into(),
        Reply::Bytes(text) if is_too_long(&text) => {
            format!("{}... ({} more bytes)", escape(&text[..TEXT_BYTES_MAX]), text.len() - TEXT_BYTES_MAX)
                .into()
        }
        Reply::Bytes(text) => escape(&text).into(),
        Reply::Array(_) | Reply::Set(_) | Reply::Map(_) | Reply::Pairs(_) => {
            // Only a stream entry's fields and values can exceed a page.
            let elements = flatten(value);
            let more = (elements.len() / 2).saturating_sub(PAGE_LEN);
            let end = (more > 0).then(|| [json!("..."), json!(format!("({more} more fields)"))]);
            elements.into_iter().take(2 * PAGE_LEN).map(to_json).chain(end.into_iter().flatten()).collect()
        }
        _ => Json::Null,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_script_can_display_every_value_type() {
        let script = include_str!("assets/keys.js");
        let table = script.lines().skip_while(|line| *line != "const TYPES = {").skip(1);
        let rows = table.take_while(|line| *line != "};");
        let names = rows.filter_map(|row| Some(row.split_once(':')?.0.trim_matches([' ', '"'])));
        assert_eq!(
            BTreeSet::from_iter(names),
            BTreeSet::from(ValueType::ALL.map(ValueType::name)),
            "TYPES in keys.js needs one line per value type"
        );
    }
}
