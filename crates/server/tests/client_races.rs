//! Clients on different network threads can't slip between a check and its effect.

use std::num::NonZero;

use pontoon_server::core::{Inbox, reactor::Network};

use crate::client_support::{Server, frame, patient_settings};

/// Starts a server that gives its first three clients a thread each.
async fn start() -> (Server, Network) {
    let (sender, inbox) = Inbox::new(1024);
    let network = Network::start(NonZero::new(4).expect("it is"), &sender).expect("there are threads");
    (Server::on(network.reactors().to_vec(), patient_settings(), inbox).await, network)
}

#[tokio::test]
async fn a_killed_client_submits_nothing_after_the_reply() {
    let (server, _network) = start().await;
    let mut killer = server.connect().await;
    for _ in 0..200 {
        let mut victim = server.send("PING\r\n").await;
        victim.expect("+PONG\r\n").await;
        victim.send(frame(&["SET", "k", "v"]).repeat(500)).await;
        killer.ask(&["CLIENT", "KILL", "TYPE", "normal"], ":1\r\n").await;
        server.inbox.try_iter().for_each(drop);
        victim.expect_closed().await;
        server.assert_nothing_submitted();
    }
}

#[tokio::test]
async fn simultaneous_subscribers_stay_within_the_pattern_limit() {
    let (server, _network) = start().await;
    let mut clients = Vec::new();
    for client in 0..3 {
        // Each client needs just over half of the limit.
        let patterns = (0..2000).map(|number| format!("{client}{number:0500}"));
        let words = Vec::from_iter(["PSUBSCRIBE".to_string()].into_iter().chain(patterns));
        clients.push(server.send(frame(&words)).await);
    }
    server.run_machine();
    let mut refused = 0;
    for client in &mut clients {
        refused += usize::from(client.line().await.ends_with("too many patterns"));
    }
    assert_eq!(refused, 2);
}
