//! Draws a conflict as text.

use std::fmt::Write;

use crate::{
    conflict::Conflict,
    grammar::common_prefix_len,
    history::{Action, Operation, Outcome, Response},
};

/// Approximate maximum width of the bars, in characters.
const BARS_WIDTH_MAX: usize = 64;
/// Maximum length of a value in the text. Longer values are shortened in the middle.
const VALUE_BYTES_MAX: usize = 80;
/// Number of bytes to show from a long prefix that all values share.
const COMMON_BYTES_KEPT: usize = 12;

/// Draws one row per operation, with a bar from its call to its return and the times of both.
///
/// Calls and returns are evenly spaced, whatever the time between them. The crate's documentation
/// has an example.
pub(super) fn draw(conflict: &Conflict) -> String {
    let skip = bytes_skipped(&conflict.operations);
    let labels: Vec<String> = conflict.operations.iter().map(|operation| label(operation, skip)).collect();
    let label_width = labels.iter().map(|label| label.chars().count()).max().unwrap_or(0);
    let columns = Columns::of(&conflict.operations);
    let mut text = String::new();
    let write = |text: &mut String, line: std::fmt::Arguments<'_>| {
        text.write_fmt(line).expect("writing to a string does not fail");
    };
    write(&mut text, format_args!("key {}: {}\n", quoted(&conflict.key, 0), conflict.reason));
    for (operation, label) in conflict.operations.iter().zip(labels) {
        let (bar, times) = (columns.bar(operation), times(operation));
        write(&mut text, format_args!("  {label:label_width$}  {bar}  {times}\n"));
    }
    if conflict.set_aside > 0 {
        let count = conflict.set_aside;
        write(
            &mut text,
            format_args!(
                "  {count} more operations on this key can't resolve this, whenever they took effect\n"
            ),
        );
    }
    text
}

/// Quotes `bytes` from `skip` on, shortened in the middle if necessary.
fn quoted(bytes: &[u8], skip: usize) -> String {
    let shown = &bytes[skip.min(bytes.len())..];
    let mut text = match skip.min(bytes.len()) {
        0 => String::new(),
        skipped => format!("({skipped} bytes) "),
    };
    if shown.len() <= VALUE_BYTES_MAX {
        text += &format!("\"{}\"", shown.escape_ascii());
    } else {
        let (head, tail) = (&shown[..VALUE_BYTES_MAX * 3 / 4], &shown[shown.len() - VALUE_BYTES_MAX / 4..]);
        let between = shown.len() - head.len() - tail.len();
        text += &format!("\"{}\" ({between} bytes) \"{}\"", head.escape_ascii(), tail.escape_ascii());
    }
    text
}

/// Returns the number of bytes to leave out at the start of all values, because they are the same
/// in each.
fn bytes_skipped(operations: &[Operation]) -> usize {
    let mut values = operations.iter().filter_map(|operation| match &operation.outcome {
        Outcome::Returned { response: Response::Value(Some(value)), .. } => Some(value),
        _ => None,
    });
    let (Some(first), Some(second)) = (values.next(), values.next()) else { return 0 };
    let common = values.fold(common_prefix_len(first, second), |common, value| {
        common.min(common_prefix_len(&first[..common], value))
    });
    if common > VALUE_BYTES_MAX { common - COMMON_BYTES_KEPT } else { 0 }
}

fn label(operation: &Operation, skip: usize) -> String {
    let action = match &operation.action {
        Action::Get => "get".to_string(),
        Action::Put(value) => format!("put {}", quoted(value, 0)),
        Action::Append(token) => format!("append {}", quoted(token, 0)),
        Action::Delete => "delete".to_string(),
        Action::PutNew(value) => format!("put if absent {}", quoted(value, 0)),
        Action::DeleteIf(value) => format!("delete if {}", quoted(value, 0)),
    };
    let result = match &operation.outcome {
        Outcome::Unknown => "unknown".to_string(),
        Outcome::NotExecuted => "not executed".to_string(),
        Outcome::Returned { response, .. } => match response {
            Response::Done => "done".to_string(),
            Response::Value(None) => "nothing".to_string(),
            Response::Value(Some(value)) => quoted(value, skip),
            Response::Length(length) => format!("length {length}"),
            Response::Removed(true) => "removed".to_string(),
            Response::Removed(false) => "nothing to remove".to_string(),
            Response::Added(true) => "added".to_string(),
            Response::Added(false) => "not absent".to_string(),
        },
    };
    format!("client {}  {action} -> {result}", operation.client)
}

fn times(operation: &Operation) -> String {
    match operation.outcome {
        Outcome::Returned { at, .. } => format!("[{}, {at}]", operation.call),
        Outcome::Unknown | Outcome::NotExecuted => format!("[{}, ...", operation.call),
    }
}

struct Columns {
    times: Vec<u64>,
    /// Distance from one time to the next, in characters.
    step: usize,
}

impl Columns {
    fn of(operations: &[Operation]) -> Columns {
        let mut times: Vec<u64> = operations.iter().map(|operation| operation.call).collect();
        times.extend(operations.iter().filter_map(|operation| match operation.outcome {
            Outcome::Returned { at, .. } => Some(at),
            Outcome::Unknown | Outcome::NotExecuted => None,
        }));
        times.sort_unstable();
        times.dedup();
        let step = (BARS_WIDTH_MAX / times.len().max(1)).clamp(1, 4);
        Columns { times, step }
    }

    fn width(&self) -> usize {
        self.times.len() * self.step + 1
    }

    fn column(&self, time: u64) -> usize {
        self.times.partition_point(|&other| other < time) * self.step
    }

    /// Draws `├──┤` from call to return, `├───▶` for an unknown outcome, and `✗` if not executed.
    fn bar(&self, operation: &Operation) -> String {
        let start = self.column(operation.call);
        let (end, last) = match operation.outcome {
            Outcome::Returned { at, .. } => (self.column(at), '┤'),
            Outcome::Unknown => (self.width() - 1, '▶'),
            Outcome::NotExecuted => (start, '✗'),
        };
        let draw = |column: usize| match column {
            _ if column == end => last,
            _ if column == start => '├',
            _ if start < column && column < end => '─',
            _ => ' ',
        };
        (0..self.width()).map(draw).collect()
    }
}
