//! A safe wrapper around the Lua virtual machine.
//!
//! All of the crate's unsafe code lives here. [`native`] explains how Lua raises errors without
//! jumping over a library function.

mod arguments;
mod c;
mod calls;
mod frame;
mod heap;
mod interpreter;
mod native;
pub(crate) mod output;
mod power;
mod protected;
mod run;
mod sources;
mod state;
mod text;

pub(crate) use frame::{Frame, Kind};
pub use interpreter::{Failure, Interpreter, Script};
pub(crate) use native::{Error, Native, Returned};
pub(crate) use run::{Run, Stopping};
pub(crate) use text::Text;
