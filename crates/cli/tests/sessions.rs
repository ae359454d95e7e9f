//! Sessions over RESP.

use pontoon_resp::Reply;

use crate::support::{Cluster, Connection, bulk};

fn open(connection: &mut Connection) -> String {
    let Reply::Bytes(id) = connection.call(&["SESSION", "OPEN"]) else { panic!("no session") };
    String::from_utf8(id.to_vec()).unwrap()
}

#[test]
fn a_session_is_not_valid_in_a_later_cluster() {
    let deleted = Cluster::start(1, &[]);
    let old = open(&mut deleted.connect(1));
    drop(deleted);
    let cluster = Cluster::start(1, &[]);
    let mut connection = cluster.connect(1);
    let new = open(&mut connection);
    let refused = connection.call(&["ONCE", &old, "1", "1", "SET", "k", "of the old cluster"]);
    assert!(matches!(&refused, Reply::Error(why) if why.starts_with("SESSIONEXPIRED")), "{refused:?}");
    assert_eq!(connection.call(&["ONCE", &new, "1", "1", "SET", "k", "v"]), Reply::Ok);
    assert_eq!(connection.call(&["GET", "k"]), bulk("v"));
}
