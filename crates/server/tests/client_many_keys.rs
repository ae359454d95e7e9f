//! Commands that wait for many keys, as a worker with hundreds of queues does.

use pontoon_server::Settings;

use crate::client_support::{Client, Server, frame, settings};

/// Sends a request in which `KEYS` stands for this many keys, and `IDS` for as many ids.
async fn wait_for(server: &Server, request: &str, count: usize) -> Client {
    let keys: Vec<String> = (1..=count).map(|number| format!("k{number}")).collect();
    let request = request.replace("KEYS", &keys.join(" ")).replace("IDS", &vec!["$"; count].join(" "));
    server.send(frame(&request.split(' ').collect::<Vec<_>>())).await
}

async fn await_keys(client: &mut Client, count: usize) {
    loop {
        client.send("INFO clients\r\n").await;
        if client.text().await.contains(&format!("total_blocking_keys:{count}\r")) {
            return;
        }
    }
}

#[tokio::test]
async fn the_last_of_thousands_of_keys_can_unblock_a_client() {
    for (request, write, start) in [
        ("BRPOP KEYS 0", "LPUSH k5000 x", "*2"),
        ("BZMPOP 0 5000 KEYS MIN", "ZADD k5000 1 x", "*2"),
        ("XREAD BLOCK 0 STREAMS KEYS IDS", "XADD k5000 1 a b", "*1\r\n*2"),
    ] {
        let server = Server::executing().await;
        let (mut worker, mut writer) = (wait_for(&server, request, 5_000).await, server.connect().await);
        await_keys(&mut writer, 5_000).await;
        writer.send(format!("{write}\r\n")).await;
        worker.expect(format!("{start}\r\n$5\r\nk5000\r\n")).await;
    }
}

#[tokio::test]
async fn awaited_keys_count_toward_client_memory() {
    for request in ["BRPOP KEYS 0", "XREAD BLOCK 0 STREAMS KEYS IDS"] {
        let server = Server::with(Settings { client_memory_bytes_max: 4 << 20, ..settings() }, 1024).await;
        server.run_machine();
        let mut client = wait_for(&server, request, 5_000).await;
        client.expect_line("-OVERLIMIT not executed: blocking on this many keys").await;
        let _worker = wait_for(&server, request, 2_000).await;
        await_keys(&mut client, 2_000).await;
        client.send("INFO memory\r\n").await;
        let info = client.text().await;
        let bytes = info.lines().find_map(|line| line.strip_prefix("mem_clients_normal:")?.parse().ok());
        assert!(bytes > Some(2_000_000), "{request}: {info}");
    }
}
