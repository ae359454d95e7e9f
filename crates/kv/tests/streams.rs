//! Multi-page streams. Each step checks the whole state, too. The `swarm` crate compares random
//! commands with a model.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_kv::{Command, CommandError, Database, FeatureLevel, Limits, Reply, blocking::delay_ms};

use crate::common::*;

fn number(reply: Reply) -> u64 {
    let Reply::Integer(number) = reply else { panic!("{reply:?} is no number") };
    number as u64
}

/// The first element of each nested array.
fn first_elements(reply: Reply) -> Vec<String> {
    let first = elements(reply).into_iter().map(|item| match item {
        Reply::Array(mut fields) => fields.swap_remove(0),
        item => item,
    });
    first.map(text).collect()
}

fn text(reply: Reply) -> String {
    String::from_utf8(string(reply).to_vec()).unwrap()
}

/// Returns the value of a field of a map.
fn field(map: &Reply, name: &str) -> Reply {
    let Reply::Map(fields) = map else { panic!("{map:?} is no map") };
    fields.iter().find(|(other, _)| *other == value(name)).expect("the map has this field").1.clone()
}

/// Ids of the entries that a read of one stream returns.
fn delivered(reply: Reply) -> Vec<String> {
    match reply {
        Reply::Streams(mut streams) => first_elements(streams.remove(0).1),
        Reply::NullArray => Vec::new(),
        reply => panic!("{reply:?} has no streams"),
    }
}

/// Adds the entries from 1 to `count` to the stream `s`, and creates its group `g`.
fn fill(group: &mut Group, count: u64) {
    let ids: Vec<_> = (1..=count).collect();
    for ids in ids.chunks(2_000) {
        let add: Vec<_> = ids.iter().map(|id| command(&format!("XADD s {id} f v"))).collect();
        group.execute(Command::batch(add));
    }
    assert_eq!(group.serve("XGROUP CREATE s g 0"), Reply::Ok);
}

fn with_few_steps() -> Group {
    Group::with(Limits { write_steps_max: 1 << 17, ..Limits::default() })
}

/// Many groups with names of any length get distinct numbers, and are listed in order.
#[test]
fn groups_and_consumers_get_distinct_numbers() {
    let (mut random, mut group) = (Rng::new(1), Group::new());
    group.serve("XADD s 1 f v");
    let mut names = BTreeSet::new();
    for step in 0..300 {
        let number = random.below(60);
        let name = "n".repeat([1, 1, 207, 220, 400][number as usize % 5]) + &number.to_string();
        if names.remove(&name) {
            assert_eq!(group.serve(&format!("XPENDING s {name} - + 9 {name}")), Reply::Array(vec![]));
            assert_eq!(group.serve(&format!("XGROUP DESTROY s {name}")), Reply::Integer(1));
        } else {
            assert_eq!(group.serve(&format!("XGROUP CREATE s {name} {step}")), Reply::Ok);
            group.serve(&format!("XGROUP CREATECONSUMER s {name} {name}"));
            names.insert(name);
        }
    }
    let groups = elements(group.serve("XINFO GROUPS s"));
    let found = groups.into_iter().map(|group| match group {
        Reply::Map(mut fields) => fields.swap_remove(0).1,
        group => panic!("{group:?} is no map"),
    });
    assert_eq!(found.map(text).collect::<Vec<_>>(), Vec::from_iter(names));
}

/// A server repeats `XREAD` while waiting for entries, and `$` must not advance in the meantime.
#[test]
fn a_repeated_xread_resolves_the_last_id_only_once() {
    let mut group = Group::new();
    group.serve("XADD s 5 f v");
    let read = command("XREAD BLOCK 0 STREAMS s other t $ 0 $");
    assert!(command("XREAD STREAMS s $").blocking_call().unwrap().is_none());
    let mut call = read.blocking_call().unwrap().expect("it has BLOCK");
    let ids = group.machine.read(&call.last_ids.take().expect("it has $")).unwrap();
    call.set_last_ids(&ids);
    let fixed = call.sources.remove(0).attempt;
    let words = ["BLOCK", "0", "STREAMS", "s", "other", "t", "5-0", "0", "0-0"].map(Bytes::from);
    assert_eq!(fixed, Command::new(read.spec(), Database::default(), &words).unwrap());
    assert_eq!(group.machine.read(&fixed).unwrap(), Reply::NullArray);
    group.serve("XADD t 1 f v");
    let Reply::Streams(streams) = group.machine.read(&fixed).unwrap() else { panic!("no entries") };
    assert_eq!(streams[0].0, value("t"));
}

#[test]
fn a_long_stream_is_trimmed_by_one_command() {
    let mut group = Group::new();
    let add: Vec<_> = (1..=1_000).map(|id| command(&format!("XADD s {id} field value"))).collect();
    group.execute(Command::batch(add));
    assert_eq!(group.serve("XTRIM s MAXLEN ~ 250"), Reply::Integer(700));
    assert_eq!(group.serve("XTRIM s MAXLEN ~ 0 LIMIT 150"), Reply::Integer(100));
    assert_eq!(group.serve("XTRIM s MINID 999"), Reply::Integer(198));
    assert_eq!(first_elements(group.serve("XRANGE s - +")), ["999-0", "1000-0"]);
}

/// As in Redis, nodes are counted from the first entry.
#[test]
fn an_approximate_trim_removes_whole_nodes() {
    let mut group = Group::new();
    for _ in 0..500 {
        group.run("XADD s * f v");
    }
    for (trim, len) in [("= 255", 255), ("~ 144", 200), ("~ 101", 200), ("~ 100", 100)] {
        group.run(&format!("XTRIM s MAXLEN {trim}"));
        assert_eq!(number(group.serve("XLEN s")), len, "after {trim}");
    }
}

/// Otherwise a consumer with many new entries would get an error forever.
#[test]
fn an_approximate_trim_keeps_few_excess_large_entries() {
    // Redis 8.8.0 trims with each of these limits.
    for (bytes, node_len) in [(5_000, 1), (3_000, 1), (1_500, 2), (1_000, 4), (60, 60)] {
        let len_max = 10 + node_len - 1;
        for limit in [String::new(), format!("LIMIT {node_len}")] {
            let mut group = Group::new();
            for added in 1..=150 {
                group.serve(&format!("XADD s MAXLEN ~ 10 {limit} * f {}", "x".repeat(bytes)));
                let len = number(group.serve("XLEN s"));
                assert!((added.min(10)..=len_max).contains(&len), "{len} entries of {bytes} bytes");
            }
        }
    }
}

#[test]
fn a_group_reads_as_many_entries_as_fit_in_a_reply() {
    let limits = Limits { value_bytes_max: 100_000, reply_bytes_max: 500_000, ..Limits::default() };
    let mut group = Group::with(limits);
    for id in 1..=10 {
        group.serve(&format!("XADD s {id} f {}", "x".repeat(90_000)));
    }
    group.serve("XGROUP CREATE s g 0");
    for expected in [6, 4] {
        let reply = group.serve("XREADGROUP GROUP g c STREAMS s >");
        let Reply::Streams(mut streams) = reply else { panic!("no entries") };
        assert_eq!(first_elements(streams.remove(0).1).len(), expected);
    }
}

#[test]
fn consumer_idle_and_inactive_times_are_tracked_separately() {
    let mut group = Group::new();
    fill(&mut group, 2);
    for (line, idle, inactive) in [
        ("XREADGROUP GROUP g c COUNT 1 NOACK STREAMS s >", 10, -1),
        ("XREADGROUP GROUP g c STREAMS s >", 10, 10),
        ("XREADGROUP GROUP g c STREAMS s >", 10, 20),
        ("XREADGROUP GROUP g c STREAMS s 0", 10, 30),
        ("XGROUP CREATECONSUMER s g c", 20, 40),
        ("XAUTOCLAIM s g c 1000 0", 10, 50),
        ("XCLAIM s g c 0 2", 10, 10),
        ("XREADGROUP GROUP g c CLAIM 10 NOACK STREAMS s >", 10, 10),
    ] {
        group.serve(line);
        group.pass(10);
        let Reply::Array(consumers) = group.run("XINFO CONSUMERS s g") else { panic!("{line}") };
        let times = ["idle", "inactive"].map(|name| field(&consumers[0], name));
        assert_eq!(times, [idle, inactive].map(Reply::Integer), "after {line}");
    }
}

#[test]
fn a_waiting_consumer_learns_when_an_entry_is_due() {
    let mut group = Group::new();
    fill(&mut group, 1);
    let call = command("XREADGROUP GROUP g d CLAIM 100 BLOCK 0 STREAMS s >").blocking_call();
    let source = call.unwrap().expect("it has BLOCK").sources.remove(0);
    let count = |group: &Group| group.machine.read(source.available.as_ref().expect("it counts")).unwrap();
    assert_eq!(count(&group), Reply::Integer(1));
    group.serve("XREADGROUP GROUP g c STREAMS s >");
    group.pass(99);
    assert!(delivered(group.execute(source.attempt.clone())).is_empty());
    group.pass(1);
    assert_eq!(delivered(group.execute(source.attempt.clone())), ["1-0"]);
    group.idle(30);
    assert_eq!(delay_ms(&count(&group)), Some(70));
    group.serve("XNACK s g FAIL IDS 1 1");
    assert_eq!(count(&group), Reply::Integer(1));
    group.serve("XDEL s 1");
    assert!(delay_ms(&count(&group)).is_some(), "an attempt must drop the deleted entry");
    assert!(delivered(group.execute(source.attempt.clone())).is_empty());
    assert_eq!(count(&group), Reply::Integer(0));
}

/// Each call examines a bounded number of entries, so it must not revisit the same ones.
#[test]
fn a_claim_skips_any_number_of_deleted_entries() {
    let mut group = with_few_steps();
    fill(&mut group, 1_000);
    group.serve("XREADGROUP GROUP g c STREAMS s >");
    group.serve("XTRIM s MAXLEN 1");
    let claims = [(); 4].map(|()| delivered(group.serve("XREADGROUP GROUP g d CLAIM 0 STREAMS s >")));
    assert_eq!(claims, [vec![], vec![], vec![], vec!["1000-0"]]);
    assert_eq!(number(group.serve("XGROUP DELCONSUMER s g c")), 0);
}

#[test]
fn a_claim_drops_the_deleted_entries_that_an_earlier_level_has_set_aside() {
    let mut group =
        Group::at_level(FeatureLevel(FeatureLevel::first_with(|rules| rules.claim_drops_deleted).0 - 1));
    fill(&mut group, 100);
    group.serve("XREADGROUP GROUP g c STREAMS s >");
    group.serve("XTRIM s MAXLEN 1");
    let claim = |group: &mut Group| {
        assert_eq!(delivered(group.serve("XREADGROUP GROUP g d CLAIM 0 STREAMS s >")), ["100-0"]);
        elements(group.serve("XPENDING s g - + 999")).len()
    };
    assert_eq!(claim(&mut group), 100);
    group.upgrade();
    assert_eq!(claim(&mut group), 1);
}

#[test]
fn the_streams_of_a_claim_share_its_budget_for_deleted_entries() {
    let mut group = with_few_steps();
    let keys = Vec::from_iter((0..16).map(|number| format!("s{number}")));
    for key in &keys {
        fill(&mut group, 400);
        group.serve("XREADGROUP GROUP g c STREAMS s >");
        group.serve("XTRIM s MAXLEN 0");
        group.serve(&format!("RENAME s {key}"));
    }
    let claim = format!("XREADGROUP GROUP g d CLAIM 0 STREAMS {}{}", keys.join(" "), " >".repeat(keys.len()));
    (0..7).for_each(|_| assert_eq!(group.serve(&claim), Reply::NullArray));
    assert!(keys.iter().all(|key| elements(group.serve(&format!("XPENDING {key} g - + 9"))).is_empty()));
}

#[test]
fn no_counters_make_the_lag_negative() {
    let read = "XREADGROUP GROUP g c COUNT 1 STREAMS s >";
    for position in 0..=4 {
        for change in ["XSETID s 4 ENTRIESADDED 3", "XGROUP SETID s g 2 ENTRIESREAD 4"] {
            let mut group = Group::new();
            fill(&mut group, 4);
            (0..position).for_each(|_| drop(group.serve(read)));
            group.serve("XTRIM s MAXLEN 3");
            for line in [change, read, read, read, "XADD s 5 f v"] {
                group.serve(line);
                let lag = field(&elements(group.serve("XINFO GROUPS s"))[0], "lag");
                assert!(matches!(lag, Reply::Nil | Reply::Integer(0..)), "{position}, {change}: {lag:?}");
            }
            assert_eq!(field(&elements(group.serve("XINFO GROUPS s"))[0], "lag"), Reply::Integer(1));
        }
    }
}

#[test]
fn deliveries_and_trims_stay_within_the_step_budget() {
    let mut group = with_few_steps();
    fill(&mut group, 18_000);
    while !delivered(group.serve("XREADGROUP GROUP g c STREAMS s >")).is_empty() {}
    assert_eq!(delivered(group.serve("XREADGROUP GROUP g d CLAIM 0 STREAMS s >")).len(), 1_310);
    assert!(matches!(group.serve("XAUTOCLAIM s g e 0 0 COUNT 9000"), Reply::Array(_)));
    group.serve("XACK s g 5 8000 8001 8999");
    assert_eq!(number(group.serve("XTRIM s ACKED MAXLEN 17997")), 3);
    assert_eq!(first_elements(group.serve("XRANGE s 7999 8002")), ["7999-0", "8002-0"]);
    assert_eq!(group.serve("XTRIM s DELREF MAXLEN 0"), Reply::from(CommandError::TOO_MANY_STEPS));
    assert_eq!(group.serve("XADD s DELREF MAXLEN 0 18001 f v"), value("18001-0"));
    assert!((1..17_997).contains(&number(group.serve("XLEN s"))));
}

#[test]
fn a_read_of_pending_entries_is_complete_or_an_error() {
    let mut group = Group::new();
    fill(&mut group, 15_000);
    while !delivered(group.serve("XREADGROUP GROUP g c STREAMS s >")).is_empty() {}
    let mut reread =
        |count| delivered(group.serve(&format!("XREADGROUP GROUP g c {count} STREAMS s 0"))).len();
    assert_eq!(["", "COUNT 12000"].map(&mut reread), [15_000, 12_000]);
    group.set_limits(Limits { value_bytes_max: 1 << 10, reply_bytes_max: 1 << 10, ..group.limits });
    assert_eq!(group.serve("XREADGROUP GROUP g c STREAMS s 0"), Reply::from(CommandError::REPLY_TOO_LARGE));
    assert_eq!(delivered(group.serve("XREADGROUP GROUP g c COUNT 2 STREAMS s 0")), ["1-0", "2-0"]);
}

#[test]
fn a_count_is_delivered_in_full_from_level_4() {
    for (mut group, expected) in
        [(Group::at_level(FeatureLevel::THIRD), [10_000, 10_000, 50]), (Group::new(), [12_000, 11_000, 100])]
    {
        fill(&mut group, 13_000);
        let empty: Vec<_> = (1..200).map(|number| format!("empty:{number}")).collect();
        let create = empty.iter().map(|key| command(&format!("XGROUP CREATE {key} g 0 MKSTREAM")));
        group.execute(Command::batch(create.collect::<Vec<_>>()));
        let many = format!("COUNT 100 STREAMS s {}{}", empty.join(" "), " >".repeat(200));
        let counts = ["COUNT 12000 STREAMS s >", "MAXCOUNT 11000 CLAIM 0 STREAMS s >", &many]
            .map(|options| delivered(group.serve(&format!("XREADGROUP GROUP g c {options}"))).len());
        assert_eq!(counts, expected);
    }
}

#[test]
fn the_reads_of_a_transaction_share_the_room_for_large_counts() {
    let mut group = Group::new();
    fill(&mut group, 24_000);
    group.set_limits(Limits { write_steps_max: 1_200_000, ..group.limits });
    let read = command("XREADGROUP GROUP g c COUNT 50000 NOACK STREAMS s >");
    let replies = elements(group.execute(Command::batch(vec![read; 2])));
    assert_eq!(Vec::from_iter(replies.into_iter().map(|reply| delivered(reply).len())), [12_000, 10_000]);
}

#[test]
fn a_count_beyond_the_budget_still_drains_a_backlog() {
    let mut group = with_few_steps();
    fill(&mut group, 3_000);
    let read = |_| delivered(group.serve("XREADGROUP GROUP g c COUNT 50000 STREAMS s >")).len();
    assert_eq!([1, 2, 3].map(read), [1_310, 1_310, 380]);
}

#[test]
fn remembered_stream_ids_are_bounded_in_age_and_number() {
    let (mut random, mut group) = (Rng::new(1), Group::new());
    group.serve("XADD s 1 f v");
    group.serve("XCFGSET s IDMP-DURATION 1 IDMP-MAXSIZE 3");
    // The producer, name, time and entry of each id, oldest first.
    let mut known: Vec<(u64, u64, u64, Reply)> = Vec::new();
    for _ in 0..600 {
        group.pass([0, 0, 0, 0, 0, 1, 50, 100, 100, 999][random.below(10) as usize]);
        known.retain(|(_, _, added_ms, _)| added_ms + 1_000 > group.clock);
        let (producer, name) = (random.below(3), random.below(6));
        let long = |number: u64| number.to_string().repeat(if number == 0 { 300 } else { 1 });
        let len = number(group.serve("XLEN s"));
        let entry = group.serve(&format!("XADD s IDMP {} {} * f v", long(producer), long(name)));
        if let Some((.., old)) = known.iter().find(|id| (id.0, id.1) == (producer, name)) {
            assert_eq!((&entry, number(group.serve("XLEN s"))), (old, len));
        } else {
            assert_eq!(number(group.serve("XLEN s")), len + 1);
            known.push((producer, name, group.clock, entry));
            if known.iter().filter(|id| id.0 == producer).count() > 3 {
                known.remove(known.iter().position(|id| id.0 == producer).unwrap());
            }
        }
        let info = group.serve("XINFO STREAM s");
        let producers: BTreeSet<_> = known.iter().map(|id| id.0).collect();
        let counts = ["pids-tracked", "iids-tracked"].map(|name| number(field(&info, name)) as usize);
        assert_eq!(counts, [producers.len(), known.len()]);
    }
}

#[test]
fn the_ids_of_departed_producers_are_freed() {
    let mut group = Group::new();
    let add = |producer| command(&format!("XADD s MAXLEN 1 IDMP {producer} i * f v"));
    let mut sizes = Vec::new();
    for round in 0..4 {
        group.execute(Command::batch((0..300).map(|number| add(300 * round + number)).collect::<Vec<_>>()));
        sizes.push(number(group.serve("MEMORY USAGE s")));
        group.pass(100_000);
    }
    assert!(sizes[3] < 2 * sizes[0], "{sizes:?}");
}

#[test]
fn a_consumer_of_any_size_can_be_deleted() {
    let mut group = with_few_steps();
    fill(&mut group, 14_000);
    group.serve("XREADGROUP GROUP g live COUNT 1 STREAMS s >");
    while !delivered(group.serve("XREADGROUP GROUP g dead STREAMS s >")).is_empty() {}
    group.serve("XCLAIM s g live 0 14000");
    let (size, pending) = (number(group.serve("MEMORY USAGE s")), "XPENDING s g - + 9");
    assert_eq!(group.serve("XGROUP DELCONSUMER s g dead"), Reply::Integer(13_998));
    assert_eq!(first_elements(group.serve(pending)), ["1-0", "14000-0"]);
    let mut claims = (0..50).map(|_| delivered(group.serve("XREADGROUP GROUP g dead CLAIM 0 STREAMS s >")));
    assert!(claims.any(|ids| ids.contains(&"14000-0".into())));
    finish_work(&mut group);
    assert_eq!(first_elements(group.serve(pending)), ["1-0", "14000-0"]);
    assert!(number(group.serve("MEMORY USAGE s")) < size / 4);
}

fn finish_work(group: &mut Group) {
    while group.machine.has_work() || !group.pairs(EXPIRY).is_empty() {
        group.idle(100);
    }
}

/// One machine removes everything at once, and the other leaves almost everything to the reaper.
#[test]
fn no_command_sees_what_the_reaper_has_yet_to_remove() {
    let usual = "XADD s * f v;XADD s IDMP p% # * f v;XREADGROUP GROUP g% c% COUNT 9 STREAMS s >";
    let others = "XGROUP CREATE s g% 0 MKSTREAM;XGROUP CREATE s g% 0 MKSTREAM;XGROUP SETID s g% 0;\
        XGROUP DELCONSUMER s g% c%;XGROUP DELCONSUMER s g% c%;XGROUP DESTROY s g%;XCFGSET s IDMP-MAXSIZE 1%;\
        XREADGROUP GROUP g% c% STREAMS s >;XREADGROUP GROUP g% c% COUNT 3 CLAIM 0 STREAMS s >;\
        XREADGROUP GROUP g% c% STREAMS s 0;XAUTOCLAIM s g% c% 0 0 COUNT 2;XCLAIM s g% c% 0 1000-# FORCE;\
        XACK s g% 1000-#;XNACK s g% FAIL IDS 1 1000-#;XACKDEL s g% ACKED IDS 1 1000-#;XPENDING s g%;\
        XTRIM s ACKED MINID 1000-#;XINFO STREAM s FULL COUNT 0;XINFO GROUPS s;DUMP s;COPY s t REPLACE;DUMP t";
    let lines: Vec<_> = [usual; 4].into_iter().chain([others]).flat_map(|lines| lines.split(';')).collect();
    for_seeds(0..6, |seed| {
        let mut random = Rng::new(seed);
        let [mut eager, mut lazy] =
            [4_096, 1].map(|chunks_freed_max| Group::with(Limits { chunks_freed_max, ..Limits::default() }));
        for step in 0..600 {
            let mut line = random.pick(&lines).replace('#', &random.below(40).to_string());
            while line.contains('%') {
                line = line.replacen('%', &random.below(2).to_string(), 1);
            }
            assert_eq!(lazy.serve(&line), eager.serve(&line), "{line}");
            if step > 200 && random.one_in(30) {
                eager.pass(1);
                lazy.pass(1);
                lazy.restart();
                eager.apply(&[]);
                lazy.apply(&[]);
            }
        }
        for line in
            ["XCFGSET s IDMP-MAXSIZE 1", "XGROUP DESTROY s g0", "XGROUP DESTROY s g1", "XTRIM s MAXLEN 0"]
        {
            lazy.serve(line);
        }
        lazy.serve("DEL t");
        finish_work(&mut lazy);
        assert_eq!(lazy.pairs(CHUNK), []);
    });
}

#[test]
fn a_delivery_reads_only_the_page_of_its_entry() {
    let mut group = Group::new();
    fill(&mut group, 500);
    group.serve("XGROUP SETID s g 300 ENTRIESREAD 300");
    let session = group.open_server();
    let entry = group.entry(&[plain(session, 1, command("XREADGROUP GROUP g c COUNT 1 STREAMS s >"))]);
    let mut machine = open(Spy::on(group.machine.store().clone()));
    machine.apply(&[entry]).unwrap();
    let asked = machine.store().asked_keys.borrow();
    assert_eq!(group.pairs(CHUNK).iter().filter(|(key, _)| asked.contains(key)).count(), 1);
}

/// The acknowledgements leave only keys of the second group in the last page, so the latest
/// delivery is on the page before the one that a search for the next delivery's position finds.
#[test]
fn deliveries_in_the_same_millisecond_keep_their_order() {
    let mut group = Group::new();
    fill(&mut group, 201);
    group.serve("XGROUP CREATE s other 0");
    group.serve("XGROUP CREATECONSUMER s other c");
    let acknowledged: String = (101..=200).map(|id| format!(" {id}")).collect();
    group.execute(Command::batch([
        command("XREADGROUP GROUP g c COUNT 200 STREAMS s >"),
        command(&format!("XACK s g{acknowledged}")),
        command("XREADGROUP GROUP g c STREAMS s >"),
    ]));
    let expected: Vec<_> = (1..=100).chain([201]).map(|id| format!("{id}-0")).collect();
    assert_eq!(delivered(group.serve("XREADGROUP GROUP g c CLAIM 0 STREAMS s >")), expected);
}
