//! Requests that share a pipeline in the proxy must look exactly like those that don't.

#![expect(clippy::print_stdout, reason = "a failed test shows its seed")]

use pontoon_resp::Reply;
use pontoon_swarm::{Rng, seeds};

use crate::{
    proxy::{await_all, route},
    support::{Cluster, Connection, bulk, proxy::Proxy, text},
};

/// A client with a key of its own, whose value it knows.
struct Reader {
    connection: Connection,
    greeting: String,
    key: String,
    value: Reply,
}

/// Connects 64 clients per greeting. The groups use the same key names.
fn connect_readers(proxy: &Proxy, greetings: &[&str]) -> Vec<Reader> {
    let connect = |number: usize| {
        let (mut connection, key) = (proxy.connect(), format!("k{}", number / greetings.len()));
        let greeting = greetings[number % greetings.len()].to_string();
        assert_eq!(connection.ask(&greeting), Reply::Ok);
        Reader { connection, greeting, key, value: Reply::Nil }
    };
    (0..64 * greetings.len()).map(connect).collect()
}

fn send_reads(readers: &mut [Reader]) {
    for Reader { connection, key, .. } in readers {
        connection.send(format!("GET {key}\r\n").as_bytes()).unwrap();
    }
}

fn check_replies(readers: &mut [Reader]) {
    for Reader { connection, key, value, .. } in readers {
        assert_eq!(connection.receive().as_ref(), Some(&*value), "{key}");
    }
}

/// Keeps reading until a shared pipeline has carried some of the reads.
fn await_sharing(cluster: &Cluster, admin: &mut Connection, readers: &mut [Reader]) {
    cluster.wait_until("reads share a pipeline", || {
        for _ in 0..3 {
            send_reads(readers);
            check_replies(readers);
        }
        let is_shared = |line: &str| line.contains("name=pontoon-auto-pipeline") && line.contains("cmd=get");
        text(&admin.ask("CLIENT LIST")).lines().any(is_shared)
    });
}

/// Draws a value whose reply may be near the size at which a client or a pipeline stops sharing.
fn draw_value(rng: &mut Rng) -> String {
    let sizes = *rng.pick(&[(0, 0), (0, 100), (0, 100), (4_060, 4_100), (65_000, 66_000), (0, 500_000)]);
    format!("{:08}", rng.below(100_000_000)) + &"v".repeat(rng.within(sizes) as usize)
}

impl Reader {
    /// Changes the key through another proxy, so that this one can't foresee the next reply.
    fn overwrite(&mut self, other: &mut Connection, rng: &mut Rng) {
        other.ask(&self.greeting);
        other.call(&["DEL", &self.key]);
        other.call(&[*rng.pick(&["SET", "SET", "SET", "LPUSH"]), &self.key, &draw_value(rng)]);
        self.value = other.call(&["GET", &self.key]);
    }
}

#[test]
fn random_clients_get_their_own_replies_in_order() {
    for seed in seeds(1) {
        println!("PONTOON_SEED={seed}");
        let (mut rng, mut cluster) = (Rng::new(seed), Cluster::start(3, &[]));
        await_all(&cluster);
        let proxy = Proxy::start(&cluster, &[]);
        let (mut admin, mut readers) = (proxy.connect(), connect_readers(&proxy, &["SELECT 0", "SELECT 1"]));
        let other_proxy = Proxy::start(&cluster, &[]);
        let (mut writer, fatal_round) = (other_proxy.connect(), rng.below(8));
        for round in 0..8 {
            await_sharing(&cluster, &mut admin, &mut readers);
            for _ in 0..rng.below(5) {
                let at = rng.index(readers.len());
                readers[at].overwrite(&mut writer, &mut rng);
            }
            let victim = (round == fatal_round).then(|| route(&cluster, &proxy));
            victim.inspect(|id| cluster.pause(*id));
            rng.shuffle(&mut readers);
            send_reads(&mut readers);
            // While the reads are in flight, a client leaves, and others send writes.
            readers.swap_remove(rng.index(readers.len()));
            let mut writes = Vec::new();
            for (at, Reader { connection, key, .. }) in readers.iter_mut().enumerate() {
                if rng.one_in(7) {
                    let value = format!("{round}.{at}").repeat(if rng.one_in(5) { 3_000 } else { 1 });
                    connection.send(format!("SET {key} {value}\r\n").as_bytes()).unwrap();
                    writes.push((at, bulk(&value)));
                }
            }
            victim.inspect(|id| cluster.kill(*id));
            check_replies(&mut readers);
            for (at, value) in writes {
                assert_eq!(readers[at].connection.receive(), Some(Reply::Ok));
                readers[at].value = value;
            }
        }
    }
}

#[test]
fn a_shared_read_obeys_its_clients_state_and_permissions() {
    let cluster = Cluster::start(1, &[]);
    await_all(&cluster);
    let proxy = Proxy::start(&cluster, &[]);
    let mut admin = proxy.connect();
    for request in ["ACL SETUSER tenant on >secret ~k* +@all", "SET private 1"] {
        assert_eq!(admin.ask(request), Reply::Ok);
    }
    let (mut readers, mut client) = (connect_readers(&proxy, &["SELECT 0"]), proxy.connect());
    let mut read_after = |client: &mut Connection, request: &str| {
        await_sharing(&cluster, &mut admin, &mut readers);
        // This makes the client eligible both before and after its state changes.
        for request in ["GET k0", "GET k0", request, "GET k0"] {
            client.ask(request);
        }
        client.ask("GET private")
    };
    let is_error = |reply, code| matches!(reply, Reply::Error(error) if error.starts_with(code));
    assert_eq!(read_after(&mut client, "MULTI"), Reply::Status("QUEUED".into()));
    assert_eq!(read_after(&mut client, "DISCARD"), bulk("1"));
    let large = "x".repeat(20_000);
    assert_eq!(read_after(&mut client, &format!("SET private {large}")), bulk(&large));
    assert_eq!(read_after(&mut proxy.connect(), "SELECT 1"), Reply::Nil);
    assert!(is_error(read_after(&mut proxy.connect(), "AUTH tenant secret"), "NOPERM"));
    assert!(is_error(read_after(&mut proxy.connect(), "ACL SETUSER default resetkeys ~k*"), "NOPERM"));
    // The pipeline stays logged in, like all existing connections, but a new client isn't.
    read_after(&mut client, "ACL SETUSER default allkeys >new");
    assert!(is_error(read_after(&mut proxy.connect(), "PING"), "NOAUTH"));

    await_sharing(&cluster, &mut admin, &mut readers);
    admin.ask("CLIENT KILL USER default");
    assert!(readers.iter_mut().all(|reader| reader.connection.is_closed()));
}

#[test]
fn shared_writes_run_once_despite_errors_large_replies_and_a_failover() {
    let mut cluster = Cluster::start(3, &[]);
    await_all(&cluster);
    let proxy = Proxy::start(&cluster, &[]);
    let mut admin = proxy.connect();
    let mut clients = connect_readers(&proxy, &["SELECT 0", "SELECT 1"]);
    let mut count = 0;
    let mut increment = |clients: &mut [Reader], meanwhile: &mut dyn FnMut()| {
        for Reader { connection, key, .. } in clients.iter_mut() {
            connection.send(format!("INCR {key}\r\n").as_bytes()).unwrap();
        }
        meanwhile();
        count += 1;
        for Reader { connection, key, .. } in clients {
            assert_eq!(connection.receive(), Some(Reply::Integer(count)), "{key}");
        }
    };
    for step in ["large reply", "error", "failover"] {
        let mut neighbor = proxy.connect();
        cluster.wait_until("writes share a pipeline", || {
            (0..3).for_each(|_| increment(&mut clients, &mut || {}));
            let is_shared =
                |line: &str| line.contains("name=pontoon-auto-pipeline") && line.contains("cmd=incr");
            text(&admin.ask("CLIENT LIST")).lines().any(is_shared)
        });
        assert_eq!(neighbor.ask("SET own 1"), Reply::Ok);
        match step {
            "large reply" => increment(&mut clients, &mut || {
                let script = "return string.rep('x', 500000 * redis.call('INCR', KEYS[1]))";
                assert_eq!(text(&neighbor.call(&["EVAL", script, "1", "own"])).len(), 1_000_000);
            }),
            "error" => increment(&mut clients, &mut || {
                assert!(
                    matches!(neighbor.ask("LPUSH own x"), Reply::Error(error) if error.starts_with("WRONGTYPE"))
                );
            }),
            _ => {
                let victim = route(&cluster, &proxy);
                increment(&mut clients, &mut || cluster.kill(victim));
            }
        }
    }
    increment(&mut clients, &mut || {});
}
