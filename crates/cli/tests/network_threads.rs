//! How a server spreads its clients over its network threads.

use pontoon_resp::Reply;

use crate::support::{Cluster, Connection, proxy::Proxy, text};

/// Returns the connection once the server has placed it.
fn used(mut connection: Connection) -> Connection {
    assert_eq!(connection.ask("CLIENT SETNAME test"), Reply::Ok);
    connection
}

fn clients_by_thread(connection: &mut Connection) -> Vec<usize> {
    let info = text(&connection.ask("INFO clients"));
    let fields = info.lines().filter_map(|line| line.strip_prefix("network_thread_")?.split_once(':'));
    fields.map(|(_, count)| count.parse().unwrap()).collect()
}

#[test]
fn eight_proxies_use_seven_of_eight_threads() {
    const CLIENTS: usize = 20;
    let cluster = Cluster::start(1, &["--network-threads", "8"]);
    let (mut proxies, mut clients) = (Vec::new(), Vec::new());
    for number in 0..8 {
        proxies.push(Proxy::start(&cluster, &[]));
        for _ in 0..number {
            used(cluster.connect(1));
            used(proxies[0].connect());
        }
        clients.extend((0..CLIENTS).map(|_| used(proxies[number].connect())));
    }
    let counts = clients_by_thread(&mut clients[0]);
    let has_proxy = Vec::from_iter(counts.iter().map(|count| *count >= CLIENTS));
    assert_eq!(has_proxy, [false, true, true, true, true, true, true, true], "{counts:?}");
}

#[test]
fn the_thread_that_serves_the_peers_gets_fewer_clients() {
    for expected in [&[20, 40][..], &[0, 20, 20, 20]] {
        let cluster = Cluster::start(1, &["--network-threads", &expected.len().to_string()]);
        let mut clients = Vec::from_iter((0..60).map(|_| used(cluster.connect(1))));
        let counts = clients_by_thread(&mut clients[0]);
        assert_eq!(counts.len(), expected.len());
        // The server has a few connections of its own.
        assert!(counts.iter().zip(expected).all(|(count, own)| count.abs_diff(*own) < 5), "{counts:?}");
    }
}
