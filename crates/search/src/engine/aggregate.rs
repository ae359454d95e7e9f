//! `FT.AGGREGATE`: parses its clauses, and resolves them into a [`Pipeline`].

use std::{collections::BTreeMap, mem};

use bytes::Bytes;
use pontoon_resp::Reply;

use super::{
    columns::{Columns, Source, needs, property_error},
    context::Context,
    expression::Expression,
    facets,
    group::{Groups, Reducer},
    pipeline::{Pipeline, Step, Window},
    request::{Page, Request, alias, property},
    score::Scorer,
    selection::Selection,
    top::Direction,
    value::Value,
};
use crate::{Arguments, Error, Index, KeyType, Meter, Result, Schema, printable};

const CLAUSES_MAX: usize = 1024;
/// Each `GROUPBY` can nest lists one level deeper, so this also bounds the depth of a reply.
const GROUPINGS_MAX: usize = 16;

/// Executes `FT.AGGREGATE` with the arguments after the index name.
///
/// Returns a [`Reply::Table`]. With `WITHCURSOR`, returns an array of the complete table and the
/// cursor 0.
///
/// # Errors
///
/// [`Error::Invalid`] for a malformed or unsupported request, or if an expression fails for any
/// row, and any error of the index.
pub fn aggregate(index: &mut dyn Index, schema: &Schema, arguments: &[Bytes]) -> Result<Reply> {
    let context = &mut Context::new(index, schema);
    let mut options = Options::default();
    let request = Request::parse(context, arguments, |keyword, rest| options.parse(keyword, rest))?;
    let query = request.query(context)?;
    let mut builder = Builder { columns: Columns::distances(context, &query)?, ..Builder::default() };
    let mut scores = None;
    if options.add_scores {
        let column = builder.columns.add(context, b"__score", Source::Computed)?;
        scores = Some((column, Scorer::new(context, &request, &query, None)?));
    }
    for clause in options.clauses {
        builder.add(context, clause)?;
    }
    // No step can refer to the whole document, so it's needed only if it reaches the reply.
    if builder.loads_all && builder.earlier.is_empty() {
        builder.columns.add_document(context, None)?;
    }

    let input = builder.earlier.first().unwrap_or(&builder.columns);
    let mut selection = Selection::open(context, &query, None, input.sources.iter())?;
    if let Some((_, Some(scorer))) = &mut scores {
        scorer.calibrate(context, &mut selection)?;
        if query.knn.is_none() {
            scorer.use_postings(context)?;
        }
    }
    let counts = match (&builder.steps[..], &input.sources[..]) {
        ([Step::Group(groups), ..], [column]) if groups.only_counts() => {
            facets::merge_equal(context, &mut selection, column)?
        }
        _ => BTreeMap::new(),
    };
    let mut pipeline = Pipeline::new(builder.steps, &builder.columns);
    let needs = needs(&input.sources);
    while let Some(id) = selection.next(context)? {
        if let Some(needs) = &needs {
            context.index.read_ahead(&mut selection.upcoming(id).take(pipeline.records_wanted()), needs);
        }
        let mut record = input.read(context, id, request.options.dialect)?;
        if let Some((column, scorer)) = &mut scores {
            let score = match scorer {
                Some(scorer) => scorer.score_next(context, id, None).map(|score| scorer.rescale(score))?,
                None => 0.0,
            };
            record[*column] = Some(Value::Computed(score));
        }
        pipeline.push(context, record, counts.get(&id).copied().unwrap_or(1))?;
        if pipeline.is_satisfied() {
            break;
        }
    }
    let table = pipeline.finish(context)?;
    Ok(if options.with_cursor { Reply::Array(vec![table, Reply::Integer(0)]) } else { table })
}

/// A clause whose names aren't resolved yet. They can refer to the query, which in turn depends on
/// options that follow the clauses.
enum Clause<'a> {
    LoadAll,
    Load(&'a [Bytes]),
    Apply { expression: &'a Bytes, name: Option<&'a Bytes> },
    Filter(&'a Bytes),
    GroupBy(&'a [Bytes]),
    Reduce { function: &'a Bytes, arguments: &'a [Bytes], name: Option<&'a Bytes> },
    SortBy { keys: &'a [Bytes], max: u64 },
    Limit(Page),
}

#[derive(Default)]
struct Options<'a> {
    clauses: Vec<Clause<'a>>,
    add_scores: bool,
    with_cursor: bool,
}

impl<'a> Options<'a> {
    fn parse(&mut self, keyword: &str, arguments: &mut Arguments<'a>) -> Result<bool> {
        let clauses = &mut self.clauses;
        match keyword {
            "ADDSCORES" => self.add_scores = true,
            "WITHCURSOR" => self.with_cursor = true,
            "COUNT" | "MAXIDLE" if self.with_cursor => _ = arguments.unsigned(keyword)?,
            "LOAD" if arguments.accept("*") => clauses.push(Clause::LoadAll),
            "LOAD" => clauses.push(Clause::Load(arguments.list(keyword)?)),
            "APPLY" => {
                clauses.push(Clause::Apply { expression: arguments.value(keyword)?, name: alias(arguments)? })
            }
            "FILTER" => clauses.push(Clause::Filter(arguments.value(keyword)?)),
            "GROUPBY" => clauses.push(Clause::GroupBy(arguments.list(keyword)?)),
            "REDUCE" => clauses.push(Clause::Reduce {
                function: arguments.value(keyword)?,
                arguments: arguments.list(keyword)?,
                name: alias(arguments)?,
            }),
            "SORTBY" => clauses.push(Clause::SortBy {
                keys: arguments.list(keyword)?,
                max: if arguments.accept("MAX") { arguments.unsigned("MAX")? } else { 0 },
            }),
            "LIMIT" => clauses.push(Clause::Limit(Page::parse(arguments)?)),
            _ => return Ok(false),
        }
        if clauses.len() > CLAUSES_MAX {
            return Err(Error::OverLimit(format!(
                "ERR an aggregation can have at most {CLAUSES_MAX} clauses"
            )));
        }
        Ok(true)
    }
}

#[derive(Default)]
struct Builder<'q> {
    steps: Vec<Step>,
    /// The layout of the records after the last step.
    columns: Columns<'q>,
    /// The layout before each `GROUPBY`.
    earlier: Vec<Columns<'q>>,
    loads_all: bool,
}

impl Builder<'_> {
    fn add(&mut self, context: &mut Context, clause: Clause) -> Result<()> {
        context.spend_on_bytes(self.steps.len())?;
        let depth = self.earlier.len();
        match clause {
            Clause::LoadAll | Clause::Load(_) if depth > 0 => {
                return Err(Error::invalid("LOAD cannot be applied after projectors or reducers"));
            }
            Clause::LoadAll => self.loads_all = true,
            Clause::Load(paths) => self.load(context, Arguments::new(paths))?,
            Clause::Apply { expression: text, name } => {
                let expression = self.expression(context, text)?;
                let column = self.columns.add(context, name.unwrap_or(text), Source::Computed)?;
                self.steps.push(Step::Apply(expression, column));
            }
            Clause::Filter(text) => {
                let expression = self.expression(context, text)?;
                self.steps.push(Step::Filter(expression));
            }
            Clause::GroupBy(names) => self.group_by(context, names)?,
            Clause::Reduce { function, arguments, name } => {
                let Some(Step::Group(mut groups)) = self.steps.pop() else {
                    return Err(Error::invalid("REDUCE must follow GROUPBY"));
                };
                let mut resolve = |name: &[u8]| self.resolve(context, depth - 1, property(name));
                groups.reducers.push(Reducer::parse(function, arguments, &mut resolve)?);
                self.steps.push(Step::Group(groups));
                let name = name.cloned().unwrap_or_else(|| generated_name(function, arguments));
                self.columns.add_unique(context, &name, Source::Computed)?;
            }
            Clause::SortBy { keys, max } => self.sort_by(context, Arguments::new(keys), max)?,
            Clause::Limit(Page { offset: 1.., count: 0 }) => {
                return Err(Error::invalid("The offset of LIMIT must be 0 when its count is 0"));
            }
            Clause::Limit(page) => {
                let (position, window) = self.take_window();
                self.steps.insert(position, Step::Window(Window::new(window.keys, page)));
            }
        }
        Ok(())
    }

    fn load(&mut self, context: &mut Context, mut arguments: Arguments) -> Result<()> {
        while let Some(path) = arguments.next().map(|path| property(path)) {
            let name = alias(&mut arguments)?.map_or(path, |name| name);
            let source = Source::named(context.schema, path);
            self.columns.add(context, name, source)?;
        }
        Ok(())
    }

    fn group_by(&mut self, context: &mut Context, names: &[Bytes]) -> Result<()> {
        if self.earlier.len() == GROUPINGS_MAX {
            return Err(Error::OverLimit(format!("ERR GROUPBY can be used at most {GROUPINGS_MAX} times")));
        }
        let mut groups = Groups::default();
        let mut columns = Columns::default();
        for name in names {
            let name = marked_property("GROUPBY", name)?;
            groups.keys.push(self.resolve(context, self.earlier.len(), name)?);
            columns.add_unique(context, name, Source::Computed)?;
        }
        self.earlier.push(mem::replace(&mut self.columns, columns));
        self.steps.push(Step::Group(groups));
        Ok(())
    }

    fn sort_by(&mut self, context: &mut Context, mut arguments: Arguments, max: u64) -> Result<()> {
        let (position, Window { mut keys, mut page, .. }) = self.take_window();
        if !keys.is_empty() {
            return Err(Error::invalid(
                "Multiple SORTBY steps are not allowed. Sort multiple fields in a single step",
            ));
        }
        while let Some(name) = arguments.next() {
            context.spend_on_bytes(self.steps.len())?;
            let name = marked_property("SORTBY", name)?;
            let column = self.resolve(context, self.earlier.len(), name)?;
            if self.steps[position..].iter().any(|step| matches!(step, Step::Apply(_, set) if *set == column))
            {
                return Err(property_error(name, "is computed after LIMIT: put LIMIT after SORTBY"));
            }
            keys.push((column, Direction::parse(&mut arguments)));
        }
        if max > 0 {
            page.count = max;
        }
        self.steps.insert(position, Step::Window(Window::new(keys, page)));
        Ok(())
    }

    /// Removes the window since the last `GROUPBY` or creates one, and returns its position. As in
    /// Redis, `SORTBY` and `LIMIT` form a single step at the position of whichever comes first.
    fn take_window(&mut self) -> (usize, Window) {
        let last = self.steps.iter().rposition(|step| matches!(step, Step::Group(_) | Step::Window(_)));
        if let Some(position) = last {
            match self.steps.remove(position) {
                Step::Window(window) => return (position, window),
                other => self.steps.insert(position, other),
            }
        }
        (self.steps.len(), Window::new(Vec::new(), Page::default()))
    }

    fn expression(&mut self, context: &mut Context, text: &[u8]) -> Result<Expression> {
        context.hold(text.len() * Expression::BYTES_PER_CHARACTER)?;
        Expression::parse(text, &mut |name| self.resolve(context, self.earlier.len(), name))
    }

    /// Returns the column of a property after `depth` groupings. Before the first one, the fields
    /// of the schema are loaded on demand.
    fn resolve(&mut self, context: &mut Context, depth: usize, name: &[u8]) -> Result<usize> {
        let columns = self.earlier.get_mut(depth).unwrap_or(&mut self.columns);
        if let Some(column) = columns.position(context, name)? {
            return Ok(column);
        }
        let schema = context.schema;
        let (0, Some(field)) = (depth, schema.field(name)) else {
            return Err(property_error(name, "not loaded nor in schema"));
        };
        let uses_row = !self.loads_all && (schema.key_type == KeyType::Hash || schema.fields[field].sortable);
        columns.add(context, name, if uses_row { Source::Row(field) } else { Source::named(schema, name) })
    }
}

/// Removes the required `@` from the name of a property.
fn marked_property<'a>(clause: &str, name: &'a [u8]) -> Result<&'a [u8]> {
    name.strip_prefix(b"@").ok_or_else(|| {
        let name = printable(name);
        Error::invalid(format!(
            "Bad arguments for {clause}: Unknown property `{name}`. Did you mean `@{name}`?"
        ))
    })
}

/// Returns the name that Redis gives to a reducer without `AS`.
fn generated_name(function: &[u8], arguments: &[Bytes]) -> Bytes {
    let arguments: Vec<_> = arguments.iter().map(|argument| property(argument)).collect();
    [b"__generated_alias", function, &arguments.join(&b',')].concat().to_ascii_lowercase().into()
}
