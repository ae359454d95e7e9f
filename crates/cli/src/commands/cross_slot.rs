//! Tells an operator whether the application is ready for `cluster-mode strict`.

use pontoon_cli_support::remote::info::{Row, answers};

/// Returns a line about the requests with several slots on all these servers, or an empty text if
/// there were none.
pub fn note(rows: &[Row]) -> String {
    let all: Vec<_> = answers(rows).filter_map(|(_, status)| status.cross_slot.as_ref()).collect();
    let Some(last) = all.iter().min_by_key(|requests| requests.last_age_s) else {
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
        last.last_age_s
    )
}
