//! A client that closes its socket without reading: the server executes the requests that it has
//! received, discards the replies, and then frees the connection.

use std::time::Duration;

use pontoon_random::{for_seeds, scaled};
use socket2::SockRef;
use tokio::{runtime::Builder, task::yield_now};

use crate::client_support::{Client, Rng, Server, frame, patient_settings};

/// How a client closes its socket.
#[derive(Debug, Clone, Copy)]
enum Close {
    /// The server's first write succeeds, and its second one fails.
    Orderly,
    /// The server's next read or write fails.
    Reset,
}

impl Close {
    fn close(self, client: Client) {
        if let Close::Reset = self {
            SockRef::from(&client.stream).set_linger(Some(Duration::ZERO)).expect("a socket has this option");
        }
    }
}

/// Sends a pipeline, and closes the socket before the core has answered any of it. Returns another
/// client once the server has freed the connection.
async fn abandon(server: &Server, pipeline: &str, close: Close) -> Client {
    let client = server.send(pipeline).await;
    while server.inbox.is_empty() {
        yield_now().await;
    }
    close.close(client);
    server.run_machine();
    until_alone(server).await
}

/// Connects a client, and waits until it's the only one.
async fn until_alone(server: &Server) -> Client {
    let mut observer = server.connect().await;
    while observer.figure("clients", "connected_clients").await > 1 {}
    observer
}

#[test]
fn every_write_of_a_random_abandoned_pipeline_is_executed() {
    const OTHERS: [&str; 9] = [
        "PING",
        "GET k",
        "LRANGE l 0 -1",
        "WATCH k",
        "HELLO 3",
        "SCAN 0",
        "KEYS *",
        "CLIENT REPLY SKIP",
        "CLIENT TRACKING ON",
    ];
    for_seeds(0..scaled(200), |seed| {
        let mut rng = Rng::new(seed);
        let others = [*rng.pick(&OTHERS), *rng.pick(&OTHERS), *rng.pick(&OTHERS)];
        let numbers: Vec<String> = (0..=rng.index(30)).map(|number| number.to_string()).collect();
        let mut pipeline = String::new();
        for number in &numbers {
            let (before, after) = *rng.pick(&[("", ""), ("MULTI\r\n", "EXEC\r\n")]);
            pipeline += &[before, "RPUSH l ", number, "\r\n", after, *rng.pick(&others), "\r\n"].concat();
        }
        let close = *rng.pick(&[Close::Orderly, Close::Reset]);
        Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let server = Server::with(patient_settings(), 1024).await;
            let mut observer = abandon(&server, &pipeline, close).await;
            observer.send("LRANGE l 0 -1\r\n").await;
            observer.expect(frame(&numbers)).await;
        });
    });
}

#[tokio::test]
async fn a_blocking_command_of_a_lost_client_takes_nothing() {
    for wait in ["BLPOP l 0", "BLMOVE l m LEFT LEFT 0", "XREADGROUP GROUP g c BLOCK 0 NOACK STREAMS s >"] {
        // Without a scan in between, the command is already parsed when the write fails.
        for scans in ["", "SCAN 0\r\nSCAN 0\r\n"] {
            let server = Server::with(patient_settings(), 1024).await;
            let jobs = "RPUSH l x\r\nXGROUP CREATE s g 0 MKSTREAM\r\nXADD s 1 f v\r\n";
            let pipeline = format!("SCAN 0\r\n{jobs}{scans}{wait}\r\nSET behind 1\r\n");
            let mut observer = abandon(&server, &pipeline, Close::Reset).await;
            observer.ask(&["LLEN", "l"], ":1\r\n").await;
            observer.ask(&["XREADGROUP", "GROUP", "g", "other", "STREAMS", "s", ">"], "*1\r\n").await;
            server.connect().await.ask(&["EXISTS", "behind"], ":0\r\n").await;
        }
    }
}

#[tokio::test]
async fn nothing_keeps_the_connection_of_a_lost_client() {
    for last in
        ["BLPOP l 0", "XREAD BLOCK 0 STREAMS s $", "WAIT 9 0", "SUBSCRIBE c", "MONITOR", "MULTI", "*2"]
    {
        for close in [Close::Orderly, Close::Reset] {
            let server = Server::with(patient_settings(), 1024).await;
            let mut observer =
                abandon(&server, &format!("{}{last}\r\n", "SCAN 0\r\n".repeat(4)), close).await;
            assert_eq!(observer.figure("clients", "blocked_clients").await, 0, "{last}, {close:?}");
        }
    }
}

#[tokio::test]
async fn unread_replies_do_not_hold_up_a_lost_clients_write() {
    let server = Server::with(patient_settings(), 1024).await;
    // Together, the replies exceed the 32 MiB at which a connection pauses its requests.
    let reads = "GET large\r\nHELLO 2\r\n".repeat(40);
    let pipeline = format!("SETRANGE large 1000000 x\r\n{reads}SET k v\r\n");
    abandon(&server, &pipeline, Close::Orderly).await.ask(&["EXISTS", "k"], ":1\r\n").await;
}
