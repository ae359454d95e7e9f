//! Which client gets each reply of a shared pipeline, and when a read is handed back.

use pontoon_connection::protocol::{Notice, ReportedState};
use pontoon_proxy::{ClientHandle, PipelineLimits, Pipelines, Sharing};

use crate::script::{NOTHING, Script};

/// Clients 0 and 1 have logged in and read a key. The test plays the server on the shared link.
struct Readers {
    script: Script,
    pipelines: Pipelines,
    handles: [ClientHandle; 2],
}

impl Readers {
    fn new() -> Readers {
        let mut pipelines = Pipelines::new(PipelineLimits { readers_min: 0, ..PipelineLimits::default() });
        let handles = [(); 2].map(|()| pipelines.add_client());
        let mut readers = Readers { script: Script::new(), pipelines, handles };
        for client in 0..2 {
            readers.log_in(client);
            assert!(!readers.admit(client), "the link isn't ready");
        }
        readers
    }

    /// Accepts the link with these replies, and lets both clients share a read.
    fn reading(replies: &str) -> Readers {
        let mut readers = Readers::new();
        readers.reply(0, replies);
        for client in 0..2 {
            assert!(readers.admit(client));
            assert_eq!(readers.serve(client, "GET k\r\n"), (Sharing::Waiting, "".into()));
        }
        readers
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

    fn pass(&mut self, ms: u64) {
        assert_eq!(self.script.pass(ms), NOTHING);
        self.pipelines.advance(self.script.now, &mut self.script.router);
    }
}

/// The replies to `PROXY BEGIN`, `AUTH`, `HELLO` and `PROXY UNORDERED`.
const ACCEPTED: &str = "+OK 1;+OK;+OK;+OK";

#[test]
fn a_late_shared_read_is_handed_back_alone() {
    let mut readers = Readers::reading(ACCEPTED);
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
    let mut readers = Readers::reading(ACCEPTED);
    readers.pipelines.remove_client(readers.handles[0]);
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
    let mut readers = Readers::new();
    readers.reply(0, "+OK 1;-WRONGPASS");
    readers.pass(2_000);
    readers.admit(0);
    assert_eq!(readers.pipelines.links().count(), 0);
    readers.log_in(2);
    readers.admit(0);
    assert_eq!(readers.pipelines.links().count(), 1);
}
