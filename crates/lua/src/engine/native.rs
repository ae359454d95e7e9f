//! The boundary between Lua, which raises errors with `longjmp`, and Rust, whose stack frames must
//! not be skipped.
//!
//! A Lua error jumps to the nearest protected call without running destructors. Library functions
//! ([`Native`]) therefore return their errors, and [`enter`] raises them once the function's locals
//! have been dropped. No Lua API call can jump while a library function is running, because:
//!
//! - The allocator grants every request. It only records an exceeded limit, which aborts the script
//!   at the function's next check or when it returns.
//! - A [`Frame`] accesses tables without metamethods, and calls Lua functions only in protected
//!   mode.
//! - Scripts can't create finalizers, since `newproxy` isn't available.

#![expect(
    unsafe_code,
    reason = "functions that Lua calls: the module's documentation says why they are sound"
)]

use std::{
    ffi::{CStr, c_int, c_void},
    panic::{AssertUnwindSafe, catch_unwind},
};

use super::{
    c::*,
    frame::Frame,
    run::{Place, Run, Stop, Stopping},
};

/// A library function. It leaves its results on top of the stack and returns their number.
pub(crate) type Native = fn(&mut Frame<'_>) -> Returned;

/// Result of a library function: the number of values that it leaves on top of the stack, or an
/// error.
pub(crate) type Returned = Result<i32, Error>;

/// An error that a library function raises in the script.
#[derive(Debug)]
pub(crate) enum Error {
    /// A message that is prefixed with the caller's `source:line: `.
    Text(String),
    /// A message that is raised without a prefix.
    Bare(String),
    /// A bad argument: its 1-based position and a description of the problem.
    Argument(i32, String),
    /// The value on top of the stack.
    Value,
    /// The value on top of the stack, propagated from a function that this library function called.
    PassedOn,
    /// The script is being aborted.
    Stopping,
}

impl From<&str> for Error {
    fn from(text: &str) -> Error {
        Error::Text(text.into())
    }
}

impl From<String> for Error {
    fn from(text: String) -> Error {
        Error::Text(text)
    }
}

impl From<Stopping> for Error {
    fn from(Stopping: Stopping) -> Error {
        Error::Stopping
    }
}

/// Number of Lua instructions between two calls of [`count`].
pub(super) const INSTRUCTIONS_PER_COUNT: c_int = 1000;

/// Cost of calling a library function.
const CALL_COST: usize = 4;
pub(super) const PROTECTED_CALL_COST: usize = 10;
pub(super) const ERROR_COST: usize = 50;

/// The run that a Lua state belongs to.
///
/// # Safety
///
/// The state was created with [`allocate`] and a run, which outlives `'a`.
pub(super) unsafe fn run_of<'a>(state: *mut lua_State) -> &'a Run {
    let mut run = std::ptr::null_mut();
    // SAFETY: the state exists, and its allocation function's argument is its run.
    unsafe {
        lua_getallocf(state, &mut run);
        &*run.cast::<Run>()
    }
}

/// Lua's allocation function.
pub(super) unsafe extern "C" fn allocate(
    run: *mut c_void,
    block: *mut c_void,
    old: usize,
    new: usize,
) -> *mut c_void {
    // SAFETY: Lua passes the run that the state was created with, and only blocks from here.
    unsafe {
        let run = &*run.cast::<Run>();
        // Lua requires that a block can always shrink.
        if new > old && run.admit(new).is_err() && !run.in_native.get() {
            return std::ptr::null_mut();
        }
        run.resized(old, new);
        run.heap.resize(block.cast(), old, new).cast()
    }
}

/// Calls the library function in the first upvalue.
pub(super) unsafe extern "C-unwind" fn enter(state: *mut lua_State) -> c_int {
    // SAFETY: `call_native` has dropped all values when `lua_error` jumps over this function.
    unsafe {
        match call_native(state) {
            Some(results) => results,
            None => lua_error(state),
        }
    }
}

/// Returns the number of results, or `None` if there is an error on top of the stack.
unsafe fn call_native(state: *mut lua_State) -> Option<c_int> {
    // SAFETY: only `Frame::push_function` creates closures of `enter`, and their first upvalue is a
    // `Native`.
    unsafe {
        let run = run_of(state);
        let native = lua_touserdata(state, lua_upvalueindex(1));
        let native = std::mem::transmute::<*mut c_void, Native>(native);
        run.in_native.set(true);
        let mut frame = Frame::new(state, run);
        let returned = match run.charge(CALL_COST) {
            Ok(()) => catch_unwind(AssertUnwindSafe(|| native(&mut frame))),
            Err(Stopping) => Ok(Err(Error::Stopping)),
        };
        let returned = returned.unwrap_or_else(|panic| {
            run.panic.set(Some(panic));
            run.stop(Stop::Panic);
            Err(Error::Stopping)
        });
        let returned = match run.check() {
            Ok(()) => returned.map_err(|error| frame.push_error(error)).ok(),
            Err(Stopping) => {
                lua_pushnil(state);
                None
            }
        };
        run.in_native.set(false);
        returned
    }
}

/// Charges for [`INSTRUCTIONS_PER_COUNT`] instructions. Lua calls this function each time it has
/// executed that many.
pub(super) unsafe extern "C-unwind" fn count(state: *mut lua_State, _: *mut lua_Debug) {
    // SAFETY: no value here has a destructor. Pushing nil needs no memory.
    unsafe {
        if run_of(state).charge(INSTRUCTIONS_PER_COUNT as usize).is_err() {
            lua_pushnil(state);
            lua_error(state);
        }
    }
}

/// Records where an error was raised. Lua calls this while the functions that raised the error are
/// still on the call stack.
pub(super) unsafe extern "C-unwind" fn note_place(state: *mut lua_State) -> c_int {
    // SAFETY: reading debug information neither allocates nor fails.
    unsafe {
        let run = run_of(state);
        let _ = run.charge(ERROR_COST);
        if !run.error_is_placed.replace(false) {
            run.error_place.set(place_of_caller(state));
        }
    }
    1
}

/// Maximum length of the source in an error. A chunk without a name has its whole text as source.
const SOURCE_BYTES_MAX: usize = 256;

/// The line of the innermost Lua function.
unsafe fn place_of_caller(state: *mut lua_State) -> Option<Place> {
    // SAFETY: `lua_getstack` and `lua_getinfo` fill in the record.
    unsafe {
        let mut record = std::mem::zeroed::<lua_Debug>();
        let mut level = 1;
        while lua_getstack(state, level, &mut record) != 0 {
            lua_getinfo(state, c"Sl".as_ptr(), &mut record);
            if CStr::from_ptr(record.what) != c"C" {
                let source = CStr::from_ptr(record.source).to_bytes();
                let source = source[..source.len().min(SOURCE_BYTES_MAX)].to_vec();
                return Some(Place { source, line: record.currentline });
            }
            level += 1;
        }
        None
    }
}

/// `a < b` for values with metamethods, to be called in protected mode.
pub(super) unsafe extern "C-unwind" fn less_than(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls this with two arguments. Nothing here has a destructor.
    unsafe { lua_pushboolean(state, lua_lessthan(state, 1, 2)) };
    1
}

/// `t[k]` for a table with a metatable, to be called in protected mode.
pub(super) unsafe extern "C-unwind" fn index(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls this with two arguments, the first of which has a metatable. Nothing here
    // has a destructor.
    unsafe { lua_gettable(state, 1) };
    1
}
