//! Runs the fuzz targets on a stable toolchain, as ordinary tests.
//!
//! Each parser has an entry point that accepts any bytes and panics if the parser breaks a promise:
//! `pontoon_kv::fuzz`, `pontoon_swarm::fuzz`, `pontoon_wire::fuzz` and
//! `pontoon_storage::log::fuzz`, behind the feature `fuzz`. The programs in `fuzz/` call them from
//! libFuzzer, which searches for hours. [`Target::run`] tries random mutations of valid input for a
//! second. Both start from `fuzz/corpus/<target>`.
//!
//! Each run also measures memory and time: a length field must not make a parser allocate much more
//! than the length of the input, and no input may take longer than ten seconds.

mod corpus;
mod cpu;
mod memory;
mod mutation;
mod target;

pub use cpu::thread_time_ns;
pub use memory::peak_bytes;
pub use target::Target;
