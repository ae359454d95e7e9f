//! The `cmsgpack` library, based on lua-cmsgpack 0.4.0 as shipped with Redis 7.0.15.

mod pack;
mod unpack;

use super::Functions;
use crate::engine::{Error, Frame};

pub(super) const FUNCTIONS: &Functions = &[
    ("pack", pack::pack),
    ("unpack", unpack::unpack),
    ("unpack_limit", unpack::unpack_limit),
    ("unpack_one", unpack::unpack_one),
];

const VALUE_COST: usize = 15;

pub(super) fn set_constants(frame: &mut Frame<'_>) -> Result<(), Error> {
    let constants = [
        ("_NAME", "cmsgpack"),
        ("_VERSION", "lua-cmsgpack 0.4.0"),
        ("_COPYRIGHT", "Copyright (C) 2012, Salvatore Sanfilippo"),
        ("_DESCRIPTION", "MessagePack C implementation for Lua"),
    ];
    for (name, text) in constants {
        frame.push_bytes(text.as_bytes())?;
        frame.set_field(-2, name)?;
    }
    Ok(())
}
