//! `FT.SEARCH`.

use std::{collections::BTreeSet, mem};

use bytes::Bytes;
use pontoon_resp::Reply;

use super::{
    columns::{Columns, Source, needs, property_error, push_cell, table},
    context::Context,
    order,
    request::{Page, Request, alias},
    score::Scorer,
    selection::{Keys, Selection},
    top::Direction,
    value::{Value, View},
};
use crate::{Arguments, Error, Index, KeyType, Needs, Node, Result, Schema};

/// Executes `FT.SEARCH` with the arguments after the index name.
///
/// Returns a [`Reply::Table`] with the exact total. Without `SORTBY`, documents are ordered by
/// their `KNN` distance or else by descending score, and then by id.
///
/// # Errors
///
/// [`Error::Invalid`] for a malformed or unsupported request, and any error of the index.
pub fn search(index: &mut dyn Index, schema: &Schema, arguments: &[Bytes]) -> Result<Reply> {
    let context = &mut Context::new(index, schema);
    let mut options = Options { cells: [Cell::Key, Cell::Content].into(), ..Options::default() };
    let request = Request::parse(context, arguments, |keyword, rest| options.parse(schema, keyword, rest))?;
    let mut query = request.query(context)?;
    if !options.filters.is_empty() {
        options.filters.push(query.filter);
        query.filter = Node::And(mem::take(&mut options.filters));
    }
    let distances = Columns::distances(context, &query)?;
    let sort = options.sort_source(context, &distances)?;
    let columns = options.columns(context, distances)?;
    let mut scorer = Scorer::new(context, &request, &query, options.keys.as_ref())?;

    let mut selection =
        Selection::open(context, &query, options.keys, sort.iter().map(|(source, _)| source))?;
    if let (Some(scorer), true) = (&mut scorer, options.cells.contains(&Cell::Score)) {
        scorer.calibrate(context, &mut selection)?;
    }
    let page = options.page;
    let (total, ids) = match (&sort, &mut scorer) {
        _ if page.count == 0 => order::as_selected(context, selection, page),
        (Some((source, direction)), _) => order::by_value(context, selection, source, *direction, page),
        (None, Some(scorer)) if query.knn.is_none() => order::by_score(context, selection, scorer, page),
        (None, _) => order::as_selected(context, selection, page),
    }?;

    let mut cells = Vec::new();
    let content = if options.cells.contains(&Cell::Content) { &columns.sources[..] } else { &[] };
    let needs = needs(content).unwrap_or(Needs::Row);
    for (at, &id) in ids.iter().enumerate() {
        context.index.read_ahead(&mut ids[at..].iter().copied(), &needs);
        for cell in &options.cells {
            let reply = match (cell, &sort) {
                (Cell::Key, _) => Reply::Bytes(Bytes::copy_from_slice(context.row(id)?.key())),
                (Cell::Score, _) => {
                    let score = match &mut scorer {
                        Some(scorer) => scorer.score(context, id).map(|score| scorer.rescale(score))?,
                        None => 0.0,
                    };
                    Reply::Double(score.into())
                }
                (Cell::Payload, _) | (Cell::SortKey, None) => Reply::Nil,
                (Cell::SortKey, Some((source, _))) => {
                    sort_key(source.read(context, id)?).map_or(Reply::Nil, Reply::Bytes)
                }
                (Cell::Content, _) => {
                    let record = columns.read(context, id, request.options.dialect)?;
                    columns.reply(context, record)?
                }
            };
            push_cell(context, &mut cells, reply)?;
        }
    }
    Ok(table(total, options.cells.into_iter().map(Cell::name), cells))
}

/// What a reply can show about each document, in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cell {
    Key,
    Score,
    /// Always nil, because no index has a `PAYLOAD_FIELD`.
    Payload,
    SortKey,
    Content,
}

impl Cell {
    fn name(self) -> &'static str {
        match self {
            Cell::Key => "id",
            Cell::Score => "score",
            Cell::Payload => "payload",
            Cell::SortKey => "sortkey",
            Cell::Content => "extra_attributes",
        }
    }
}

#[derive(Default)]
struct Options<'a> {
    cells: BTreeSet<Cell>,
    page: Page,
    sort: Option<(&'a Bytes, Direction)>,
    /// The arguments of `RETURN`. Without any, the whole document is returned.
    returned: &'a [Bytes],
    filters: Vec<Node>,
    keys: Option<Keys<'a>>,
}

impl<'a> Options<'a> {
    fn parse(&mut self, schema: &Schema, keyword: &str, arguments: &mut Arguments<'a>) -> Result<bool> {
        match keyword {
            "WITHSCORES" => _ = self.cells.insert(Cell::Score),
            "WITHPAYLOADS" => _ = self.cells.insert(Cell::Payload),
            "WITHSORTKEYS" => _ = self.cells.insert(Cell::SortKey),
            "NOCONTENT" => _ = self.cells.remove(&Cell::Content),
            "RETURN" => match arguments.list(keyword)? {
                [] => _ = self.cells.remove(&Cell::Content),
                returned => self.returned = returned,
            },
            "LIMIT" => self.page = Page::parse(arguments)?,
            "SORTBY" if self.sort.is_some() => {
                return Err(Error::invalid("Multiple SORTBY steps are not allowed"));
            }
            "SORTBY" => self.sort = Some((arguments.value(keyword)?, Direction::parse(arguments))),
            "FILTER" => self.filters.push(Node::numeric_filter(schema, arguments)?),
            "GEOFILTER" => self.filters.push(Node::geo_filter(schema, arguments)?),
            "INKEYS" => self.keys = Some(arguments.list(keyword)?.iter().map(|key| &key[..]).collect()),
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn sort_source<'q>(
        &self,
        context: &mut Context,
        distances: &Columns<'q>,
    ) -> Result<Option<(Source<'q>, Direction)>> {
        let Some((name, direction)) = self.sort else { return Ok(None) };
        match (distances.position(context, name)?, context.schema.field(name)) {
            (Some(position), _) => Ok(Some((distances.sources[position].clone(), direction))),
            (None, Some(field)) => Ok(Some((Source::Row(field), direction))),
            (None, None) => Err(property_error(name, "not loaded nor in schema")),
        }
    }

    /// Returns the columns of a document's content. As in Redis, distances come first, followed by
    /// the sort field.
    fn columns<'q>(&self, context: &mut Context, distances: Columns<'q>) -> Result<Columns<'q>> {
        let schema = context.schema;
        let sorted = self.sort.map(|(name, _)| name);
        if self.returned.is_empty() {
            let mut columns = distances;
            let mut first = None;
            if let Some(name) = sorted {
                match Source::named(schema, name) {
                    // The returned hash already has this field, in its own spelling.
                    Source::Document { path, .. } if schema.key_type == KeyType::Hash && path == *name => {
                        first = Some(path);
                    }
                    source => _ = columns.add(context, name, source)?,
                }
            }
            columns.add_document(context, first)?;
            return Ok(columns);
        }
        let mut returned = Vec::new();
        let mut arguments = Arguments::new(self.returned);
        while let Some(path) = arguments.next() {
            returned.push((distances.position(context, path)?, path, alias(&mut arguments)?.unwrap_or(path)));
        }
        returned.sort_by_key(|(distance, _, name)| (distance.unwrap_or(usize::MAX), Some(*name) != sorted));
        let mut columns = Columns::default();
        for (distance, path, name) in returned {
            let source =
                distance.map_or_else(|| Source::named(schema, path), |at| distances.sources[at].clone());
            columns.add(context, name, source)?;
        }
        Ok(columns)
    }
}

/// Formats a value for `WITHSORTKEYS`.
fn sort_key(value: Option<Value>) -> Option<Bytes> {
    match value?.view() {
        View::Number(number) => Some([b"#", &Value::Stored(number.0).to_text()?[..]].concat().into()),
        View::Text(text) => Some([b"$", text].concat().into()),
        View::Null | View::List(_) => None,
    }
}
