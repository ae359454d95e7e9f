//! The crate's integration tests, with a module for each subject.

mod aggressors;
mod auto_pipelining;
mod divergence;
mod gray;
mod lab;
mod proxy;
mod recovery;
mod retrying_clients;
mod scripts;
mod seeds;
mod zones;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
