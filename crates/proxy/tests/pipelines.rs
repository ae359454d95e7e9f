//! Which client gets each reply of a shared pipeline, and when a read is handed back.

use pontoon_connection::protocol::{Notice, ReportedState};
use pontoon_proxy::{PipelineLimits, Pipelines, Seat, Sharing};

use crate::script::{NOTHING, Script};

/// Clients 0 and 1 have logged in and read a key. The test plays the server on the shared link.
struct Crowd {
    script: Script,
    pipelines: Pipelines,
    seats: [Seat; 2],
}

impl Crowd {
    fn new() -> Crowd {
        let mut pipelines = Pipelines::new(PipelineLimits { crowd: 0, ..PipelineLimits::default() });
        let seats = [(); 2].map(|()| pipelines.add_client());
        let mut crowd = Crowd { script: Script::new(), pipelines, seats };
        for client in 0..2 {
            crowd.log_in(client);
            assert!(!crowd.admit(client), "the link isn't ready");
        }
        crowd
    }

    /// Accepts the link with these replies, and lets both clients share a read.
    fn reading(replies: &str) -> Crowd {
        let mut crowd = Crowd::new();
        crowd.reply(0, replies);
        for client in 0..2 {
            assert!(crowd.admit(client));
            assert_eq!(crowd.serve(client, "GET k\r\n"), (Sharing::Waiting, "".into()));
        }
        crowd
    }

    fn log_in(&mut self, client: u64) {
        let login = Some(vec!["AUTH".into(), "shop".into(), "old".into()]);
        self.script.connect_with(
            client,
            "AUTH shop old",
            ReportedState { login, ..ReportedState::default() },
        );
    }

    /// Reads through the client's own link, and then asks for a pipeline.
    fn admit(&mut self, client: u64) -> bool {
        self.script.send(client, "GET proof");
        self.script.reply(client, ":0");
        let (now, (relay, router)) = (self.script.now, self.script.parts(client));
        self.pipelines.admit(self.seats[client as usize], relay, now, router)
    }

    fn serve(&mut self, client: u64, input: &str) -> (Sharing, String) {
        let (now, (relay, router)) = (self.script.now, self.script.parts(client));
        relay.buffers().from_client.extend(input.bytes());
        let sharing = self.pipelines.serve(self.seats[client as usize], relay, now, router);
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

    fn pass(&mut self, ms: u64) {
        assert_eq!(self.script.pass(ms), NOTHING);
        self.pipelines.advance(self.script.now, &mut self.script.router);
    }
}

/// The replies to `PROXY BEGIN`, `AUTH`, `HELLO` and `PROXY UNORDERED`.
const ACCEPTED: &str = "+OK 1;+OK;+OK;+OK";

#[test]
fn a_late_shared_read_is_handed_back_alone() {
    let mut crowd = Crowd::reading(ACCEPTED);
    crowd.reply(1, ":1");
    assert_eq!(crowd.serve(1, ""), (Sharing::Idle, ":1".into()));
    crowd.pass(800);
    assert_eq!([crowd.serve(0, "").0, crowd.serve(1, "GET k\r\n").0], [Sharing::Waiting; 2]);
    crowd.pass(100);
    crowd.reply(-2, ":0");
    crowd.reply(1, ":2");
    assert_eq!(crowd.serve(1, ""), (Sharing::Idle, ":2".into()));
    assert_eq!(crowd.serve(0, ""), (Sharing::Off, "".into()));
    assert_eq!(crowd.script.send(0, ""), ["a < GET k"]);
    assert_eq!(crowd.script.pass(950), ["0 -> b", "b < AUTH shop old"], "its stall counts from its arrival");
}

#[test]
fn a_new_client_never_gets_its_predecessors_reply() {
    let mut crowd = Crowd::reading(ACCEPTED);
    crowd.pipelines.remove_client(crowd.seats[0]);
    assert_eq!(crowd.pipelines.add_client(), crowd.seats[0]);
    assert!(crowd.admit(0));
    crowd.serve(0, "GET other\r\n");
    crowd.reply(0, ":0;:1");
    assert_eq!(crowd.serve(0, ""), (Sharing::Waiting, "".into()));
    crowd.reply(0, ":2");
    assert_eq!(crowd.serve(0, ""), (Sharing::Idle, ":2".into()));
}

#[test]
fn a_server_of_the_first_release_answers_in_order() {
    let mut crowd = Crowd::reading("+OK;+OK;+OK");
    let sent = crowd.pipelines.links().next().unwrap().to_server.split();
    assert!(!String::from_utf8_lossy(&sent).contains("UNORDERED"));
    crowd.reply(0, ":0");
    assert_eq!(crowd.serve(0, ""), (Sharing::Idle, ":0".into()));
    crowd.pass(150);
    assert_eq!(crowd.serve(1, ""), (Sharing::Off, "".into()));
    assert_eq!(crowd.pipelines.links().count(), 0);
}

#[test]
fn a_refused_password_is_not_tried_until_it_works_again() {
    let mut crowd = Crowd::new();
    crowd.reply(0, "+OK 1;-WRONGPASS");
    crowd.pass(2_000);
    crowd.admit(0);
    assert_eq!(crowd.pipelines.links().count(), 0);
    crowd.log_in(2);
    crowd.admit(0);
    assert_eq!(crowd.pipelines.links().count(), 1);
}
