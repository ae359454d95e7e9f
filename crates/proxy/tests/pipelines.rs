//! Which client gets each reply of a shared pipeline, and when a request is handed back.

use pontoon_connection::protocol::{Cause, Notice, ReportedState};
use pontoon_proxy::{ClientHandle, PipelineLimits, Pipelines, Sharing};
use pontoon_resp::{Parsed, RequestLimits, RequestParser};

use crate::script::{NOTHING, Script};

/// Clients 0 and 1 have logged in and used a key. The test plays the server on the shared link.
struct Clients {
    script: Script,
    pipelines: Pipelines,
    handles: [ClientHandle; 2],
    /// The request with which a client qualifies for a pipeline.
    proof: &'static str,
}

impl Clients {
    fn new(proof: &'static str) -> Clients {
        let limits = PipelineLimits { readers_min: 0, writers_min: 0, ..PipelineLimits::default() };
        let mut pipelines = Pipelines::new(limits);
        let handles = [(); 2].map(|()| pipelines.add_client());
        let mut clients = Clients { script: Script::new(), pipelines, handles, proof };
        for client in 0..2 {
            clients.log_in(client);
            assert!(!clients.admit(client), "the link isn't ready");
        }
        clients
    }

    /// Accepts the link, and lets both clients share this request.
    fn sharing(request: &'static str) -> Clients {
        let mut clients = Clients::new(request);
        // These are the replies to `PROXY BEGIN`, `AUTH`, `HELLO` and `PROXY UNORDERED`.
        clients.reply(0, "+OK 1;+OK;+OK;+OK");
        clients.sent();
        assert!(clients.admit(0) && clients.admit(1));
        for client in 0..2 {
            assert_eq!(clients.serve(client, &format!("{request}\r\n")), (Sharing::Waiting, "".into()));
        }
        clients
    }

    fn log_in(&mut self, client: u64) {
        let login = Some(vec!["AUTH".into(), "shop".into(), "old".into()]);
        self.script.connect_with(
            client,
            "AUTH shop old",
            ReportedState { login, ..ReportedState::default() },
        );
    }

    /// Uses the client's own link, and then asks for a pipeline.
    fn admit(&mut self, client: u64) -> bool {
        self.script.send(client, self.proof);
        self.script.reply(client, ":0");
        let (now, (relay, router)) = (self.script.now, self.script.parts(client));
        self.pipelines.admit(self.handles[client as usize], relay, now, router)
    }

    fn serve(&mut self, client: u64, input: &str) -> (Sharing, String) {
        let (now, (relay, router)) = (self.script.now, self.script.parts(client));
        relay.buffers().from_client.extend(input.bytes());
        let sharing = self.pipelines.serve(self.handles[client as usize], relay, now, router);
        (sharing, String::from_utf8_lossy(&relay.buffers().to_client.split()).trim_end().into())
    }

    fn reply(&mut self, offset: i64, replies: &str) {
        let input = self.pipelines.links().next().unwrap().from_server;
        if offset != 0 {
            Notice::Seek(offset).encode(input);
        }
        input.extend(format!("{}\r\n", replies.replace(';', "\r\n")).bytes());
        self.pass(0);
    }

    /// Releases a client, and returns what its own relay does next.
    fn release(&mut self, client: u64) -> Vec<String> {
        let (relay, router) = self.script.parts(client);
        self.pipelines.release(self.handles[client as usize], relay, router);
        self.script.send(client, "")
    }

    /// Takes the requests on the shared link.
    fn sent(&mut self) -> Vec<String> {
        let output = self.pipelines.links().next().unwrap().to_server;
        let next = || match RequestParser::new(RequestLimits::default()).parse(output).unwrap()? {
            Parsed::Request(words) => String::from_utf8(words.join(&b' ')).ok(),
            Parsed::TooLarge { .. } => None,
        };
        std::iter::from_fn(next).collect()
    }

    fn refuse(&mut self, cause: Cause) {
        refusal(cause).encode(self.pipelines.links().next().unwrap().from_server);
        self.pass(0);
    }

    fn lose_link(&mut self) {
        let id = self.pipelines.links().next().unwrap().id;
        self.pipelines.on_link_lost(id, self.script.now);
    }

    fn pass(&mut self, ms: u64) {
        assert_eq!(self.script.pass(ms), NOTHING);
        self.pipelines.advance(self.script.now, &mut self.script.router);
    }
}

fn refusal(cause: Cause) -> Notice {
    Notice::Refused(cause, "NOPERM refused".into())
}

#[test]
fn a_late_shared_read_is_handed_back_alone() {
    let mut readers = Clients::sharing("GET k");
    readers.reply(1, ":1");
    assert_eq!(readers.serve(1, ""), (Sharing::Idle, ":1".into()));
    readers.pass(800);
    assert_eq!([readers.serve(0, "").0, readers.serve(1, "GET k\r\n").0], [Sharing::Waiting; 2]);
    readers.pass(100);
    readers.reply(-2, ":0");
    readers.reply(1, ":2");
    assert_eq!(readers.serve(1, ""), (Sharing::Idle, ":2".into()));
    assert_eq!(readers.serve(0, ""), (Sharing::Off, "".into()));
    assert_eq!(readers.script.send(0, ""), ["a < GET k"]);
    assert_eq!(
        readers.script.pass(950),
        ["0 -> b", "b < AUTH shop old"],
        "its stall counts from its arrival"
    );
}

#[test]
fn a_new_client_never_gets_its_predecessors_reply() {
    let mut readers = Clients::sharing("GET k");
    readers.pipelines.remove_client(readers.handles[0], &mut readers.script.router);
    assert_eq!(readers.pipelines.add_client(), readers.handles[0]);
    assert!(readers.admit(0));
    readers.serve(0, "GET other\r\n");
    readers.reply(0, ":0;:1");
    assert_eq!(readers.serve(0, ""), (Sharing::Waiting, "".into()));
    readers.reply(0, ":2");
    assert_eq!(readers.serve(0, ""), (Sharing::Idle, ":2".into()));
}

#[test]
fn a_refused_password_is_not_tried_until_it_works_again() {
    let mut readers = Clients::new("GET k");
    readers.reply(0, "+OK 1;-WRONGPASS");
    readers.pass(2_000);
    readers.admit(0);
    assert_eq!(readers.pipelines.links().count(), 0);
    readers.log_in(2);
    readers.admit(0);
    assert_eq!(readers.pipelines.links().count(), 1);
}

#[test]
fn shared_writes_use_one_session_and_acknowledge_only_answered_numbers() {
    let mut writers = Clients::sharing("INCR n");
    assert_eq!(writers.sent(), ["PROXY WRITE 1 5 5 INCR n", "PROXY WRITE 1 6 5 INCR n"]);
    writers.reply(0, ":1");
    assert_eq!(writers.serve(0, ""), (Sharing::Idle, ":1".into()));
    writers.serve(0, "EVALSHA abc 1 lock\r\n");
    assert_eq!(writers.sent(), ["PROXY WRITE 1 7 6 EVALSHA abc 1 lock"]);
    writers.reply(0, ":2;:3");
    assert_eq!([writers.serve(0, "").1, writers.serve(1, "").1], [":3", ":2"]);
    writers.release(0);
    assert_eq!(writers.script.send(0, "INCR n"), ["a < WRITE 1 8 8 INCR n"], "the session is back");
}

#[test]
fn only_single_ordinary_writes_are_shared() {
    for (request, is_shared) in [
        ("SET k v NX PX 100", true),
        ("DEL k", true),
        ("XACK s g 1-1", true),
        ("LPOP q", false),
        ("BLPOP q 0", false),
        ("SPOP s 100", false),
        ("FLUSHDB", false),
        ("PUBLISH c m", false),
        ("INCR n\r\nINCR n", false),
    ] {
        let mut writers = Clients::sharing("INCR n");
        writers.reply(0, ":1");
        writers.serve(0, "");
        assert_eq!(writers.serve(0, &format!("{request}\r\n")).0 == Sharing::Waiting, is_shared, "{request}");
    }
}

#[test]
fn each_client_retries_its_own_write_and_starts_over_if_overtaken() {
    let mut writers = Clients::sharing("INCR n");
    writers.lose_link();
    assert_eq!(writers.release(1), ["a < AGAIN 0 WRITE 1 6 5 INCR n"]);
    assert_eq!(writers.script.reply(1, ":1"), ["1 < :1"]);
    assert_eq!(writers.release(0), ["a < AGAIN 0 WRITE 1 5 5 INCR n"]);
    assert_eq!(writers.script.notify(0, refusal(Cause::Overtaken)), ["a < WRITE 1 7 7 INCR n"]);
    assert_eq!(writers.script.reply(0, ":2"), ["0 < :2"]);
}

#[test]
fn a_request_behind_a_shared_write_waits_for_its_outcome() {
    let mut writers = Clients::sharing("INCR n");
    writers.pass(5);
    assert_eq!(writers.serve(0, "DEL n\r\n").0, Sharing::Off);
    assert_eq!(writers.release(0), ["a < AGAIN 5 WRITE 1 5 5 INCR n"]);
    assert_eq!(writers.script.reply(0, ":1"), ["0 < :1", "a < WRITE 2 1 1 DEL n"]);
    writers.script.reply(0, ":1");
    writers.reply(0, ":1;:2");
    assert_eq!(writers.serve(1, ""), (Sharing::Idle, ":2".into()));
    writers.pass(2_000);
    assert!(!writers.admit(0), "the client is likely to send such requests again");
}

#[test]
fn a_refusal_concerns_only_its_own_client() {
    let mut writers = Clients::sharing("INCR n");
    writers.refuse(Cause::Rejected);
    assert_eq!(writers.release(0), ["a < WRITE 2 1 1 INCR n"]);
    assert_eq!(writers.script.notify(0, refusal(Cause::Rejected)), ["0 < -NOPERM"]);
    writers.reply(0, ":1");
    assert_eq!(writers.serve(1, ""), (Sharing::Idle, ":1".into()));
}

#[test]
fn a_failed_write_cannot_get_the_shared_link_throttled() {
    let mut writers = Clients::sharing("INCR n");
    writers.reply(0, "-ERR too many steps");
    assert_eq!(writers.serve(0, ""), (Sharing::Off, "-ERR too many steps".into()));
    writers.reply(0, ":1");
    assert_eq!(writers.serve(1, ""), (Sharing::Idle, ":1".into()));
    assert_eq!(writers.pipelines.links().count(), 0);
    writers.release(1);
    writers.pass(2_000);
    writers.admit(0);
    assert_eq!(writers.pipelines.links().count(), 0);
    writers.admit(1);
    assert_eq!(writers.pipelines.links().count(), 1);
}

#[test]
fn a_huge_reply_moves_to_its_clients_link() {
    let mut writers = Clients::sharing("INCR n");
    writers.reply(0, &format!("$9000000;{}", "x".repeat(70_000)));
    assert_eq!(writers.pipelines.links().count(), 0);
    assert_eq!(writers.release(0), ["a < AGAIN 0 WRITE 1 5 5 INCR n"]);
    assert_eq!(writers.release(1), ["a < AGAIN 0 WRITE 1 6 5 INCR n"]);
    assert_eq!(writers.script.reply(1, ":1"), ["1 < :1"]);
}

#[test]
fn a_departure_holds_back_new_connections_and_keeps_the_shared_session() {
    let mut writers = Clients::sharing("INCR n");
    writers.pass(100);
    let now = writers.script.now;
    writers.script.parts(0).0.on_input_ended(now);
    assert_eq!(writers.release(0), ["a < AGAIN 100 WRITE 1 5 5 INCR n"]);
    writers.script.send(2, "HELLO 3");
    assert_eq!(writers.script.reply(2, "+OK"), NOTHING);
    assert_eq!(writers.script.reply(0, ":1"), ["0 < :1", "0 is closed", "a < HELLO 3", "a < STATE"]);
    writers.reply(0, ":1;:2");
    assert_eq!(writers.serve(1, ""), (Sharing::Idle, ":2".into()));
    writers.sent();
    writers.serve(1, "INCR n\r\n");
    assert_eq!(writers.sent(), ["PROXY WRITE 1 7 7 INCR n"]);
}

#[test]
fn an_unknown_outcome_is_fenced_after_the_other_clients_have_theirs() {
    for leaves in [false, true] {
        let mut writers = Clients::sharing("INCR n");
        writers.release(0);
        assert_eq!(writers.script.notify(0, refusal(Cause::Rejected)), ["0 < -UNKNOWN"]);
        if leaves {
            writers.script.close(0);
            writers.script.send(2, "DEL n");
            assert_eq!(writers.script.reply(2, "+OK"), NOTHING);
        } else {
            assert_eq!(writers.script.send(0, "DEL n"), NOTHING);
        }
        writers.pass(200);
        writers.reply(0, ":1;:2");
        assert_eq!(writers.serve(1, ""), (Sharing::Idle, ":2".into()));
        assert_eq!(writers.script.pass(100), ["a < WRITE 2 1 1 DEL n"]);
    }
}
