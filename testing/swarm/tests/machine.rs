//! The state machine alone, with a second replica in memory.

use std::collections::BTreeSet;

use pontoon_kv::{Applied, Machine, MemStore, registry};
use pontoon_swarm::{Run, Shape, Syntax, Target, seeds};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[test]
#[expect(clippy::print_stdout, reason = "a long run says how far it got")]
fn random_commands_do_what_the_model_says() {
    let open = |store| Machine::open(store, Applied::default()).unwrap();
    let (seeds, mut commands) = (seeds(300), 0);
    for seed in seeds.clone() {
        let (mut run, mut replica) = (Run::new(Shape::draw(seed, Target::Machine)), open(MemStore::new()));
        while !run.is_over() {
            run.advance();
            run.replicate(&mut replica);
            if run.generator.rng.chance(0.1) {
                replica = open(replica.store().clone());
            }
        }
        commands += run.commands;
    }
    println!("seeds {seeds:?}: {commands} commands");
}

#[test]
fn the_generator_knows_every_command() {
    let names = Syntax::all().iter().filter_map(|syntax| syntax.line.split(' ').next());
    let known: BTreeSet<_> = names.chain(["BATCH"]).map(str::to_lowercase).collect();
    let missing: Vec<_> = registry::specs().filter(|spec| !known.contains(spec.name)).collect();
    assert!(missing.is_empty(), "commands.txt lacks {missing:?}");
}
