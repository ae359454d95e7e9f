//! ACL replies, compared with the Redis replies recorded in `users.txt` and the Valkey replies in
//! `databases.txt`.
//!
//! A line such as `anna> GET a` is a request, with the name of its connection. The next line is the
//! reply, or `closed`.

use std::collections::BTreeMap;

use pontoon_resp::Reply;

use super::redis::RedisServer;
use crate::support::{Cluster, Connection};

const USERS: &str = include_str!("users.txt");
const DATABASES: &str = include_str!("databases.txt");

#[test]
fn acl_replies_match_redis() {
    let pontoon = Cluster::start(1, &[]);
    assert_replies(USERS, pontoon.port(1));
    if let Some(redis) = RedisServer::start() {
        assert_replies(USERS, redis.port());
    }
}

#[test]
fn database_rules_match_valkey() {
    let pontoon = Cluster::start(1, &[]);
    assert_replies(DATABASES, pontoon.port(1));
    if let Some(valkey) = RedisServer::start_valkey() {
        assert_replies(DATABASES, valkey.port());
    }
}

/// Covers the server's own commands too, which the registry of data commands lacks.
#[test]
fn a_database_rule_denies_whatever_it_denies_in_valkey() {
    let Some(valkey) = RedisServer::start_valkey() else { return };
    let cluster = Cluster::start(1, &[]);
    let mut both = [cluster.connect(1), Connection::open(valkey.port()).unwrap()];
    for server in &mut both {
        assert_eq!(server.ask("ACL SETUSER anna ~* &* +@all db=2"), Reply::Ok);
    }
    let Reply::Array(names) = both[0].ask("COMMAND LIST") else { panic!("no list of commands") };
    let mut denied = 0;
    for name in names.iter().map(crate::support::text) {
        // The shortest form that both accept. An error means that a server lacks the form.
        let mut verdicts = (0..8).map(|count| {
            let request = format!("ACL DRYRUN anna {}{}", name.replace('|', " "), " 1".repeat(count));
            both.each_mut().map(|server| server.ask(&request))
        });
        let accepted = verdicts.find(|both| !both.iter().any(|reply| matches!(reply, Reply::Error(_))));
        if let Some([own, Reply::Bytes(_)]) = accepted {
            assert_ne!(own, Reply::Ok, "{name}");
            denied += 1;
        }
    }
    assert!(denied > 150, "only {denied} denials were compared");
}

fn assert_replies(transcript: &str, port: u16) {
    let mut connections = BTreeMap::new();
    let mut lines = transcript.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let Some((name, request)) = line.split_once("> ") else { continue };
        let connect = || Connection::open(port).expect("the server accepts connections");
        let connection: &mut Connection = connections.entry(name).or_insert_with(connect);
        let reply = connection.try_call(&words(request)).map_or("closed".to_string(), |reply| show(&reply));
        // Redis lists this flag for each user. Pontoon checks every payload anyway.
        let reply = reply.replace(", \"sanitize-payload\"", "").replace(" sanitize-payload", "");
        let (expected, _) = lines.next().expect("a request has a reply");
        assert_eq!(reply, expected, "line {number}: {line}");
        if reply == "closed" {
            connections.remove(name);
        }
    }
}

/// Splits a request at its spaces, except for those in double quotes.
fn words(request: &str) -> Vec<String> {
    let (mut words, mut is_quoted) = (vec![String::new()], false);
    for letter in request.chars() {
        match letter {
            '"' => is_quoted = !is_quoted,
            ' ' if !is_quoted => words.push(String::new()),
            letter => words.last_mut().expect("there is one").push(letter),
        }
    }
    words
}

fn show(reply: &Reply) -> String {
    match reply {
        Reply::Ok => "OK".to_string(),
        Reply::Status(text) => text.to_string(),
        Reply::Error(text) => format!("-{text}"),
        Reply::Integer(number) => number.to_string(),
        Reply::Bytes(text) => format!("\"{}\"", String::from_utf8_lossy(text)),
        Reply::Nil | Reply::NullArray => "nil".to_string(),
        Reply::Array(replies) => format!("[{}]", replies.iter().map(show).collect::<Vec<_>>().join(", ")),
        other => panic!("no reply of RESP2: {other:?}"),
    }
}
