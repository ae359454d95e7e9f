//! The results of a search query.

use crate::{Protocol, Reply};

/// Rows of search results. The two protocols arrange them very differently, but a table holds them
/// only once, so they count only once toward the limits on replies.
///
/// RESP2: a flat array of the total and all cells. RESP3: a map whose `results` are a map for each
/// row, from column names to cells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// Number of results, including those outside of the requested page.
    pub total: i64,
    /// The names of the columns. There must be at least one.
    pub columns: Vec<Reply>,
    /// A cell for each column, row by row.
    pub cells: Vec<Reply>,
}

impl Table {
    /// Converts the table into the arrays and maps that a client receives.
    pub fn into_reply(mut self, protocol: Protocol) -> Reply {
        if protocol == Protocol::Resp2 {
            self.cells.insert(0, Reply::Integer(self.total));
            return Reply::Array(self.cells);
        }
        let name = |name: &'static str| Reply::Status(name.into());
        let rows = self.cells.chunks(self.columns.len()).map(|row| {
            let cells = self.columns.iter().cloned().zip(row.iter().cloned());
            Reply::Map(cells.chain([(name("values"), Reply::Array(Vec::new()))]).collect())
        });
        Reply::Map(vec![
            (name("attributes"), Reply::Array(Vec::new())),
            (name("total_results"), Reply::Integer(self.total)),
            (name("format"), name("STRING")),
            (name("results"), Reply::Array(rows.collect())),
            (name("warning"), Reply::Array(Vec::new())),
        ])
    }
}
