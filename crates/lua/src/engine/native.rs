//! The boundary between Lua, which raises errors with `longjmp`, and Rust, whose stack frames must
//! not be skipped.
//!
//! A Lua error jumps to the nearest protected call without running destructors. Library functions
//! ([`Native`]) therefore return their errors, and [`enter`] raises them once the function's locals
//! have been dropped. No Lua API call can jump while a library function is running, because:
//!
//! - A call that may allocate much runs under a [`guard`], which catches the allocator's refusal.
//!   Otherwise, the allocator grants the request and records an exceeded limit. In both cases, the
//!   [`Frame`] returns an error.
//! - A [`Frame`] accesses tables without metamethods, and calls Lua functions only in protected
//!   mode.
//! - `lua_next` and `lua_pcall` are patched to return the errors that they would raise.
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
    /// The function's stack has reached Lua's limit of 8,000 values.
    StackFull,
    /// A table has lost the key at which its traversal was to continue.
    InvalidKey,
    /// The function has used its [`Frame`] incorrectly, which is a bug in this crate.
    Misuse,
    /// The script is being aborted, and there was no memory for the error of a protected call.
    OutOfMemory,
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
/// A call with more arguments than this pays for each of them.
const FREE_ARGUMENTS_MAX: i32 = 16;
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
        if new > old && run.admit(new).is_err() && !run.grants_all.get() {
            return std::ptr::null_mut();
        }
        run.resized(old, new);
        run.heap.resize(block.cast(), old, new).cast()
    }
}

/// Makes a call of Lua's API in which the allocator may refuse a request. Returns `None` if it did.
///
/// # Safety
///
/// The state exists, and `call` does nothing but call Lua. Since it's `Copy`, it owns nothing that
/// would have to be dropped.
pub(super) unsafe fn guard<T: Copy, F: Fn() -> T + Copy>(state: *mut lua_State, call: F) -> Option<T> {
    unsafe extern "C-unwind" fn invoke<T, F: Fn() -> T>(_: *mut lua_State, data: *mut c_void) {
        // SAFETY: `guard` passes this pair.
        let (call, result) = unsafe { &mut *data.cast::<(F, Option<T>)>() };
        *result = Some(call());
    }
    let mut data = (call, None::<T>);
    unsafe { lua_try(state, invoke::<T, F>, (&raw mut data).cast()) };
    data.1
}

/// A function of Lua's API that raises an error.
type Raise = unsafe extern "C-unwind" fn(*mut lua_State) -> !;

/// Calls the library function in the first upvalue.
pub(super) unsafe extern "C-unwind" fn enter(state: *mut lua_State) -> c_int {
    // SAFETY: `call_native` has dropped all values when the error is raised.
    unsafe {
        match call_native(state) {
            Ok(results) => results,
            Err(raise) => raise(state),
        }
    }
}

/// Returns the number of results, or the function that raises the error.
unsafe fn call_native(state: *mut lua_State) -> Result<c_int, Raise> {
    // SAFETY: only `Frame::push_function` creates closures of `enter`, and their first upvalue is a
    // `Native`.
    unsafe {
        let run = run_of(state);
        let native = lua_touserdata(state, lua_upvalueindex(1));
        let native = std::mem::transmute::<*mut c_void, Native>(native);
        run.grants_all.set(true);
        let mut frame = Frame::new(state, run);
        let mut charged = run.charge(CALL_COST);
        if frame.arguments > FREE_ARGUMENTS_MAX {
            charged = charged.and(run.surcharge(frame.arguments as usize));
        }
        let returned = match charged {
            Ok(()) => catch_unwind(AssertUnwindSafe(|| native(&mut frame))),
            Err(Stopping) => Ok(Err(Error::Stopping)),
        };
        let returned = returned.unwrap_or_else(|panic| {
            run.panic.set(Some(panic));
            run.stop(Stop::Panic);
            Err(Error::Stopping)
        });
        match returned {
            Ok(results) if run.check().is_ok() => {
                run.grants_all.set(false);
                Ok(results)
            }
            Ok(_) => Err(prepare_error(&mut frame, Error::Stopping)),
            Err(error) => Err(prepare_error(&mut frame, error)),
        }
    }
}

/// Ends a library function that has failed, and returns the function that raises its error.
#[cold]
fn prepare_error(frame: &mut Frame<'_>, error: Error) -> Raise {
    let run = frame.run;
    let (raise, grants_all): (Raise, bool) = match error {
        Error::InvalidKey => (lua_keyerror, run.grants_all_after_invalid_key()),
        Error::OutOfMemory => (lua_memoryerror, false),
        error => {
            if run.check().is_err() || frame.push_error(error).is_err() {
                // SAFETY: the error is raised before anything else is pushed.
                unsafe { lua_pushabort(frame.state) };
            }
            (lua_error, false)
        }
    };
    run.grants_all.set(grants_all);
    raise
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
                let length = libc::strnlen(record.source, SOURCE_BYTES_MAX);
                let source = std::slice::from_raw_parts(record.source.cast::<u8>(), length).into();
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
