//! Blocked workers receive every job, even while the cluster is having trouble.

use std::{
    sync::atomic::{AtomicBool, AtomicI64, Ordering},
    thread,
};

use pontoon_resp::Reply;

use crate::{
    proxy::{await_all, await_blocked},
    support::{Cluster, Connection, SetOnDrop, array, eventually, proxy::Proxy, text, wait_until},
};

const JOBS: i64 = 20_000;
const JOBS_PER_PUSH: usize = 500;

/// Lets workers take jobs at server 3 during `trouble`, which also gets a function that waits until
/// they have taken some more. Then checks that each job was delivered, or is still in the list.
fn no_job_is_lost(cluster: &Cluster, trouble: impl FnOnce(&(dyn Fn() + Sync))) {
    let push = [&["LPUSH", "jobs"][..], &["job"; JOBS_PER_PUSH]].concat();
    let mut producer = cluster.connect(1);
    for pushed in (1..=JOBS).filter(|pushed| pushed % JOBS_PER_PUSH as i64 == 0) {
        assert_eq!(producer.call(&push), Reply::Integer(pushed));
    }
    let (delivered, is_done, port) = (AtomicI64::new(0), AtomicBool::new(false), cluster.port(3));
    let work = || {
        let mut connection = None;
        while !is_done.load(Ordering::SeqCst) {
            let open = connection.take().or_else(|| Connection::open(port).ok());
            let Some(mut open) = open else { continue };
            let Some(reply) = open.try_call(&["BRPOP", "jobs", "0.1"]) else { continue };
            delivered.fetch_add(matches!(reply, Reply::Array(_)).into(), Ordering::SeqCst);
            connection = Some(open);
        }
    };
    let await_progress = || {
        let wanted = (delivered.load(Ordering::SeqCst) + 50).min(JOBS);
        wait_until("the workers work", || delivered.load(Ordering::SeqCst) >= wanted);
    };
    thread::scope(|scope| {
        (0..8).for_each(|_| drop(scope.spawn(work)));
        let _done = SetOnDrop(&is_done);
        await_progress();
        trouble(&await_progress);
    });
    let left = eventually(|| match cluster.connect(1).call(&["LLEN", "jobs"]) {
        Reply::Integer(left) => Some(left),
        _ => None,
    });
    assert_eq!(left.map(|left| left + delivered.into_inner()), Some(JOBS));
}

#[test]
fn no_job_is_lost_while_the_majority_is_down() {
    let cluster = Cluster::start(3, &["--request-timeout", "4s"]);
    no_job_is_lost(&cluster, |await_progress| {
        (1..=2).for_each(|id| cluster.pause(id));
        let reply = cluster.connect(3).call(&["GET", "key"]);
        assert!(matches!(reply, Reply::Error(_)), "the outage is longer than the request timeout: {reply:?}");
        (1..=2).for_each(|id| cluster.resume(id));
        await_progress();
    });
}

#[test]
fn no_job_is_lost_when_the_workers_server_is_removed() {
    let cluster = Cluster::start(3, &[]);
    no_job_is_lost(&cluster, |_| {
        assert_eq!(cluster.connect(1).call(&["PONTOON", "REMOVE", "3"]), Reply::Ok);
        cluster.await_voters(1, &[1, 2]);
    });
}

/// The workers' server dies while they have moves in flight.
#[test]
fn a_batch_is_moved_exactly_once_through_a_failover() {
    const BATCHES: usize = 600;
    let mut cluster = Cluster::start(3, &[]);
    await_all(&cluster);
    let proxy = Proxy::start(&cluster, &["--wait-for-majority"]);
    let jobs: Vec<_> = (0..3 * BATCHES + 3).map(|job| job.to_string()).collect();
    let jobs: Vec<_> = jobs.iter().map(String::as_str).collect();
    let (mut producer, mut workers) = (proxy.connect(), [(); 20].map(|()| proxy.connect()));
    let (mut delivered, rounds) = (Vec::new(), BATCHES / workers.len());
    let moves = b"BLMOVEM jobs taken LEFT RIGHT 0 EXACTLY 3 BULK\r\n".repeat(rounds);
    workers[0].send(&moves).unwrap();
    let server = await_blocked(&cluster);
    workers[1..].iter_mut().for_each(|worker| worker.send(&moves).unwrap());
    producer.call(&[&["RPUSH", "jobs"], &jobs[..]].concat());
    for round in 0..rounds {
        delivered
            .extend(workers.iter_mut().map(|worker| worker.receive().expect("the proxy hides the failure")));
        if round == 0 {
            cluster.kill(server);
        }
    }
    let (taken, left) = jobs.split_at(3 * BATCHES);
    for batch in taken.chunks(3) {
        assert!(delivered.contains(&array(batch)), "no worker has received {batch:?}");
    }
    assert_eq!(producer.ask("LRANGE taken 0 -1"), array(taken));
    assert_eq!(producer.ask("LRANGE jobs 0 -1"), array(left));
}

/// Returns the number of jobs that each server's workers get from a pusher that never pauses.
fn shares(cluster: &Cluster, pusher: usize, workers: usize, push: &str, pop: &str) -> Vec<i64> {
    const JOBS: i64 = 500;
    let (taken, is_done) = ([(); 3].map(|()| AtomicI64::new(0)), AtomicBool::new(false));
    let counts = || taken.iter().map(|count| count.load(Ordering::SeqCst));
    thread::scope(|scope| {
        let _done = SetOnDrop(&is_done);
        for (id, taken) in (1..).zip(&taken) {
            for _ in 0..workers {
                let (mut worker, is_done) = (cluster.connect(id), &is_done);
                scope.spawn(move || {
                    while !is_done.load(Ordering::SeqCst) {
                        taken.fetch_add(matches!(worker.ask(pop), Reply::Array(_)).into(), Ordering::SeqCst);
                    }
                });
            }
            let are_blocked = format!("blocked_clients:{workers}\r");
            wait_until("the workers wait", || {
                text(&cluster.connect(id).ask("INFO clients")).contains(&are_blocked)
            });
        }
        let mut pusher = cluster.connect(pusher);
        for _ in 0..JOBS {
            assert!(!matches!(pusher.ask(push), Reply::Error(_)));
        }
        wait_until("all jobs are taken", || counts().sum::<i64>() == JOBS);
    });
    counts().collect()
}

#[test]
fn with_one_busy_pusher_the_workers_of_each_server_get_a_tenth_of_the_jobs() {
    let cluster = Cluster::start(3, &[]);
    let leader = cluster.await_leader();
    cluster.connect(leader).ask("XGROUP CREATE events g $ MKSTREAM");
    for (pusher, workers, push, pop) in [
        (leader, 1, "LPUSH a job", "BRPOP a 1"),
        (leader, 4, "LPUSH b job", "BRPOP b 1"),
        (leader % 3 + 1, 4, "LPUSH c job", "BRPOP c 1"),
        (leader, 4, "XADD events * job 1", "XREADGROUP GROUP g w COUNT 1 BLOCK 1000 STREAMS events >"),
    ] {
        let shares = shares(&cluster, pusher, workers, push, pop);
        let is_fair = shares.iter().all(|share| share * 10 >= shares.iter().sum());
        assert!(is_fair, "{shares:?} with {workers} × {pop}, pushed at {pusher}, led by {leader}");
    }
}

/// Other events can make the core propose a push alone, so not every job must share an entry.
#[test]
fn an_idle_workers_pop_shares_the_log_entry_of_its_push() {
    let cluster = Cluster::start(1, &[]);
    let [mut worker, mut pusher] = [(); 2].map(|()| cluster.connect(1));
    pusher.ask("XGROUP CREATE events g $ MKSTREAM");
    for (push, pop) in [
        ("LPUSH list job", "BRPOP list other 0"),
        ("ZADD ranked 1 job", "BZPOPMIN ranked 0"),
        ("XADD events * job 1", "XREADGROUP GROUP g w BLOCK 0 STREAMS events >"),
        ("BATCH 2 2 INCR n 3 LPUSH list job", "BLMOVE list taken LEFT LEFT 0"),
        ("EVAL return(redis.call([[LPUSH]],KEYS[2],1)) 2 n list", "BRPOP list 0"),
    ] {
        let committed = || cluster.figure(1, "raft_commit_index").expect("the server runs");
        cluster.wait_until(&format!("{pop} shares an entry with {push}"), || {
            worker.send(format!("{pop}\r\n").as_bytes()).expect("the server runs");
            wait_until("the worker waits", || cluster.has_blocked_client(1));
            let before = committed();
            assert!(!matches!(pusher.ask(push), Reply::Error(_)));
            assert!(matches!(worker.receive(), Some(Reply::Array(_) | Reply::Bytes(_))));
            committed() == before + 1
        });
    }
}
