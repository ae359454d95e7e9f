//! The crate's integration tests, with a module for each subject.

mod clerk;
mod fake;
mod machine;
mod machine_faults;
mod machine_members;
mod machine_shards;
mod machine_silence;
mod script;
