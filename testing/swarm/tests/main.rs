//! The crate's integration tests, with a module for each subject.

mod import;
mod machine;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
