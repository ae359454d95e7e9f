//! Search commands, documented for users in `docs/search.md`.
//!
//! The `search` crate parses schemas and executes queries, and [`StoredIndex`] stores and maintains
//! the indexes. This module resolves names and checks permissions, and [`view`] connects the two.
//!
//! A command needs access to every key that its index could cover, because even a count reveals
//! something about a document. That is checked here rather than on arrival, since an alias may
//! refer to a different index by the time the command runs.

mod info;
mod view;

use bytes::Bytes;
use pontoon_resp::ErrorCode;
use pontoon_search::{Error, Index, Schema, printable};

use crate::{
    Call, ClusterMode, CommandError, Failure, FeatureLevel, Limit, Reply,
    data::{read_ahead::Upcoming, tracer},
    exec::{
        acl::User,
        call::index::{StoredIndex, search_failure},
        spec::*,
    },
};

const INSPECTS: Class = class(&[READONLY]);
const QUERIES: Class = INSPECTS.and(QUERY).and(RETURNS_VALUES);
const CHANGES: Class = class(&[WRITE]);
const STORES: Class = CHANGES.and(DENYOOM);
const DESTROYS: Class = CHANGES.of(Categories::DANGEROUS);

pub(crate) const SPECS: &[Spec] = &[
    command(368, "ft.create", -2, STORES, create)
        .takes(
            "<index> [ON HASH|JSON] [PREFIX <count> <prefix>...] [<option>...] SCHEMA {<field> [AS \
             <alias>] TEXT|TAG|NUMERIC|GEO|VECTOR [<option>...]}...",
        )
        .summary("Creates an index of hashes or JSON documents"),
    command(369, "ft.alter", -2, STORES, alter)
        .takes("<index> SCHEMA ADD {<field> [AS <alias>] TEXT|TAG|NUMERIC|GEO|VECTOR [<option>...]}...")
        .summary("Adds fields to an index"),
    command(370, "ft.dropindex", -2, DESTROYS, dropindex)
        .takes("<index> [DD]")
        .summary("Drops an index, and with DD its documents"),
    command(371, "ft.drop", -2, DESTROYS, legacy_drop)
        .takes("<index> [KEEPDOCS]")
        .summary("Drops an index, and without KEEPDOCS its documents"),
    command(372, "ft.aliasadd", 3, STORES, aliasadd)
        .takes("<alias> <index>")
        .summary("Gives an index another name"),
    command(373, "ft.aliasupdate", 3, STORES, aliasupdate)
        .takes("<alias> <index>")
        .summary("Creates an alias, or moves it to another index"),
    command(374, "ft.aliasdel", 2, CHANGES, aliasdel).takes("<alias>").summary("Removes an alias"),
    command(375, "ft._list", 1, INSPECTS, list).summary("Returns the names of the database's indexes"),
    command(376, "ft.info", 2, INSPECTS, info::info)
        .takes("<index>")
        .summary("Returns the schema and the status of an index"),
    command(377, "ft.search", -3, QUERIES, |call| query(call, pontoon_search::search))
        .takes(
            "<index> <query> [NOCONTENT] [WITHSCORES] [RETURN <count> <field>...] [SORTBY <field> \
             [ASC|DESC]] [LIMIT <offset> <count>] [PARAMS <count> {<name> <value>}...] [DIALECT <version>] \
             [<option>...]",
        )
        .summary("Returns the documents that match a query"),
    command(378, "ft.aggregate", -3, QUERIES, aggregate)
        .takes(
            "<index> <query> [LOAD <count> <field>...] [GROUPBY <count> <field>... [REDUCE <function> \
             <count> <argument>... [AS <name>]]...] [APPLY <expression> AS <name>] [FILTER <expression>] \
             [SORTBY <count> {<field> [ASC|DESC]}... [MAX <count>]] [LIMIT <offset> <count>] [PARAMS \
             <count> {<name> <value>}...] [DIALECT <version>] [<option>...]",
        )
        .summary("Groups, transforms and sorts the documents that match a query"),
    command(379, "ft.tagvals", 3, QUERIES, tagvals)
        .takes("<index> <field>")
        .summary("Returns the distinct values of a TAG field"),
];

const fn command(number: u16, name: &'static str, arity: i32, class: Class, function: Function) -> Spec {
    let class = class.and(USES_INDEXES).of(Categories::SEARCH);
    spec(number, name, arity, class, Keys::Any, Inspects, function).since(FeatureLevel::SECOND)
}

// Libraries compare these texts with those of RediSearch, which has no codes and varies the case.
const UNKNOWN_INDEX: CommandError = CommandError::new("Unknown index name");
const UNKNOWN_INDEX_CAPITALIZED: CommandError = CommandError::new("Unknown Index name");
const UNKNOWN_TARGET: CommandError = CommandError::new("Unknown index name (or name is an alias itself)");
const UNKNOWN_ALIAS: CommandError = CommandError::new("Alias does not exist");
const INDEX_EXISTS: CommandError = CommandError::new("Index already exists");
const ALIAS_EXISTS: CommandError = CommandError::new("Alias already exists");

const NEEDS_PIN: CommandError = CommandError::new(
    "CROSSSLOT not executed: an index can't span shards, so cluster-mode strict allows it only in a pinned \
     database; select one, or run `pontoon pin` before the first split",
);
const TOO_MANY_ROWS: CommandError = CommandError::over(
    Limit::ReplyBytes,
    "ERR reply exceeds maximum allowed size, so the command was not executed; FT.AGGREGATE returns all rows \
     at once, even with WITHCURSOR, so page with LIMIT offset count, narrow the query, or raise --memory-bytes",
);

/// Number of character comparisons with a user's patterns that cost as much as an element.
const COMPARISONS_PER_ELEMENT: u64 = 8;

/// `FT.CREATE index [option...] SCHEMA field...`
fn create(call: &mut Call) -> Result<Reply, Failure> {
    if call.pin().is_none() {
        // Even an import, which may use any slot, can't create an index that spans shards.
        if call.limits().cluster_mode == ClusterMode::Strict {
            return Err(NEEDS_PIN.into());
        }
        call.use_any_slot(NEEDS_PIN)?;
    }
    let schema = Schema::parse(schema_arguments(call)?).map_err(search_failure)?;
    check_access(call, &schema, Access::READ)?;
    let name = &call.args()[0];
    check_unused(call, name)?;
    // This comes second, because libraries create their index at each start, even in readers.
    check_access(call, &schema, Access::WRITE)?;
    call.check_quota()?;
    StoredIndex::create(call, name, schema)?;
    Ok(Reply::Ok)
}

/// `FT.ALTER index SCHEMA ADD field...`
fn alter(call: &mut Call) -> Result<Reply, Failure> {
    let index = open_to_change(call, &call.args()[0])?.ok_or(UNKNOWN_INDEX)?;
    let schema = index.definition.schema.alter(schema_arguments(call)?).map_err(search_failure)?;
    call.check_quota()?;
    index.alter(call, schema)?;
    Ok(Reply::Ok)
}

/// Returns the arguments after the index's name, and charges for parsing them.
fn schema_arguments<'a>(call: &mut Call<'a, '_>) -> Result<&'a [Bytes], Failure> {
    call.spend_on_float_args(&call.args()[1..])?;
    let arguments = &call.args()[1..];
    call.spend_on_elements(arguments.iter().map(|argument| 8 + argument.len() as u64).sum())?;
    Ok(arguments)
}

/// `FT.DROPINDEX index [DD | KEEPDOCS]`
fn dropindex(call: &mut Call) -> Result<Reply, Failure> {
    let index = open_to_change(call, &call.args()[0])?.ok_or(UNKNOWN_INDEX_CAPITALIZED)?;
    if has_option(call, b"KEEPDOCS") != Ok(true) && has_option(call, b"DD")? {
        drop_with_documents(call, index)?
    } else {
        index.remove(call)?
    }
    Ok(Reply::Ok)
}

/// `FT.DROP index [KEEPDOCS]`
fn legacy_drop(call: &mut Call) -> Result<Reply, Failure> {
    let index = open_to_change(call, &call.args()[0])?.ok_or(UNKNOWN_INDEX_CAPITALIZED)?;
    if has_option(call, b"KEEPDOCS")? {
        index.remove(call)?
    } else {
        drop_with_documents(call, index)?
    }
    Ok(Reply::Ok)
}

/// Parses a command's only option. Old versions of redis-py send an empty string in its place.
fn has_option(call: &Call, option: &[u8]) -> Result<bool, CommandError> {
    match &call.args()[1..] {
        [] => Ok(false),
        [word] if word.is_empty() => Ok(false),
        [word] if word.eq_ignore_ascii_case(option) => Ok(true),
        _ => Err(CommandError::SYNTAX),
    }
}

fn drop_with_documents(call: &mut Call, index: StoredIndex) -> Result<(), Failure> {
    let everything = ["*", "NOCONTENT", "LIMIT", "0", "9223372036854775807"].map(Bytes::from);
    let found = view::run(call, &index, |view, schema| pontoon_search::search(view, schema, &everything))?;
    call.hold(found.bytes() as usize)?;
    let Reply::Table(found) = found else { unreachable!("a search returns a table") };
    index.discard(call)?;
    let keys = found.cells.iter().map(|cell| match cell {
        Reply::Bytes(key) => key,
        _ => unreachable!("the table has only keys"),
    });
    let mut keys = Upcoming::new(call, keys);
    while let Some(key) = keys.next(call, |probe, key| probe.head(call.database(), key)) {
        let opened = call.open_to_remove(call.database(), key)?;
        call.remove(opened)?;
    }
    call.audit(&[call.database()]);
    call.trace(call.database(), b"", tracer::Effect::Sweep);
    Ok(())
}

/// `FT.ALIASADD alias index`
fn aliasadd(call: &mut Call) -> Result<Reply, Failure> {
    let alias = &call.args()[0];
    let name = &call.args()[1];
    let index =
        open_to_change(call, name)?.filter(|index| index.definition.name == name).ok_or(UNKNOWN_TARGET)?;
    check_unused(call, alias)?;
    index.add_alias(call, alias)?;
    Ok(Reply::Ok)
}

/// `FT.ALIASUPDATE alias index`
fn aliasupdate(call: &mut Call) -> Result<Reply, Failure> {
    remove_alias(call)?;
    aliasadd(call)
}

/// `FT.ALIASDEL alias`
fn aliasdel(call: &mut Call) -> Result<Reply, Failure> {
    if remove_alias(call)? { Ok(Reply::Ok) } else { Err(UNKNOWN_ALIAS.into()) }
}

/// Removes the alias in the first argument, and returns whether it existed.
fn remove_alias(call: &mut Call) -> Result<bool, Failure> {
    let alias = &call.args()[0];
    match open_to_change(call, alias)? {
        Some(index) if index.definition.name != alias => index.remove_alias(call, alias).map(|()| true),
        _ => Ok(false),
    }
}

/// Lists the indexes that the user may query.
fn list(call: &mut Call) -> Result<Reply, Failure> {
    let user = call.user()?;
    let mut names = Vec::new();
    for name in StoredIndex::names(call)? {
        if let Some(user) = &user
            && let Some(index) = StoredIndex::find(call, &name)?
            && denied_prefix(call, user, &index.definition.schema, Access::READ)?.is_some()
        {
            continue;
        }
        names.push(call.text(name)?);
    }
    Ok(Reply::Set(names))
}

/// A function of the `search` crate, which gets the arguments after the index's name.
type QueryFunction = fn(&mut dyn Index, &Schema, &[Bytes]) -> Result<Reply, Error>;

/// `FT.SEARCH` or `FT.AGGREGATE index query [option...]`
fn query(call: &mut Call, execute: QueryFunction) -> Result<Reply, Failure> {
    let name = &call.args()[0];
    let index = open(call, name)?.ok_or_else(|| no_such_index(name))?;
    answer(call, &index, execute)
}

fn aggregate(call: &mut Call) -> Result<Reply, Failure> {
    query(call, pontoon_search::aggregate).map_err(|failure| match failure {
        Failure::Command(error) if error.limit() == Some(Limit::ReplyBytes) && !call.is_in_log() => {
            TOO_MANY_ROWS.into()
        }
        failure => failure,
    })
}

/// RediSearch starts this error with the name, which must not pass for a code such as `MOVED`.
fn no_such_index(name: &[u8]) -> CommandError {
    let name = printable(name);
    let code = if name.contains(' ') || ErrorCode::of(&name).is_some() { "ERR " } else { "" };
    format!("{code}{name}: no such index").into()
}

/// `FT.TAGVALS index field`
fn tagvals(call: &mut Call) -> Result<Reply, Failure> {
    let index = open(call, &call.args()[0])?.ok_or(UNKNOWN_INDEX_CAPITALIZED)?;
    answer(call, &index, |view, schema, arguments| pontoon_search::tag_values(view, schema, &arguments[0]))
}

fn answer(call: &mut Call, index: &StoredIndex, execute: QueryFunction) -> Result<Reply, Failure> {
    let arguments = &call.args()[1..];
    let reply = view::run(call, index, |view, schema| execute(view, schema, arguments))?;
    call.reserve(reply.bytes() as usize, 0)?;
    Ok(reply)
}

/// Looks up an index by its name or an alias. Fails unless the user may read its documents.
fn open(call: &mut Call, name: &[u8]) -> Result<Option<StoredIndex>, Failure> {
    let Some(index) = StoredIndex::find(call, name)? else { return Ok(None) };
    check_access(call, &index.definition.schema, Access::READ)?;
    Ok(Some(index))
}

/// Like [`open`], but also requires write access, because a change affects every user's queries.
fn open_to_change(call: &mut Call, name: &[u8]) -> Result<Option<StoredIndex>, Failure> {
    let Some(index) = open(call, name)? else { return Ok(None) };
    check_access(call, &index.definition.schema, Access::WRITE)?;
    Ok(Some(index))
}

fn check_unused(call: &mut Call, name: &Bytes) -> Result<(), Failure> {
    match StoredIndex::find(call, name)? {
        None => Ok(()),
        Some(index) if index.definition.name == name => Err(INDEX_EXISTS.into()),
        Some(_) => Err(ALIAS_EXISTS.into()),
    }
}

fn check_access(call: &mut Call, schema: &Schema, access: Access) -> Result<(), Failure> {
    let Some(user) = call.user()? else { return Ok(()) };
    let Some(prefix) = denied_prefix(call, &user, schema, access)? else { return Ok(()) };
    let name = printable(user.name());
    let prefix = printable(prefix);
    let verb = if access == Access::READ { "read" } else { "write" };
    let text = format!(
        "NOPERM User {name} has no permissions to {verb} all keys of the index, which covers '{prefix}*'"
    );
    Err(CommandError::from(text).into())
}

/// Returns the first prefix of a schema to whose keys the user lacks this access.
fn denied_prefix<'p>(
    call: &mut Call,
    user: &User,
    schema: &'p Schema,
    access: Access,
) -> Result<Option<&'p Bytes>, Failure> {
    for prefix in &schema.prefixes {
        let mut compared = user.rule_count() as u64;
        let is_permitted = user.may_access_prefix(prefix, access, &mut compared);
        call.spend_on_elements(compared.div_ceil(COMPARISONS_PER_ELEMENT))?;
        if !is_permitted {
            return Ok(Some(prefix));
        }
    }
    Ok(None)
}
