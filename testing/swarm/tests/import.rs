//! The operations of an import have the same effect, however late they are, and whatever happens in
//! other databases.

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, ClusterTime, Command, Database, Entry, Index, Machine, MemStore, NodeId, Outcome,
    Proposal, Proposals, Reader, Reply, Seq, SessionKind, Term, verify,
};
use pontoon_swarm::{Generator, Shape, Syntax, Target, Words, in_parallel, seeds, tenants};

/// A time after all expiries of the generator.
const LATE: ClusterTime = ClusterTime(1 << 45);
/// Syntax elements whose effect depends on the time. A source never sends such commands.
const TIMED: [&str; 6] = ["seconds", "soon-ms", "SPOP", "BLOCK", "EVAL", "FCALL"];

#[test]
fn the_clock_has_no_effect_on_imported_commands() {
    let mut expiries = 0;
    for seed in seeds(150) {
        let mut shape = Shape::draw(seed, Target::Redis);
        let has_expiry = |syntax: &&Syntax| ["time", "later"].iter().any(|word| syntax.line.contains(word));
        shape.commands.0.extend(Syntax::all().iter().filter(has_expiry));
        shape.commands.0.retain(|syntax| {
            !["streams", "connection"].contains(&syntax.family)
                && !TIMED.iter().any(|word| syntax.line.contains(word))
        });
        let mut generator = Generator::new(shape);
        let requests: Vec<_> =
            (0..60).map(|_| generator.command()).filter(|words| words.concat().len() < 50_000).collect();
        let [early, late] = [ClusterTime(0), LATE].map(|clock| import(&requests, clock));
        assert!(early == late, "seed {seed}");
        expiries += early.1.iter().filter(|(key, _)| key[0] == EXPIRY).count();
    }
    assert!(expiries > 0, "no key has an expiry");
}

#[test]
fn an_import_and_the_other_databases_leave_each_other_alone() {
    in_parallel(seeds(100), |seed| assert_eq!(tenants::check(seed), Ok(()), "seed {seed}"));
}

/// First bytes of the store keys of head records, and of expiry records. Chunks are in between.
const HEAD: u8 = 2;
const EXPIRY: u8 = 5;

/// Returns the replies, and the records of the data.
fn import(requests: &[Words], clock: ClusterTime) -> (Vec<Reply>, Vec<(Bytes, Bytes)>) {
    let mut machine = Machine::open(MemStore::new(), Applied::at_newest_level()).unwrap();
    let mut apply = |proposal| {
        let (index, data) = (Index(machine.applied().index.0 + 1), Proposals::encode(&[proposal]));
        machine.apply(&[Entry { index, term: Term(1), clock, data }]).unwrap().remove(0).1
    };
    // The first entry absorbs the clock jump, during which the reaper may do extra work.
    let open =
        Proposal::Open { call: CallId { node: NodeId(1), nonce: 1 }, kind: SessionKind::Server, random: 0 };
    let Outcome::Opened(session) = apply(open) else { panic!("no session") };
    let mut seqs = (1..).map(Seq);
    let mut execute = |head: String, words: &[Bytes]| {
        let words: Words =
            head.split(' ').map(|word| word.to_string().into()).chain(words.to_vec()).collect();
        let (command, seq) = (Command::parse(Database::FIRST, &words).unwrap(), seqs.next().unwrap());
        match apply(Proposal::plain_write(session, seq, command)) {
            Outcome::Reply(reply) => reply,
            outcome => panic!("{outcome:?}"),
        }
    };
    execute("IMPORT BEGIN 0 id source".into(), &[]);
    let (mut replies, mut done) = (Vec::new(), 0);
    for words in requests {
        replies.push(execute(format!("IMPORT APPLY 1 {done} 0 position 0 {}", words.len()), words));
        done += u64::from(replies.last() == Some(&Reply::Ok));
    }
    verify(machine.store()).unwrap();
    let mut records = Vec::new();
    let mut add = |key, record| {
        records.push((key, record));
        true
    };
    machine.store().scan(&[HEAD], &[EXPIRY + 1], &mut add).unwrap();
    (replies, records)
}
