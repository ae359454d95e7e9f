//! Finds the value at which a counter that the mistake has deleted repeats no id.

use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::Reply;
use pontoon_resp::parse_integer;

use super::{
    image,
    ledger::Ledger,
    record::{Image, Record},
    request::Request,
    rules::Reason,
    usage::Usage,
};
use crate::args::UndoArgs;

/// Whether a counter has issued only ids up to its old value, as it does just after a flush.
/// Restoring it then prevents repeats, rather than causing them.
pub(super) fn stays_below_image(
    ledger: &Ledger,
    request: &Request,
    record: &Record,
    usage: Usage,
) -> Result<bool, Failure> {
    let Some(old) = image::integer(ledger, &record.image)? else { return Ok(false) };
    let before = match request.read(record.database, "GET", &record.key)? {
        Reply::Nil => Some(0),
        Reply::Bytes(digits) => parse_integer(&digits),
        _ => None,
    };
    Ok(!usage.is_rewritten() && before.is_some_and(|before| before.saturating_add(usage.increments) <= old))
}

/// Whether a request deletes a counter that has issued ids. It must then return to its latest
/// value, because leaving it missing would repeat all of them.
pub(super) fn has_peaked(
    ledger: &Ledger,
    args: &UndoArgs,
    request: &Request,
    record: &Record,
    usage: Usage,
) -> Result<bool, Failure> {
    let is_counter = matches!(record.reason(args), Some(Reason::Counter(_))) && !record.is_tied;
    if !is_counter || !usage.is_flush() && !usage.is_blind_deletion() {
        return Ok(false);
    }
    let Reply::Bytes(digits) = request.read(record.database, "GET", &record.key)? else { return Ok(false) };
    Ok(match image::integer(ledger, &record.image)? {
        Some(old) => parse_integer(&digits).is_some_and(|latest| latest >= old),
        // Whoever creates a counter and deletes it by name is done with it.
        None => record.image == Image::Missing && usage.is_flush(),
    })
}
