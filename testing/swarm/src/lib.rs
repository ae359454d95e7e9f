//! Swarm testing: random commands, with a new shape in each run.
//!
//! One fixed distribution leaves whole regions untried. If each run has `DEL`, no collection gets
//! large, and if all members are short, no page holds just two of them. So each run first draws a
//! [`Shape`]: a few commands, the number of keys and members, their sizes, and the limits. The idea
//! is from Groce et al., "Swarm Testing" (ISSTA 2012).
//!
//! ```text
//!  seed ── Shape ── Generator ─┬─ Run: a state machine, checked by the model and by `verify`
//!                              │    └─ its log ── a second replica, in memory or on disk
//!                              ├─ fuzz: a Run whose random numbers are libFuzzer's bytes
//!                              ├─ a server and `redis-server`, whose replies are compared
//!                              ├─ Repetition: a server at its limits, whose memory is checked
//!                              └─ a client of the simulator, whose replies a Run checks
//! ```
//!
//! To cover a new command, add its syntax to `commands.txt`. The model needn't know the command:
//! after a write that it doesn't know, it reads the changed keys from the state machine.

mod generator;
mod grammar;
mod model;
mod repetition;
mod run;
mod shape;
mod sizes;
pub mod tenants;
mod waste;

pub use generator::{Generator, Words};
pub use grammar::Syntax;
pub use pontoon_random::{Rng, for_seeds, scaled, setting, short_or_long};
pub use repetition::Repetition;
pub use run::{Run, exceeds_limit, in_parallel, seeds};
#[cfg(feature = "fuzz")]
pub use run::{budgets, fuzz};
pub use shape::{Shape, Target};
