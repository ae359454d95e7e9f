//! Read-only tables.
//!
//! Redis patches its copy of Lua to support read-only tables. Pontoon instead gives the script a
//! *view*: an empty table that forwards lookups to the real table and rejects assignments. The Lua
//! registry maps each view to its real table, for functions such as `pairs` that bypass
//! metamethods.

use crate::engine::{Error, Frame, Returned};

/// Replaces the table on top of the stack by a read-only view.
pub(super) fn protect(frame: &mut Frame<'_>) -> Result<(), Error> {
    let table = frame.top();
    frame.push_table(0, 0)?;
    frame.push_table(0, 2)?;
    frame.push_copy(table)?;
    frame.set_field(-2, "__index")?;
    frame.push_function(refuse, 0)?;
    frame.set_field(-2, "__newindex")?;
    frame.set_metatable(-2)?;
    frame.replace_by_view()
}

fn refuse(_: &mut Frame<'_>) -> Returned {
    Err(Error::from("Attempt to modify a readonly table"))
}
