//! Moves data between Redis or Valkey and Pontoon. `docs/move-from-redis.md` is the manual.

pub mod compare;
pub mod export;
mod filter;
pub mod import;
mod pages;
mod reader;
mod scan;
pub mod source;
