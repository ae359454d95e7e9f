//! An import, while servers crash and are cut off, and while importers replace each other.

use bytes::Bytes;
use pontoon_kv::Reply;
use pontoon_swarm::Rng;

use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, outcome},
    history::Outcome,
    time::{MS, SECOND},
    world::World,
};

const PROPERTY: &str = "an import writes each operation once, and keeps its keys";
const OPERATIONS: u64 = 60;

/// Returns the arguments of an operation. The source has extended two leases repeatedly, but each
/// deadline has passed before the cluster gets it. Only the final operations make them last.
fn operation(number: u64) -> String {
    match number {
        0 => "0 5 SET lease 0 PXAT 1".into(),
        1 => "0 8 HSETEX leases PXAT 1 FIELDS 1 field 0".into(),
        _ if number == OPERATIONS - 2 => "0 2 PERSIST lease".into(),
        _ if number == OPERATIONS - 1 => "0 5 HPERSIST leases FIELDS 1 field".into(),
        _ if number.is_multiple_of(4) => format!("0 3 PEXPIREAT lease {number}"),
        _ if number % 4 == 1 => format!("0 6 HPEXPIREAT leases {number} FIELDS 1 field"),
        _ => format!("0 3 APPEND tokens {number};"),
    }
}

pub(super) fn run(world: &mut World, seed: u64) -> Result<(), Violation> {
    let (mut rng, mut sent) = (Rng::new(seed), Vec::new());
    let (mut epoch, mut done) = (0, 0);
    for _ in 0..1000 {
        let server = rng.below(3) as usize;
        match rng.below(12) {
            0 => world.crash(server),
            1 => world.partition(&[server]),
            2..5 => world.heal(),
            _ => {}
        }
        if epoch == 0 || rng.chance(0.05) {
            world.ask(server, &format!("IMPORT BEGIN {epoch} id source"));
        }
        // A pipeline of requests, and a delayed duplicate of an earlier one.
        let mut from = done;
        while from < OPERATIONS.min(done + 4) {
            let to = OPERATIONS.min(from + 1 + rng.below(2));
            let operations: Vec<_> = (from..to).map(operation).collect();
            sent.push(format!("IMPORT APPLY {epoch} {from} 0 position {}", operations.join(" ")));
            world.ask(server, &sent[sent.len() - 1]);
            from = to;
        }
        world.ask(rng.below(3) as usize, rng.pick(&sent).as_str());
        world.run_for(rng.below(300) * MS)?;
        if let Outcome::Reply(Reply::Map(status)) = outcome(world, server, "IMPORT STATUS")? {
            let number = |name: &'static str| match status
                .iter()
                .find(|(field, _)| *field == Reply::Bytes(name.into()))
            {
                Some((_, Reply::Integer(number))) => *number as u64,
                _ => 0,
            };
            (epoch, done) = (number("epoch"), number("operations"));
        }
        if done >= OPERATIONS {
            break;
        }
    }
    world.heal();
    world.run_for(10 * SECOND)?;
    let tokens = (2..OPERATIONS - 2).filter(|number| number % 4 > 1).map(|number| format!("{number};"));
    // A last `BEGIN` may have raised the epoch.
    outcome(world, 0, &format!("IMPORT BEGIN {epoch} id source"))?;
    for (command, reply) in [
        (format!("IMPORT CUTOVER {} 1", epoch + 1), Reply::Ok),
        (format!("IMPORT FINISH {}", epoch + 1), Reply::Ok),
        ("GET tokens".into(), Reply::Bytes(Bytes::from(tokens.collect::<String>()))),
        ("EXISTS lease leases".into(), Reply::Integer(2)),
    ] {
        let outcome = outcome(world, 0, &command)?;
        ensure!(outcome == Outcome::Reply(reply), PROPERTY, "{command}: {outcome:?}");
    }
    Ok(())
}
