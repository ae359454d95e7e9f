//! The crate's integration tests, with a module for each subject.

mod arrival_order;
mod batching;
mod bootstrap;
mod bounds;
mod disk;
mod expiry;
mod flow_control;
mod follower_commit;
mod gate;
mod health;
mod idle;
mod membership;
mod reads;
mod reconciler;
mod script;
mod service;
mod sessions;
mod slow_writes;
mod snapshots;
mod split;
mod standby;
mod step_limits;
mod withdrawals;
mod writes;
