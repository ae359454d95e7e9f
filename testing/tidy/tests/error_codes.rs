//! `ErrorCode` has the code of every error that a server or a proxy sends, and only a few places
//! use the codes that make client libraries resend a pipeline.

use pontoon_tidy::{read, sources};

/// The crates that write replies.
const SENDERS: [&str; 5] = ["connection", "kv", "lua", "proxy", "server"];
/// Uppercase words that begin strings other than errors.
const NO_CODES: [&str; 12] = [
    "CPU",
    "BACKUP",
    "BYRADIUS",
    "CLIENT",
    "FROMMEMBER",
    "GROUP",
    "HELP",
    "JSON",
    "LIMIT",
    "RESP",
    "STORE",
    "XTRIM",
];

/// The codes after which a library resends other requests too. Servers never send the last one.
const RESENT: [&str; 6] = ["CLUSTERDOWN", "LOADING", "NOREPLICAS", "READONLY", "TRYAGAIN", "MASTERDOWN"];
/// The files that may name such a code, each with the reason why no write is repeated.
const MAY_USE_RESENT: [(&str, &[&str]); 6] = [
    // The connection refuses the rest of the pipeline.
    ("connection/src/machine.rs", &["READONLY"]),
    ("connection/src/machine/host.rs", &["CLUSTERDOWN", "NOREPLICAS"]),
    ("connection/src/reply.rs", &["NOREPLICAS", "READONLY", "TRYAGAIN"]),
    // Only frozen feature levels have this reply.
    ("kv/src/exec/call.rs", &["LOADING"]),
    // The lane refuses the rest of the pipeline.
    ("proxy/src/relay/frames.rs", &["NOREPLICAS"]),
    // This one only reads the code.
    ("proxy/src/router/shard/probe.rs", &["READONLY"]),
];

/// The lines of code in the crates that write replies, with their paths below `crates`.
fn sending_lines() -> Vec<(String, String)> {
    let mut found = Vec::new();
    for (path, text) in sources() {
        let Some(path) = path.to_str().unwrap().strip_prefix("crates/") else { continue };
        let is_sender = SENDERS.iter().any(|name| path.starts_with(&format!("{name}/src/")));
        if is_sender && !path.contains("/fuzz") && !path.ends_with("/tests.rs") {
            let lines = text.split("#[cfg(test)]\nmod tests").next().unwrap().lines();
            let code = lines.filter(|line| !line.trim_start().starts_with("//"));
            found.extend(code.map(|line| (path.to_string(), line.to_string())));
        }
    }
    found
}

/// The codes in [`RESENT`] that a line has as the start of a string, or as an `ErrorCode`.
fn resent_codes(line: &str) -> impl Iterator<Item = &'static str> {
    let uppercase = line.to_uppercase();
    RESENT.into_iter().filter(move |code| {
        uppercase.contains(&format!("ERRORCODE::{code}"))
            || [format!("\"{code} "), format!("\"-{code} ")].iter().any(|start| line.contains(start))
    })
}

/// The first words of the strings in a line that look like errors: capitals, and then a sentence.
fn codes(line: &str) -> impl Iterator<Item = &str> {
    line.split('"').skip(1).step_by(2).filter_map(|text| {
        let (code, rest) = text.trim_start_matches('-').split_once(' ')?;
        let is_code = code.len() >= 3 && code.bytes().all(|byte| byte.is_ascii_uppercase());
        let is_sentence = rest.contains(|letter: char| letter.is_ascii_lowercase());
        (is_code && is_sentence).then_some(code)
    })
}

#[test]
fn every_error_that_is_sent_has_a_known_code() {
    let known = read("crates/resp/src/error_code.rs");
    let is_new = |code: &&str| !known.contains(&format!(" = \"{code}\",")) && !NO_CODES.contains(code);
    let mut found = Vec::new();
    for (path, line) in sending_lines() {
        found.extend(codes(&line).filter(is_new).map(|code| format!("{path}: {code}")));
    }
    assert!(found.is_empty(), "add these to ErrorCode, or to NO_CODES: {found:#?}");
}

#[test]
fn the_error_code_rule_detects_errors() {
    let line = r#"reply("SOLDOUT try later", b"-GONE for {id}", "PONTOON ID", "Not this")"#;
    assert_eq!(codes(line).collect::<Vec<_>>(), ["SOLDOUT", "GONE"]);
}

#[test]
fn no_other_error_makes_a_library_resend_its_pipeline() {
    let mut found = Vec::new();
    for (path, line) in sending_lines() {
        let is_allowed =
            |code| MAY_USE_RESENT.iter().any(|(file, codes)| *file == path && codes.contains(&code));
        found.extend(
            resent_codes(&line).filter(|code| !is_allowed(*code)).map(|code| format!("{path}: {code}")),
        );
    }
    assert!(found.is_empty(), "use NOTREADY, or a new code in the state machine: {found:#?}");
}

#[test]
fn the_resend_rule_detects_codes() {
    let line = r#"class(&[READONLY]), "TRYAGAIN {why}", b"-MASTERDOWN now", ErrorCode::Loading"#;
    assert_eq!(resent_codes(line).collect::<Vec<_>>(), ["LOADING", "TRYAGAIN", "MASTERDOWN"]);
}
