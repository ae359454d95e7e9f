//! Sessions over RESP.

use pontoon_resp::Reply;

use crate::support::{Cluster, bulk, text};

#[test]
fn a_session_is_not_valid_in_a_later_cluster() {
    let deleted = Cluster::start(1, &[]);
    let old = text(&deleted.connect(1).call(&["SESSION", "OPEN"]));
    drop(deleted);
    let cluster = Cluster::start(1, &[]);
    let mut connection = cluster.connect(1);
    let new = text(&connection.call(&["SESSION", "OPEN"]));
    let refused = connection.call(&["ONCE", &old, "1", "1", "SET", "k", "of the old cluster"]);
    assert!(matches!(&refused, Reply::Error(why) if why.starts_with("SESSIONEXPIRED")), "{refused:?}");
    assert_eq!(connection.call(&["ONCE", &new, "1", "1", "SET", "k", "v"]), Reply::Ok);
    assert_eq!(connection.call(&["GET", "k"]), bulk("v"));
}
