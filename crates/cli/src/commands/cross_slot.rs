//! Tells an operator whether the application is ready for `cluster-mode strict`.

use std::time::Instant;

use pontoon_cli_support::remote::{
    access::Access,
    connection::Connection,
    info::{ANSWER_TIMEOUT, Row},
};
use pontoon_resp::Reply;

/// The requests with several slots that one server has seen since its start.
struct Requests {
    count: u64,
    last_command: String,
    last_seconds_ago: u64,
}

/// Returns a line about the requests with several slots on all these servers, or an empty text if
/// there were none.
pub fn note(rows: &[Row], access: &Access) -> String {
    let answering = rows.iter().filter(|(_, info)| info.is_ok());
    let all: Vec<Requests> = answering.filter_map(|(server, _)| ask(server, access)).collect();
    let Some(last) = all.iter().min_by_key(|requests| requests.last_seconds_ago) else {
        return String::new();
    };
    let requests = match all.iter().map(|requests| requests.count).sum() {
        1_u64 => "1 request has".to_string(),
        count => format!("{count} requests have"),
    };
    format!(
        "{requests} used several slots since the servers started, which cluster-mode strict refuses; \
         the last one: {}, {} s ago\n",
        last.last_command.to_uppercase(),
        last.last_seconds_ago
    )
}

fn ask(server: &str, access: &Access) -> Option<Requests> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let reply = Connection::open(server, access, deadline).ok()?.call(&["INFO", "cluster"], deadline).ok()?;
    let (Reply::Bytes(text) | Reply::Verbatim(text)) = reply else { return None };
    let text = str::from_utf8(&text).ok()?;
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    Some(Requests {
        count: field("cross_slot_requests")?.parse().ok()?,
        last_command: field("cross_slot_last_command")?.to_string(),
        last_seconds_ago: field("cross_slot_last_seconds_ago")?.parse().ok()?,
    })
}
