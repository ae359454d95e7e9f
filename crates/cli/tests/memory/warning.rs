//! The warning that a server logs when it has less memory than it may need.

use pontoon_resp::Reply;

use crate::support::{Cluster, wait_until};

/// The amount of memory that each of the server's warnings recommends, in MiB.
fn figures(cluster: &Cluster) -> Vec<u64> {
    let figure =
        |line: &str| line.split_once("container or machine memory to ")?.1.split_once(' ')?.0.parse().ok();
    cluster.log(1).lines().filter_map(figure).collect()
}

#[test]
fn the_warning_reflects_the_current_limits() {
    // No machine has enough memory for such a log.
    let mut cluster = Cluster::start(1, &["--memory-bytes=256MiB", "--snapshot-log-bytes=10000GiB"]);
    assert_eq!(cluster.connect(1).call(&["CONFIG", "SET", "value-bytes-max", "33554432"]), Reply::Ok);
    let first = figures(&cluster)[0];
    let raised = first + 16 * 16;
    wait_until("it warns again", || figures(&cluster) == [first, raised]);
    let starts_with_new_limits = || {
        cluster.kill(1);
        let earlier = figures(&cluster).len();
        cluster.restart(1);
        assert_eq!(cluster.connect(1).call(&["DEL", "k"]), Reply::Integer(0));
        figures(&cluster)[earlier..] == [raised]
    };
    wait_until("the new limits are flushed", starts_with_new_limits);
}
