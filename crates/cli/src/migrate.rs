//! Moves data between Redis or Valkey and Pontoon. `docs/move-from-redis.md` is the manual.

pub mod source;
