//! A server keeps its pub/sub backlog when it restarts, so a proxy's subscribers miss nothing.

use nix::sys::signal::Signal;
use pontoon_resp::Reply;

use crate::support::{Cluster, array, proxy::Proxy};

#[test]
fn a_subscriber_resumes_from_before_a_clean_stop_or_a_crash() {
    let mut cluster = Cluster::start(1, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let mut subscriber = proxy.connect();
    assert!(matches!(subscriber.ask("SUBSCRIBE news"), Reply::Array(_)));
    for is_clean in [true, false, true] {
        proxy.process.signal(Signal::SIGSTOP);
        // The paused proxy can't reconnect, so its position falls behind.
        cluster.kill(1);
        cluster.restart(1);
        cluster.await_leader();
        assert!(matches!(cluster.connect(1).ask("PUBLISH news missed"), Reply::Integer(_)));
        match is_clean {
            true => assert!(cluster.terminate(1).0.success()),
            false => cluster.kill(1),
        }
        cluster.restart(1);
        cluster.await_leader();
        assert!(matches!(cluster.connect(1).ask("PUBLISH news later"), Reply::Integer(_)));
        proxy.process.signal(Signal::SIGCONT);
        for text in ["missed", "later"] {
            assert_eq!(subscriber.receive(), Some(array(&["message", "news", text])), "clean: {is_clean}");
        }
    }
}
