//! The Clerk against real servers: every command takes effect once, and every error is accurate.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use pontoon_clerk::{Clerk, ClerkError, ClerkOptions, Reply};
use pontoon_kv::registry;

use crate::support::{Cluster, bulk, wait_until};

fn clerk(servers: Vec<String>) -> Clerk {
    let deadline = Duration::from_secs(60);
    Clerk::connect(ClerkOptions { deadline, members_max: 0, ..ClerkOptions::new(servers) }).unwrap()
}

/// A proxy that can drop one server's replies.
#[derive(Default)]
struct Proxy {
    /// Port of the server for new connections.
    target: AtomicU16,
    /// Port of the server whose replies are lost.
    muted: AtomicU16,
}

impl Proxy {
    /// Starts accepting connections and returns the address.
    fn start(self: Arc<Proxy>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let proxy = self.clone();
                thread::spawn(move || {
                    let _ = proxy.forward(&client);
                    client.shutdown(Shutdown::Both)
                });
            }
        });
        address
    }

    fn forward(&self, mut client: &TcpStream) -> io::Result<()> {
        let port = self.target.load(SeqCst);
        let mut server = TcpStream::connect(("127.0.0.1", port))?;
        let (mut from, mut to) = (client.try_clone()?, server.try_clone()?);
        thread::spawn(move || io::copy(&mut from, &mut to));
        let mut buffer = [0; 4096];
        while let length @ 1.. = server.read(&mut buffer)? {
            if self.muted.load(SeqCst) != port {
                client.write_all(&buffer[..length])?;
            }
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_take_effect_once_when_the_leader_is_killed() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.await_leader();
    let proxy = Arc::new(Proxy::default());
    proxy.target.store(cluster.port(leader), SeqCst);
    let clerk = clerk(vec![proxy.clone().start()]);
    clerk.rpush("queue", "first").await.unwrap();
    clerk.rpush("queue", "second").await.unwrap();

    proxy.muted.store(cluster.port(leader), SeqCst);
    let caller = clerk.clone();
    let calls = tokio::spawn(async move {
        tokio::join!(
            caller.call(&["INCR", "counter"]),
            caller.lpush("list", "x"),
            caller.lpop("queue"),
            caller.eval("return redis.call('INCRBY', KEYS[1], ARGV[1])", &["script"], &["1"]),
            caller.eval("redis.call('INCR', KEYS[1]) return {err = 'TRYAGAIN'}", &["failure"], &[]),
            caller.transaction(&[&["INCR", "transaction"], &["LPUSH", "orders", "x"]]),
        )
    });
    let survivor = leader % 3 + 1;
    let mut observer = cluster.connect(survivor);
    let mut each_ran_once = || {
        let counters = observer.call(&["MGET", "counter", "script", "failure", "transaction"]);
        let lengths = ["list", "queue", "orders"].map(|key| observer.call(&["LLEN", key]));
        counters == Reply::Array(vec![bulk("1"); 4]) && lengths == [1, 1, 1].map(Reply::Integer)
    };
    wait_until("the leader executes all calls", &mut each_ran_once);
    assert!(!calls.is_finished(), "the replies are lost");
    proxy.target.store(cluster.port(survivor), SeqCst);
    cluster.kill(leader);

    let (counter, length, element, script, failure, transaction) = calls.await.unwrap();
    assert_eq!(counter, Ok(Reply::Integer(1)));
    assert_eq!(length, Ok(1));
    assert_eq!(element, Ok(Some("first".into())));
    assert_eq!(script, Ok(Reply::Integer(1)));
    assert_eq!(failure, Err(ClerkError::ScriptFailed("TRYAGAIN".to_string())));
    assert_eq!(transaction, Ok(vec![Reply::Integer(1), Reply::Integer(1)]));
    wait_until("no call was executed again", each_ran_once);
}

#[tokio::test]
async fn a_script_error_is_never_mistaken_for_a_refusal() {
    let cluster = Cluster::start(1, &[]);
    let clerk = clerk(cluster.addresses());
    let body = "redis.call('INCR', KEYS[1]) return {err = ARGV[1]}";
    let Ok(Reply::Bytes(digest)) = clerk.call(&["SCRIPT", "LOAD", body]).await else { panic!("no digest") };
    let library = format!("#!lua name=l\nredis.register_function('f', function(KEYS, ARGV) {body} end)");
    clerk.call(&["FUNCTION", "LOAD", &library]).await.unwrap();
    let long = "x".repeat(100_000);
    let errors =
        ["SESSIONEXPIRED a", "UNKNOWN a", "STALE a", "NOAUTH a", "ERR not executed", "SOLDOUT a", &long];
    let mut runs = 0;
    for error in errors {
        for (name, script) in [("eval", body), ("EVALSHA", str::from_utf8(&digest).unwrap()), ("FCALL", "f")]
        {
            let failed = clerk.call(&[name, script, "1", "runs", error]).await.unwrap_err();
            assert_eq!(failed, ClerkError::ScriptFailed(error.to_string()));
            assert!(failed.may_have_happened());
            runs += 1;
            assert_eq!(clerk.incr_by("runs", 0).await, Ok(runs));
        }
        let read = clerk.call(&["EVAL_RO", "return {err = ARGV[1]}", "0", error]).await;
        assert_eq!(read, Err(ClerkError::Rejected(error.to_string())));
    }
    let deep = "local t = {} for i = 1, 110 do t = {t} end return t";
    assert!(matches!(clerk.call(&["EVAL", deep, "0"]).await, Ok(Reply::Array(_))));
}

#[tokio::test]
async fn a_wrong_or_unsupported_command_is_rejected() {
    let cluster = Cluster::start(1, &[]);
    let clerk = clerk(cluster.addresses());
    clerk.call(&["XGROUP", "CREATE", "stream", "block", "$", "MKSTREAM"]).await.unwrap();
    for (command, text) in [
        ("XGROUP CREATE stream block $", "BUSYGROUP"),
        ("XREADGROUP GROUP missing ann STREAMS stream >", "NOGROUP"),
        ("XPENDING stream missing", "NOGROUP"),
        ("INCR stream", "WRONGTYPE"),
        ("INCR", "wrong number of arguments"),
        ("", "command is empty"),
        ("BLPOP list 0", "blocking isn't supported"),
        ("XREAD COUNT 1 block 0 STREAMS stream $", "blocking isn't supported"),
        ("XREADGROUP GROUP block streams BLOCK 0 STREAMS stream >", "blocking isn't supported"),
        ("MULTI", "Clerk::transaction"),
        ("SUBSCRIBE news", "use a Redis client"),
        ("select 1", "database 0"),
        ("QUIT", "not a data command"),
    ] {
        let outcome = clerk.call(&command.split_whitespace().collect::<Vec<_>>()).await;
        assert!(
            matches!(&outcome, Err(ClerkError::Rejected(error)) if error.contains(text)),
            "{command}: {outcome:?}"
        );
    }
    let without_option = ["XREADGROUP", "GROUP", "block", "block", "STREAMS", "stream", ">"];
    assert_eq!(clerk.call(&without_option).await, Ok(Reply::Nil));
}

#[tokio::test]
async fn typed_calls_and_conditions_behave_as_in_redis() {
    let cluster = Cluster::start(1, &[]);
    let clerk = clerk(cluster.addresses());
    assert_eq!(clerk.incr_by("number", -5).await, Ok(-5));
    assert_eq!(clerk.expire("number", Duration::from_secs(3600)).await, Ok(true));
    assert!(matches!(clerk.call(&["TTL", "number"]).await, Ok(Reply::Integer(3000..=3600))));
    assert_eq!(clerk.expire("missing", Duration::from_secs(1)).await, Ok(false));
    assert_eq!((clerk.rpush("list", "b").await, clerk.lpush("list", "a").await), (Ok(1), Ok(2)));
    assert_eq!(clerk.rpop("list").await, Ok(Some("b".into())));
    assert_eq!((clerk.lpop("list").await, clerk.lpop("list").await), (Ok(Some("a".into())), Ok(None)));
    assert_eq!(
        (clerk.hset("hash", "f", "1").await, clerk.hset("hash", "f", "2").await),
        (Ok(true), Ok(false))
    );
    assert_eq!(clerk.hget("hash", "f").await, Ok(Some("2".into())));
    assert_eq!((clerk.sadd("set", "m").await, clerk.sadd("set", "m").await), (Ok(true), Ok(false)));

    let unchanged = [("number", clerk.revision("number").await.unwrap())];
    let commands: [&[&str]; 2] = [&["INCR", "set"], &["INCR", "number"]];
    let replies = clerk.transaction_if(&unchanged, &commands).await.unwrap().expect("nothing has changed");
    assert!(matches!(replies[..], [Reply::Error(_), Reply::Integer(-4)]), "{replies:?}");
    assert_eq!(clerk.transaction_if(&unchanged, &commands).await, Ok(None));
    assert_eq!(clerk.transaction_if(&unchanged, &[&["GET", "number"]]).await, Ok(None));
    for wrong in [&["SELECT", "1"][..], &["UNCHANGED", "missing", "0"]] {
        let outcome = clerk.transaction(&[wrong, &["INCR", "number"]]).await;
        assert!(matches!(outcome, Err(ClerkError::Rejected(_))), "{outcome:?}");
    }
    assert_eq!(clerk.get("number").await, Ok(Some("-4".into())));
}

/// The Clerk can't depend on the registry, so it has its own lists of names.
#[tokio::test]
async fn the_clerk_knows_which_commands_write_wait_or_run_scripts() {
    // This user can't open a session, so only commands that the Clerk sends as reads can arrive.
    let cluster = Cluster::start(1, &[]);
    let rules = ["ACL", "SETUSER", "ann", "on", ">secret", "~*", "&*", "+@all", "-session"];
    assert_eq!(cluster.connect(1).call(&rules), Reply::Ok);
    let (user, password) = (Some("ann".to_string()), Some("secret".to_string()));
    let deadline = Duration::from_secs(60);
    let options = ClerkOptions { user, password, deadline, ..ClerkOptions::new(cluster.addresses()) };
    let (reader, writer) = (Clerk::connect(options).unwrap(), clerk(cluster.addresses()));
    assert_eq!(reader.get("key").await, Ok(None));
    for spec in registry::specs() {
        let words = [spec.name, "BLOCK", "0"];
        let outcome = format!("{:?}", reader.call(&words).await);
        if spec.has(registry::BLOCKING) {
            assert!(outcome.contains("blocking isn't supported"), "{}: {outcome}", spec.name);
        } else if !spec.has(registry::READONLY) {
            assert!(outcome.contains("NOPERM"), "{} is sent without a session: {outcome}", spec.name);
            if spec.has(registry::RUNS_SCRIPT) {
                let outcome = writer.call(&words).await;
                assert!(matches!(outcome, Err(ClerkError::ScriptFailed(_))), "{}: {outcome:?}", spec.name);
            }
        }
    }
}
