//! Connecting by name, despite slow lookups and dead addresses.

use std::{
    io::{self, ErrorKind},
    net::{SocketAddr, TcpListener},
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use pontoon_resp::connect::Dialer;

/// No test waits this long.
const LONG: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(20);

/// Resolves a name that lists its own addresses, each followed by a space.
static LISTED: Dialer = Dialer::new(|name| Ok(name.split_whitespace().flat_map(str::parse).collect()));

fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Returns an address that drops packets, as Linux does while a listener's queue is full.
#[cfg(target_os = "linux")]
async fn black_hole() -> (impl Sized, SocketAddr) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let listener = socket.listen(0).unwrap();
    let address = listener.local_addr().unwrap();
    ((listener, tokio::net::TcpStream::connect(address).await.unwrap()), address)
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn dead_addresses_do_not_hide_a_live_one() {
    let (_hole, dead) = black_hole().await;
    let (_listener, live) = listen();
    let stream = LISTED.connect(&format!("{dead} {dead} {live} "), LONG, LONG).await.unwrap();
    assert_eq!(stream.peer_addr().unwrap(), live);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn an_error_names_each_address() {
    let (_hole, dead) = black_hole().await;
    let bound = tokio::net::TcpSocket::new_v4().unwrap();
    bound.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let closed = bound.local_addr().unwrap();
    let error = LISTED.connect(&format!("{closed} {dead} "), LONG, Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    for part in [format!("{closed}: Connection refused"), format!("{dead}: connection attempt timed out")] {
        assert!(error.to_string().contains(&part), "{error}");
    }
    let error = LISTED.connect(&dead.to_string(), LONG, SHORT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
}

#[test]
fn a_failed_lookup_is_blamed_on_dns() {
    static FAILING: Dialer = Dialer::new(|_| Err(io::Error::other("no such name")));
    assert_eq!(FAILING.connect_blocking("db:1", LONG).unwrap_err().to_string(), "DNS: no such name");
    assert!(LISTED.connect_blocking("nothing", LONG).unwrap_err().to_string().starts_with("DNS: "));
}

#[test]
fn a_failed_lookup_is_bridged_unless_the_name_has_been_removed() {
    static ANSWER: Mutex<Result<SocketAddr, ErrorKind>> = Mutex::new(Err(ErrorKind::Other));
    static FLAKY: Dialer = Dialer::new(|_| Ok(vec![(*ANSWER.lock().unwrap())?]));
    let reach = |answer| {
        *ANSWER.lock().unwrap() = answer;
        FLAKY.connect_blocking("db:1", LONG).map(|stream| stream.peer_addr().unwrap()).ok()
    };
    let (_listener, address) = listen();
    assert_eq!(reach(Err(ErrorKind::Other)), None);
    assert_eq!(reach(Ok(address)), Some(address));
    assert_eq!(reach(Err(ErrorKind::Other)), Some(address));
    // On a busy machine, the lookup may count as slow.
    assert!((0..100).any(|_| reach(Err(ErrorKind::NotFound)).is_none()));
    assert_eq!(reach(Err(ErrorKind::Other)), None);
}

#[test]
fn slow_lookups_are_shared_and_bridged_by_the_previous_answer() {
    /// A lookup blocks while the test holds this lock.
    static ANSWER: Mutex<Vec<SocketAddr>> = Mutex::new(Vec::new());
    static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
    static SLOW: Dialer = Dialer::new(|_| {
        let answer = ANSWER.lock().unwrap().clone();
        LOOKUPS.fetch_add(1, SeqCst);
        Ok(answer)
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let reach = |limit| runtime.block_on(SLOW.connect("db:1", limit, LONG))?.peer_addr();
    let [(first, old), (_second, new)] = [listen(), listen()];

    let mut silence = ANSWER.lock().unwrap();
    SLOW.prefetch("db:1");
    for _ in 0..10 {
        assert!(reach(SHORT).unwrap_err().to_string().starts_with("DNS: no answer"));
    }
    *silence = vec![old];
    drop(silence);
    assert_eq!(reach(LONG).unwrap(), old);
    assert!(LOOKUPS.load(SeqCst) <= 2, "all callers have shared one lookup");

    let mut silence = ANSWER.lock().unwrap();
    assert_eq!(reach(LONG).unwrap(), old);
    *silence = vec![new];
    drop(silence);
    // The old address's queue must not fill up, however long the lookup takes.
    let is_new = |_| {
        let reached = reach(LONG).unwrap();
        if reached == old {
            first.accept().unwrap();
        }
        reached == new
    };
    assert!((0..100_000).any(is_new), "a changed name is followed");
}
