//! When a relay gives up its requests, in virtual time.

use std::time::Duration;

use pontoon_clerk::{
    ClerkOptions, Value,
    machine::{Input, Output},
};
use pontoon_proxy::{Monitor, Relay, Settings};

/// A relay whose link is ready. The test plays its server.
struct Fixture {
    monitor: Monitor,
    relay: Relay,
    now: Duration,
    /// Whether the server answers heartbeats.
    serves: bool,
}

impl Fixture {
    fn with_requests(requests: &str) -> Fixture {
        let monitor = Monitor::new(ClerkOptions { members_max: 0, ..ClerkOptions::new(["server:1"]) }, 0);
        let mut relay = Relay::new(Settings::REQUEST_TIMEOUT);
        relay.from_client.extend_from_slice(requests.as_bytes());
        let mut fixture = Fixture { monitor, relay, now: Duration::ZERO, serves: true };
        fixture.run(50);
        fixture.reply(b"+OK\r\n");
        fixture
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            self.now += Duration::from_millis(50);
            self.relay.advance(self.now, &mut self.monitor);
            self.step(Input::Tick);
            self.relay.advance(self.now, &mut self.monitor);
            self.relay.to_server.clear();
        }
    }

    fn step(&mut self, input: Input) {
        self.monitor.step(self.now, input);
        for output in self.monitor.outputs() {
            match output {
                Output::Connect { connection, .. } => {
                    self.step(Input::Connected(connection, "address".into()))
                }
                Output::Send { connection, .. } if self.serves => {
                    self.step(Input::Reply(
                        connection,
                        Value::Array([60_000, 256].map(Value::Integer).into()),
                    ));
                }
                _ => {}
            }
        }
    }

    fn reply(&mut self, bytes: &[u8]) {
        self.relay.from_server.extend_from_slice(bytes);
        self.relay.advance(self.now, &mut self.monitor);
    }

    fn errors(&self) -> usize {
        self.relay.to_client[..].split(|byte| *byte == b'\n').filter(|line| line.starts_with(b"-")).count()
    }
}

#[test]
fn a_whole_pipeline_ends_before_five_seconds() {
    let mut fixture = Fixture::with_requests(&"GET k\r\n".repeat(3_000));
    fixture.serves = false;
    fixture.run(4_300);
    assert_eq!(fixture.errors(), 0);
    fixture.run(400);
    assert_eq!(fixture.errors(), 3_000);
}

#[test]
fn a_slow_request_goes_on_while_its_server_serves() {
    let mut fixture = Fixture::with_requests("GET k\r\n");
    fixture.run(10_000);
    assert_eq!(fixture.errors(), 0);
    fixture.run(5_000);
    assert_eq!(fixture.errors(), 1, "its link is silent");
}

#[test]
fn a_stall_of_the_proxy_ends_no_request() {
    let mut fixture = Fixture::with_requests("GET k\r\n");
    fixture.now += Duration::from_secs(6);
    fixture.run(1_000);
    fixture.reply(b"$-1\r\n");
    assert_eq!(fixture.relay.to_client, "$-1\r\n");
}

#[test]
fn the_time_of_a_client_that_reads_late_does_not_count() {
    let mut fixture = Fixture::with_requests("GET k\r\nGET k\r\n");
    fixture.reply(format!("${}\r\n{}\r\n", 16 << 20, "v".repeat(16 << 20)).as_bytes());
    fixture.relay.on_link_lost(fixture.now);
    fixture.run(10_000);
    assert!(fixture.relay.to_client.ends_with(b"v\r\n"));
    fixture.relay.to_client.clear();
    fixture.run(1_000);
    fixture.reply(b"+OK\r\n");
    fixture.reply(b"$-1\r\n");
    assert_eq!(fixture.relay.to_client, "$-1\r\n");
}
