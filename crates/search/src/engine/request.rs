//! The arguments that `FT.SEARCH` and `FT.AGGREGATE` have in common.

use bytes::Bytes;

use super::{context::Context, formula::Formula};
use crate::{Arguments, Error, Language, Meter, Query, QueryOptions, Result, printable};

/// Number of results of a search or a sort without `LIMIT`.
const DEFAULT_LIMIT: u64 = 10;

/// Memory for the parsed form of an argument.
const ARGUMENT_BYTES: usize = 64;

/// The default and the maximum of `BM25STD_TANH_FACTOR`.
const TANH_FACTOR: u64 = 4;
const TANH_FACTOR_MAX: u64 = 10_000;

pub(super) struct Request<'a> {
    text: &'a [u8],
    pub(super) options: QueryOptions<'a>,
    pub(super) formula: Formula,
    pub(super) tanh_factor: u64,
}

impl<'a> Request<'a> {
    /// Parses the arguments after the index name. `parse_option` is offered each keyword first, and
    /// returns whether it's one of the command's own options.
    pub(super) fn parse(
        context: &mut Context,
        all: &'a [Bytes],
        mut parse_option: impl FnMut(&str, &mut Arguments<'a>) -> Result<bool>,
    ) -> Result<Self> {
        context.hold(all.iter().map(|argument| ARGUMENT_BYTES + argument.len()).sum())?;
        all.iter().try_for_each(|argument| context.spend_on_floats(argument))?;
        let mut arguments = Arguments::new(all);
        let mut request = Request {
            text: arguments.value("the query")?,
            options: QueryOptions::default(),
            formula: Formula::default(),
            tanh_factor: TANH_FACTOR,
        };
        while let Some(keyword) = arguments.keyword() {
            let position = all.len() - arguments.rest().len() - 1;
            // Some options look up a field.
            context.spend(4 + context.schema.fields.len() as u64 / 4)?;
            if !parse_option(&keyword, &mut arguments)?
                && !request.parse_option(context, &keyword, &mut arguments)?
            {
                let name = printable(&all[position]);
                return Err(Error::invalid(format!(
                    "Unknown argument `{name}` at position {position} for <main>"
                )));
            }
        }
        Ok(request)
    }

    pub(super) fn query(&self, context: &mut Context) -> Result<Query> {
        Query::parse(self.text, context.schema, &self.options, context)
    }

    fn parse_option(
        &mut self,
        context: &Context,
        keyword: &str,
        arguments: &mut Arguments<'a>,
    ) -> Result<bool> {
        let options = &mut self.options;
        match keyword {
            "VERBATIM" => options.verbatim = true,
            "NOSTOPWORDS" => options.no_stop_words = true,
            "INORDER" => options.in_order = true,
            "INFIELDS" => options.in_fields = arguments.list(keyword)?,
            "LANGUAGE" => options.language = Some(Language::parse(arguments.value(keyword)?)?),
            "SLOP" if arguments.accept("-1") => options.slop = None,
            "SLOP" => options.slop = Some(arguments.unsigned(keyword)?.try_into().unwrap_or(u32::MAX)),
            "PARAMS" if options.params.is_empty() => options.params = arguments.list(keyword)?,
            "PARAMS" => return Err(Error::invalid("Multiple PARAMS are not allowed")),
            "DIALECT" => match arguments.unsigned(keyword) {
                Ok(dialect @ 1..=4) => options.dialect = dialect as u8,
                _ => return Err(Error::invalid("DIALECT requires a non negative integer >=1 and <= 4")),
            },
            "SCORER" => self.formula = Formula::parse(context, arguments.value(keyword)?)?,
            "BM25STD_TANH_FACTOR" if context.index.has_scorers() => match arguments.unsigned(keyword)? {
                factor @ 1..=TANH_FACTOR_MAX => self.tanh_factor = factor,
                _ => return Err(Error::invalid("BM25STD_TANH_FACTOR must be between 1 and 10000 inclusive")),
            },
            // These options permit partial results or totals, but ours are always complete.
            "TIMEOUT" => _ = arguments.unsigned(keyword)?,
            "WITHCOUNT" | "WITHOUTCOUNT" => {}
            "FORMAT" if arguments.accept("STRING") => {}
            "FORMAT" => return Err(Error::unsupported("a FORMAT other than STRING")),
            "HIGHLIGHT" | "SUMMARIZE" | "EXPLAINSCORE" | "EXPANDER" | "PAYLOAD" => {
                return Err(Error::unsupported(keyword));
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// The arguments of `LIMIT`. Both are at most `i64::MAX`, so their sum can't overflow.
#[derive(Clone, Copy)]
pub(super) struct Page {
    pub(super) offset: u64,
    pub(super) count: u64,
}

impl Page {
    pub(super) fn parse(arguments: &mut Arguments) -> Result<Page> {
        Ok(Page { offset: arguments.unsigned("LIMIT")?, count: arguments.unsigned("LIMIT")? })
    }

    pub(super) fn end(self) -> u64 {
        self.offset + self.count
    }
}

impl Default for Page {
    fn default() -> Page {
        Page { offset: 0, count: DEFAULT_LIMIT }
    }
}

/// Reads an optional `AS name`.
pub(super) fn alias<'a>(arguments: &mut Arguments<'a>) -> Result<Option<&'a Bytes>> {
    arguments.accept("AS").then(|| arguments.value("AS")).transpose()
}

/// Removes the optional `@` from the name of a property.
pub(super) fn property(name: &[u8]) -> &[u8] {
    name.strip_prefix(b"@").unwrap_or(name)
}
