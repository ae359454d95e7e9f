//! The console's JSON, logins, permissions and headers. `testing/system/test_console.py` tests the
//! page in a browser.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    thread,
};

use pontoon_net::tls;
use pontoon_resp::{Reply, cluster::Slot};
use serde_json::{Value as Json, json};

use crate::support::{Cluster, Connection, eventually, write_certificate};

struct Response {
    status: u16,
    head: String,
    body: String,
}

impl Response {
    fn of(mut stream: impl Read + Write, request: &str) -> Response {
        stream.write_all(request.as_bytes()).unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no header in {text:?}"));
        Response { status: head[9..12].parse().unwrap(), head: head.to_string(), body: body.to_string() }
    }

    fn header(&self, name: &str) -> &str {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
    }

    fn json(&self) -> Json {
        assert_eq!(self.status, 200, "{}", self.body);
        serde_json::from_str(&self.body).unwrap()
    }
}

/// A browser with one cookie.
#[derive(Clone)]
struct Browser {
    port: u16,
    cookie: String,
}

impl Browser {
    fn of(cluster: &Cluster, id: usize) -> Browser {
        // Once a server answers clients, it has started.
        cluster.connect(id).call(&["PING"]);
        Browser { port: cluster.admin_port(id), cookie: String::new() }
    }

    fn socket(&self) -> TcpStream {
        TcpStream::connect(("127.0.0.1", self.port)).unwrap()
    }

    fn request(&self, path: &str, body: Option<&Json>) -> String {
        let (method, body) = body.map_or(("GET", String::new()), |body| ("POST", body.to_string()));
        format!(
            "{method} {path} HTTP/1.1\r\nHost: localhost\r\nCookie: other=1; {}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.cookie,
            body.len()
        )
    }

    fn get(&self, path: &str) -> Response {
        Response::of(self.socket(), &self.request(path, None))
    }

    fn post(&self, path: &str, body: Json) -> Response {
        Response::of(self.socket(), &self.request(path, Some(&body)))
    }

    fn log_in(&self, user: &str, password: &str) -> Browser {
        let response = self.post("/api/login", json!({ "user": user, "password": password }));
        assert_eq!(response.status, 200, "{}", response.body);
        Browser { port: self.port, cookie: response.header("set-cookie").split(';').next().unwrap().into() }
    }

    /// Follows the cursor of `/api/key` or `/api/keys`, and returns the rows of each page.
    fn pages(&self, path: &str, key: &str, field: &str) -> Vec<Vec<Json>> {
        let (mut pages, mut cursor) = (Vec::new(), Json::Null);
        while pages.is_empty() || !cursor.is_null() {
            let page = self.post(path, json!({ "key": key, "cursor": cursor })).json();
            pages.push(page[field].as_array().unwrap().clone());
            cursor = page["next"].clone();
            assert!(pages.len() < 100, "the pages of {key} don't end");
        }
        pages
    }

    /// Asks for everything that the console can show.
    fn all_routes(&self, key: &str) -> Vec<Response> {
        let gets = ["/api/session", "/api/overview", "/api/slow", "/api/cluster"].map(|path| self.get(path));
        let scans = ["/api/keys", "/api/summary"].map(|path| self.post(path, json!({})));
        gets.into_iter().chain(scans).chain([self.post("/api/key", json!({ "key": key }))]).collect()
    }

    fn summaries(&self, query: Json) -> Vec<Json> {
        self.scan("/api/summary", query)
    }

    /// Follows the cursor of a scan, and returns the replies.
    fn scan(&self, path: &str, mut query: Json) -> Vec<Json> {
        let mut replies = Vec::new();
        while replies.is_empty() || !query["cursor"].is_null() {
            let reply = self.post(path, query.clone()).json();
            query["cursor"] = reply["next"].clone();
            replies.push(reply);
            assert!(replies.len() < 100, "the scan doesn't end");
        }
        replies
    }
}

/// Adds up one figure of the summaries for each prefix, whose segments are joined with spaces.
fn totals(summaries: &[Json], figure: &str) -> Json {
    let mut totals = BTreeMap::<String, u64>::new();
    for prefix in summaries.iter().flat_map(|summary| summary["prefixes"].as_array().unwrap()) {
        let segments: Vec<String> = serde_json::from_value(prefix["segments"].clone()).unwrap();
        *totals.entry(segments.join(" ")).or_default() += prefix["tally"][figure].as_u64().unwrap();
    }
    json!(totals)
}

fn call(client: &mut Connection, line: &str) -> Reply {
    let reply = client.call(&line.split(' ').collect::<Vec<_>>());
    assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    reply
}

fn patient_server(flags: &[&str]) -> Cluster {
    Cluster::start(1, flags)
}

#[test]
fn the_console_sets_strict_headers_and_checks_the_host_name() {
    let cluster = patient_server(&["--admin-names", "db.example"]);
    let browser = Browser::of(&cluster, 1);
    for (path, media_type) in
        [("/", "text/html"), ("/main.js", "text/javascript"), ("/api/none", "application/json")]
    {
        let response = browser.get(path);
        assert!(response.header("content-type").starts_with(media_type), "{}", response.head);
        assert!(response.header("content-security-policy").starts_with("default-src 'self';"));
        assert_eq!(
            ["x-content-type-options", "cache-control"].map(|name| response.header(name)),
            ["nosniff", "no-store"]
        );
    }
    let status = |host, path| {
        Response::of(browser.socket(), &format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n")).status
    };
    assert_eq!(["/", "/api/overview", "/metrics"].map(|path| status("other.example", path)), [421, 421, 200]);
    assert_eq!(["db.example:9001", "127.0.0.1"].map(|host| status(host, "/api/overview")), [200, 200]);
    let form = browser.request("/api/keys", Some(&json!({}))).replace("application/json", "text/plain");
    assert_eq!(Response::of(browser.socket(), &form).status, 404, "a form of another site gets nothing");
    // With its ten bytes of framing, this body is one byte too long.
    assert_eq!(browser.post("/api/key", json!({ "key": "k".repeat((512 << 10) - 9) })).status, 413);
}

#[test]
fn logout_a_password_change_or_user_removal_ends_a_session() {
    let cluster = patient_server(&[]);
    let (mut root, stranger) = (cluster.connect(1), Browser::of(&cluster, 1));
    assert_eq!(
        stranger.get("/api/session").json()["user"],
        "default",
        "without a password, there's no login"
    );
    call(&mut root, "ACL SETUSER default >sesame");
    assert!(stranger.all_routes("k").iter().all(|response| response.status == 401));
    let forged = Browser { cookie: format!("pontoon-{}={:032}", stranger.port, 0), ..stranger };
    assert_eq!(forged.get("/api/session").status, 401);
    let log_in = |password| stranger.post("/api/login", json!({ "user": "default", "password": password }));
    let refused = log_in("wrong");
    assert_eq!((refused.status, refused.header("set-cookie")), (401, ""));
    assert!(format!("{:?}", call(&mut root, "ACL LOG")).contains("console"));
    assert!(
        log_in("sesame")
            .header("set-cookie")
            .ends_with("Max-Age=43200; Path=/api; HttpOnly; SameSite=Strict")
    );
    for end in ["", "ACL SETUSER ada resetpass >other", "ACL SETUSER ada off", "ACL DELUSER ada"] {
        call(&mut root, "ACL SETUSER ada on >lovelace");
        let ada = stranger.log_in("ada", "lovelace");
        assert_eq!(ada.get("/api/session").json()["user"], "ada");
        match end {
            "" => drop(ada.post("/api/logout", json!({}))),
            command => drop(call(&mut root, command)),
        }
        assert_eq!(ada.get("/api/session").status, 401, "{end}");
        call(&mut root, "ACL SETUSER ada on >lovelace");
        assert_eq!(ada.get("/api/session").status, 401, "the session doesn't return after {end}");
    }
}

#[test]
fn a_user_without_permissions_sees_no_key_by_any_route() {
    let cluster = patient_server(&[]);
    let (mut root, stranger) = (cluster.connect(1), Browser::of(&cluster, 1));
    for line in [
        "CONFIG SET slowlog-log-slower-than 0",
        "SET hidden:key hidden-value",
        "RPUSH hidden:jobs 1",
        "SET own:key 1",
    ] {
        call(&mut root, line);
    }
    let shows_key = |text: &str| text.contains("hidden");
    let showing: Vec<bool> =
        stranger.all_routes("hidden:key").iter().map(|reply| shows_key(&reply.body)).collect();
    assert_eq!(
        showing,
        [false, false, true, false, true, true, true],
        "a user with all permissions sees the key"
    );
    for (rules, statuses) in [
        ("-@all", [200, 403, 403, 200, 403, 403, 403]),
        ("~* -@all", [200, 403, 403, 200, 403, 403, 403]),
        ("~* +pontoon|slow", [200, 403, 200, 200, 403, 403, 403]),
        ("+@all", [200, 200, 200, 200, 200, 200, 403]),
        ("+@all %W~*", [200, 200, 200, 200, 200, 200, 403]),
        ("allcommands ~* db=1", [200, 200, 403, 200, 403, 403, 403]),
        ("+@all ~own:*", [200, 200, 200, 200, 200, 200, 403]),
    ] {
        call(&mut root, &format!("ACL SETUSER ada reset on >lovelace {rules}"));
        let responses = stranger.log_in("ada", "lovelace").all_routes("hidden:key");
        assert_eq!(responses.iter().map(|response| response.status).collect::<Vec<_>>(), statuses, "{rules}");
        responses
            .iter()
            .for_each(|response| assert!(!shows_key(&response.body), "{rules}: {}", response.body));
        assert_eq!(responses[4].body.contains("own:key"), rules.contains("own"), "{rules}");
        assert_eq!(responses[3].json()["users"].is_null(), !rules.contains("+@all"), "{rules}");
        let mut ada = cluster.connect(1);
        call(&mut ada, "AUTH ada lovelace");
        for subcommand in ["SLOW", "DOCTOR"] {
            assert!(!shows_key(&format!("{:?}", ada.call(&["PONTOON", subcommand]))), "{rules}");
        }
    }
    call(&mut root, "ACL SETUSER ada reset on >lovelace ~* +@all -getrange");
    assert_eq!(
        stranger.log_in("ada", "lovelace").post("/api/key", json!({ "key": "hidden:key" })).status,
        403
    );
}

#[test]
fn paging_returns_each_element_once_for_every_type() {
    let cluster = patient_server(&[]);
    let (mut client, browser) = (cluster.connect(1), Browser::of(&cluster, 1));
    let script = "redis.call('JSON.MSET', 'array', '$', '[]', 'object', '$', '{}', 'scalar', '$', '1') \
        for n = 1, 600 do \
        redis.call('JSON.ARRAPPEND', 'array', '$', n) redis.call('JSON.SET', 'object', n, n) \
        redis.call('RPUSH', 'list', n) redis.call('SADD', 'set', n) redis.call('HSET', 'hash', n, 'v') \
        redis.call('ZADD', 'zset', n, n) redis.call('XADD', 'stream', n .. '-0', 'f', 'v') \
        redis.call('SET', 'p*:' .. n, 'v', 'EX', 9999) end \
        redis.call('SET', 'string', string.rep('€', 3000)) redis.call('SET', '\\255\\\\', '\\0<b>')";
    assert_eq!(client.call(&["EVAL", script, "0"]), Reply::Nil);
    for (key, column) in
        [("list", 1), ("set", 0), ("hash", 0), ("zset", 1), ("stream", 0), ("array", 1), ("object", 0)]
    {
        let pages = browser.pages("/api/key", key, "rows");
        let elements: Vec<String> = pages.iter().flatten().map(|row| row[column].to_string()).collect();
        assert!(pages.len() > 1, "{key}");
        assert_eq!((elements.len(), elements.iter().collect::<BTreeSet<_>>().len()), (600, 600), "{key}");
    }
    assert_eq!(browser.pages("/api/key", "scalar", "rows"), [[json!(["$", "1"])]]);
    client.ask("BF.INSERT seen CAPACITY 5 NONSCALING ITEMS a b");
    let properties =
        json!([["Capacity", 5], ["Size", 104], ["Number of filters", 1], ["Number of items inserted", 2]]);
    assert_eq!(json!(browser.pages("/api/key", "seen", "rows").concat()), properties);
    assert_eq!(browser.pages("/api/keys", "seen", "keys")[0][0]["size"], 2);
    assert!(browser.pages("/api/keys", "array", "keys")[0][0]["size"].as_i64() > Some(2_000));
    let pages = browser.pages("/api/key", "string", "rows");
    assert_eq!(pages.iter().map(|rows| rows[0][1].as_str().unwrap()).collect::<String>(), "€".repeat(3000));
    assert_eq!(browser.pages("/api/key", r"\xff\\", "rows"), [[json!([0, r"\x00<b>"])]]);

    let keys = browser.pages("/api/keys", "p*:", "keys").concat();
    assert_eq!(keys.iter().map(|row| row["key"].to_string()).collect::<BTreeSet<_>>().len(), 600);
    assert!(
        keys.iter()
            .all(|row| row["type"] == "string" && row["size"] == 1 && row["ttl_ms"].as_i64() > Some(0))
    );
    assert!(browser.pages("/api/keys", "*", "keys").concat().is_empty(), "a prefix is no pattern");
    assert_eq!(browser.post("/api/key", json!({ "key": "list", "database": 1 })).status, 404);

    call(&mut client, "XGROUP CREATE stream workers 0");
    call(&mut client, "XREADGROUP GROUP workers ada COUNT 2 STREAMS stream >");
    let group = &browser.post("/api/key", json!({ "key": "stream" })).json()["groups"][0];
    assert_eq!(
        [&group["pending"], &group["lag"], &group["oldest_pending"][1][0]],
        [&json!(2), &json!(598), &json!("2-0")]
    );
}

#[test]
fn a_page_of_large_elements_is_short_and_marks_truncation() {
    let cluster = patient_server(&[]);
    let (mut client, browser) = (cluster.connect(1), Browser::of(&cluster, 1));
    let script = "local fields = {} \
        for n = 1, 260 do fields[n] = string.rep('x', 500) end \
        for n = 1, 12 do redis.call('XADD', 'stream', n .. '-0', unpack(fields)) end \
        redis.call('XADD', 'stream', '13-0', 'f', 'v') \
        for n = 1, 12 do redis.call('RPUSH', 'list', string.rep('x', 20000)) end \
        redis.call('SET', string.rep('k', 5000), 'v')";
    assert_eq!(client.call(&["EVAL", script, "0"]), Reply::Nil);
    let lengths = |pages: &[Vec<Json>]| pages.iter().map(Vec::len).collect::<Vec<_>>();
    assert_eq!(lengths(&browser.pages("/api/key", "list", "rows")), [10, 2]);
    let pages = browser.pages("/api/key", "stream", "rows");
    assert_eq!(lengths(&pages), [1; 13], "the newest entry is small, but the next nine aren't");
    assert_eq!(pages[1][0][1][201], "(30 more fields)");
    let key = &browser.post("/api/keys", json!({ "key": "k" })).json()["keys"][0];
    assert!(key["is_cut"] == true && key["key"].as_str().unwrap().ends_with("k... (904 more bytes)"));
}

#[test]
fn json_is_sent_whole_so_that_the_page_can_format_it() {
    let cluster = patient_server(&[]);
    let (mut client, browser) = (cluster.connect(1), Browser::of(&cluster, 1));
    let array = |bytes: usize| format!("[{}]", "1".repeat(bytes - 2));
    let (longest, too_long) = (array(64 << 10), array((64 << 10) + 1));
    call(&mut client, &format!("MSET longest {longest} too-long {too_long}"));
    call(&mut client, &format!("RPUSH list {longest} {too_long}"));
    assert_eq!(browser.pages("/api/key", "longest", "rows"), [[json!([0, longest])]]);
    let pages = browser.pages("/api/key", "too-long", "rows");
    assert_eq!(pages[0][0][1].as_str().unwrap().len(), 4096);
    assert_eq!(pages.iter().map(|rows| rows[0][1].as_str().unwrap()).collect::<String>(), too_long);
    let rows = browser.pages("/api/key", "list", "rows").concat();
    assert_eq!(rows[0][1], longest);
    assert!(rows[1][1].as_str().unwrap().ends_with("1... (61441 more bytes)"));
}

#[test]
fn large_parts_of_a_document_are_paged_instead_of_truncated() {
    let cluster = patient_server(&[]);
    let (mut client, browser) = (cluster.connect(1), Browser::of(&cluster, 1));
    let items: Vec<_> = (0..300).map(|id| json!({ "id": id, "text": "x".repeat(300) })).collect();
    for (document, path) in
        [(json!([0, [items], 0]), "$[1][0]"), (json!({ "a": 0, "b": items, "c": 0 }), r#"$["b"]"#)]
    {
        assert_eq!(client.call(&["JSON.SET", "document", "$", &document.to_string()]), Reply::Ok);
        let rows = browser.pages("/api/key", "document", "rows").concat();
        let expected =
            items.iter().enumerate().map(|(at, item)| json!([format!("{path}[{at}]"), item.to_string()]));
        assert_eq!(rows[1..rows.len() - 1], expected.collect::<Vec<_>>());
    }
}

#[test]
fn a_summary_counts_each_key_once_and_ranks_the_queues() {
    let cluster = patient_server(&[]);
    let (mut client, browser) = (cluster.connect(1), Browser::of(&cluster, 1));
    let script = "for n = 1000, 5999 do redis.call('SET', 'user:' .. n, 'v') end \
        for n = 1, 7 do for _ = 1, n do redis.call('RPUSH', 'queue:{a}:' .. n, 'job') end end";
    assert_eq!(client.call(&["EVAL", script, "0"]), Reply::Nil);
    for line in ["XADD log/events * f v", "ZADD task-meta-1f-2e 1 a 2 b", "SADD plain a b c", "SET {}:a v"] {
        call(&mut client, line);
    }
    call(&mut client, &format!("SET {} v", ":".repeat(20)));
    let summaries = browser.summaries(json!({}));
    let deepest = [":"; 8].join(" ");
    assert_eq!(
        totals(&summaries, "keys"),
        json!({ "": 1, deepest: 1, "log/": 1, "queue: {a}:": 7, "task- meta-": 1, "user:": 5000, "{}:": 1 })
    );
    let tagged = totals(&summaries, "tagged_keys");
    assert_eq!([&tagged["queue: {a}:"], &tagged["user:"], &tagged["{}:"]], [7, 0, 0]);
    let Reply::Integer(bytes) = call(&mut client, "MEMORY USAGE user:1000") else { panic!("it has no size") };
    assert_eq!(totals(&summaries, "bytes")["user:"], 5000 * bytes);
    assert_eq!(summaries[0]["total_keys"], 5012);
    assert_eq!(summaries.last().unwrap()["covered"], 1.0);
    let ranked = |at: usize| -> Json {
        let queues = summaries.iter().flat_map(|summary| summary["longest"][at].as_array().unwrap());
        queues.map(|queue| queue["size"].clone()).collect()
    };
    assert_eq!([0, 1, 2].map(ranked), [json!([7, 6, 5, 4, 3]), json!([1]), json!([2])]);

    let streams = json!({ "type": "stream" });
    assert_eq!(totals(&browser.summaries(streams.clone()), "keys"), json!({ "log/": 1 }));
    let listed = browser.scan("/api/keys", streams);
    let rows = listed.iter().flat_map(|page| page["keys"].as_array().unwrap());
    assert_eq!(rows.map(|row| &row["key"]).collect::<Vec<_>>(), ["log/events"]);
    assert_eq!(totals(&browser.summaries(json!({ "database": 1 })), "keys"), json!({}));
    let backward = r#"{ "whole": [0, 1], "remaining": [[1, 0]] }"#;
    for query in [json!({ "type": "tree" }), json!({ "cursor": "0" }), json!({ "cursor": backward })] {
        assert_eq!(browser.post("/api/summary", query).status, 400);
    }
}

#[test]
fn a_sample_is_bounded_and_a_hash_tag_does_not_skew_it() {
    let cluster = patient_server(&[]);
    let (mut client, browser) = (cluster.connect(1), Browser::of(&cluster, 1));
    assert_eq!(Slot::of(b"{06S}").number(), 0, "a plain scan starts there");
    let script = "for n = 1, 6000 do redis.call('MSET', 'job:{06S}:' .. n, 'v', 'user:' .. n, 'v') end \
        redis.call('SET', 'late:{a}:1', 'v')";
    assert_eq!(client.call(&["EVAL", script, "0"]), Reply::Nil);
    let mut sample = browser.summaries(json!({}));
    assert!(sample.iter().all(|summary| summary["scanned"].as_u64().unwrap() <= 4_000));
    // A busy server needs more than one reply for that many keys.
    let mut scanned = 0;
    sample.retain(|summary| {
        scanned += summary["scanned"].as_u64().unwrap();
        scanned <= 4_000
    });
    let [users, jobs] =
        ["user:", "job: {06S}:"].map(|prefix| totals(&sample, "keys")[prefix].as_f64().unwrap());
    assert!(users + jobs <= 4000.0, "{users} + {jobs}");
    let estimate = users / sample.last().unwrap()["covered"].as_f64().unwrap();
    assert!((5400.0..6600.0).contains(&estimate), "{estimate}");
    assert_eq!(browser.summaries(json!({ "key": "late:{a}" })).len(), 1, "only the tag's slot is scanned");
}

#[test]
fn a_summary_has_only_the_figures_that_the_user_may_read() {
    let cluster = patient_server(&[]);
    let mut root = cluster.connect(1);
    for line in ["RPUSH own:jobs a b", "RPUSH other:jobs a b c", "ACL SETUSER ada on >lovelace ~own:* +@read"]
    {
        call(&mut root, line);
    }
    let ada = Browser::of(&cluster, 1).log_in("ada", "lovelace");
    let summaries = ada.summaries(json!({}));
    assert_eq!(totals(&summaries, "keys"), json!({ "own:": 1 }));
    assert!(
        summaries.iter().all(|summary| summary["total_keys"].is_null() && summary["total_bytes"].is_null())
    );
    assert!(summaries.iter().any(|summary| summary["longest"][0][0]["size"] == 2));
    for rules in ["-memory -llen", "+llen -type"] {
        call(&mut root, &format!("ACL SETUSER ada {rules}"));
        let summaries = ada.summaries(json!({}));
        assert_eq!(totals(&summaries, "bytes"), json!({ "own:": 0 }));
        assert!(summaries.iter().all(|summary| summary["longest"] == json!([[], [], []])), "{rules}");
        assert!(summaries.iter().any(|summary| summary["unmeasured"] == 1), "{rules}");
    }
}

#[test]
fn a_summary_leaves_out_queues_that_vanish_while_it_reads() {
    let cluster = patient_server(&[]);
    let (mut client, browser) = (cluster.connect(1), Browser::of(&cluster, 1));
    let script = "for n = 1, 30 do redis.call('DEL', n) local state = (n + ARGV[1]) % 3 \
        if state == 0 then redis.call('RPUSH', n, 'job') elseif state == 1 then redis.call('SET', n, 'v') end \
        end";
    thread::scope(|scope| {
        let writer = scope.spawn(move || {
            for round in 0..300 {
                // Lists are alternately replaced and deleted.
                let shift = [0, 1, 0, 2][round % 4].to_string();
                assert_eq!(client.call(&["EVAL", script, "0", &shift]), Reply::Nil);
            }
        });
        while !writer.is_finished() {
            let summary = browser.post("/api/summary", json!({})).json();
            assert_eq!(summary["unmeasured"], 0);
            assert!(
                summary["longest"][0].as_array().unwrap().iter().all(|list| list["size"] == 1),
                "{summary}"
            );
        }
    });
}

#[test]
fn a_shard_shows_its_own_keys_and_names_the_slot_of_others() {
    let mut cluster = Cluster::start_some(1, 2, &[]);
    let mut client = cluster.connect(1);
    // The slots of the tags are 3,300 and 15,495.
    for line in ["MSET {b}:1 v {a}:1 v", "SELECT 1", "MSET {b}:1 v {a}:1 v"] {
        call(&mut client, line);
    }
    let script = "redis.call('SELECT', 2) for n = 1, 5000 do redis.call('SET', n, 'v') end";
    assert_eq!(client.call(&["EVAL", script, "0"]), Reply::Nil);
    cluster.run_at(1, &["pin", "1:9000"]).expect(0, &[]);
    let lower = Browser::of(&cluster, 1);
    let cursor = &lower.post("/api/summary", json!({ "database": 2 })).json()["next"];
    cluster.split(1, 8192, &[2]);
    let upper = Browser::of(&cluster, 2);
    let keys =
        |browser: &Browser, database: u8| totals(&browser.summaries(json!({ "database": database })), "keys");
    assert_eq!([keys(&lower, 0), keys(&upper, 0)], [json!({ "{b}:": 1 }), json!({ "{a}:": 1 })]);
    assert_eq!(keys(&upper, 1), json!({ "{a}:": 1, "{b}:": 1 }));
    assert_eq!(lower.post("/api/summary", json!({ "database": 2, "cursor": cursor })).status, 409);
    for path in ["/api/keys", "/api/summary", "/api/key"] {
        assert!(lower.post(path, json!({ "key": "{a}:1" })).body.contains("slot 15495, which another shard"));
        assert!(lower.post(path, json!({ "database": 1 })).body.contains("slot 9000, which another shard"));
        assert_eq!(upper.post(path, json!({ "database": 1, "key": "{b}:1" })).status, 200);
    }
}

#[test]
fn the_console_serves_every_manual_page_that_the_doctor_cites() {
    let cluster = patient_server(&[]);
    let browser = Browser::of(&cluster, 1);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let doctor = root.join("crates/server/src/diagnosis/doctor");
    let rules = fs::read_dir(&doctor).unwrap().map(|entry| entry.unwrap().path());
    let files = rules.chain([doctor.with_extension("rs")]).filter(|path| path.is_file());
    let source: String = files.map(|path| fs::read_to_string(path).unwrap()).collect();
    let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
    let pages: Vec<&str> = code.filter_map(|line| line.get(line.find("docs/")?..line.find(".md")?)).collect();
    assert!(!pages.is_empty());
    for page in pages {
        let text = fs::read_to_string(root.join(format!("{page}.md"))).unwrap();
        assert!(browser.get(&format!("/{page}.md")).body == text, "add {page}.md to MANUAL in console.rs");
    }
}

#[test]
fn the_cluster_page_shows_settings_users_and_the_import() {
    let cluster = patient_server(&[]);
    let (mut client, browser) = (cluster.connect(1), Browser::of(&cluster, 1));
    call(&mut client, "CONFIG SET key-bytes-max 1024");
    call(&mut client, "ACL SETUSER ada on >lovelace ~a:*");
    call(&mut client, "IMPORT BEGIN 0 first 10.0.0.9:6379");
    let page =
        eventually(|| Some(browser.get("/api/cluster").json()).filter(|page| !page["import"].is_null()));
    let page = page.expect("the import is shown");
    assert_eq!([&page["import"]["state"], &page["import"]["source"]], ["open", "10.0.0.9:6379"]);
    assert_eq!([&page["settings"][0]["value"], &page["settings"][0]["default"]], ["1KiB", "64KiB"]);
    let ada = json!({ "name": "ada", "is_on": true, "has_password": true, "rules": ["~a:*", "-@all"] });
    assert_eq!(page["users"][0], ada, "no hash of a password is shown");
}

#[test]
fn the_overview_shows_all_members_even_without_a_leader() {
    let mut cluster = Cluster::start(3, &[]);
    let browser = Browser::of(&cluster, 1);
    let await_overview = |holds: &dyn Fn(&Json) -> bool| {
        let overview = || browser.get("/api/overview").json();
        eventually(|| Some(overview()).filter(holds)).unwrap_or_else(|| panic!("{}", overview()))
    };
    let overview = await_overview(&|overview| {
        let mut members = overview["members"].as_array().unwrap().iter();
        overview["health"]["verdict"] == "healthy"
            && members.all(|member| member["sample"]["version"] == env!("CARGO_PKG_VERSION"))
    });
    let after = overview["points"].as_array().unwrap().last().unwrap()["at_ms"].as_u64();
    let later = browser.get(&format!("/api/overview?after={}", after.unwrap())).json();
    assert!(later["points"].as_array().unwrap().iter().all(|point| point["at_ms"].as_u64() > after));
    (2..=3).for_each(|id| cluster.kill(id));
    let overview = await_overview(&|overview| {
        overview["problems"][0].to_string().contains("start the servers that are down")
    });
    let members = overview["members"].as_array().unwrap();
    assert_eq!(
        members.iter().map(|member| member["is_up"] == true).collect::<Vec<_>>(),
        [true, false, false]
    );
    assert_eq!(members[2]["sample"]["admin_address"], format!("127.0.0.1:{}", cluster.admin_port(3)));
}

#[test]
fn with_a_certificate_the_console_speaks_tls() {
    let directory = tempfile::tempdir().unwrap();
    let [certificate, key] = write_certificate(directory.path(), "localhost");
    let cluster = patient_server(&["--tls-cert-file", &certificate, "--tls-key-file", &key]);
    let browser = Browser::of(&cluster, 1);
    let config =
        tls::client_config(tls::trust_store(&fs::read(&certificate).unwrap()).unwrap(), None).unwrap();
    let connection = rustls::ClientConnection::new(config, "localhost".try_into().unwrap());
    let stream = rustls::StreamOwned::new(connection.unwrap(), browser.socket());
    let login = json!({ "user": "default", "password": "" });
    let response = Response::of(stream, &browser.request("/api/login", Some(&login)));
    assert!(response.header("set-cookie").ends_with("; Secure"), "{}", response.head);
    assert_eq!(browser.get("/metrics").status, 200);
}

#[test]
fn the_overview_shows_shards_only_after_a_split() {
    let mut cluster = Cluster::start_some(1, 2, &[]);
    let shards =
        |cluster: &Cluster, id| Browser::of(cluster, id).get("/api/overview").json()["shards"].clone();
    cluster.await_leader();
    assert_eq!(shards(&cluster, 1), Json::Null);
    cluster.split(1, 100, &[2]);
    let found = shards(&cluster, 2);
    assert_eq!(found["own"], 100);
    let session = Browser::of(&cluster, 2).get("/api/session").json();
    assert_eq!(session["shard"], json!({ "id": 100, "slots": "100-16383" }));
    assert_eq!(
        found["all"][0],
        json!({ "id": 0, "slots": "0-99", "pinned": [], "servers": [cluster.address(1)] })
    );
}

#[test]
fn indexes_and_their_failures_are_shown_without_leaking_data() {
    let cluster = patient_server(&[]);
    let (browser, mut client) = (Browser::of(&cluster, 1), cluster.connect(1));
    for line in ["SELECT 2", "FT.CREATE prices SCHEMA n NUMERIC", "HSET a n 1", "HSET hidden n hidden"] {
        call(&mut client, line);
    }
    let index = || browser.get("/api/overview").json()["indexes"][0].clone();
    cluster.wait_until("the failure is shown", || index()["failures"] == 1);
    let shown = ["name", "database", "documents", "backfill_percent"].map(|field| index()[field].clone());
    assert_eq!(json!(shown), json!(["prices", 2, 1, null]));
    assert!(!browser.get("/api/overview").body.contains("hidden"));
    let is_reported = || cluster.run(&["doctor"]).stdout.contains("Index \"prices\" in database 2");
    assert!(is_reported());
    call(&mut client, "HSET hidden n 2");
    cluster.wait_until("the problem clears", || !is_reported());
}
