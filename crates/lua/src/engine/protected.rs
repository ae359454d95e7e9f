//! Functions that catch errors or switch between coroutines.
//!
//! These functions rearrange their entire stack, which a [`Frame`] doesn't allow, so they call the
//! C API directly, like their counterparts in Lua 5.1's `lbaselib.c`. None of their locals has a
//! destructor, so a Lua error can safely jump over them. They never catch the error that aborts a
//! script.

#![expect(unsafe_code, reason = "C functions for Lua, which calls them with a valid state")]
#![allow(clippy::missing_safety_doc, reason = "only Lua calls these functions")]

use std::ffi::{CStr, c_int};

use super::{
    c::*,
    frame::Frame,
    native::{Error, INSTRUCTIONS_PER_COUNT, PROTECTED_CALL_COST, guard, run_of},
};

type Function = unsafe extern "C-unwind" fn(*mut lua_State) -> c_int;

const BASE: [(&str, Function); 3] = [("next", next), ("pcall", pcall), ("xpcall", xpcall)];

const COROUTINE: [(&str, Function); 6] = [
    ("create", create),
    ("resume", resume),
    ("running", running),
    ("status", status),
    ("wrap", wrap),
    ("yield", yield_values),
];

impl Frame<'_> {
    /// Adds `next`, `pcall` and `xpcall` to the table on top of the stack.
    pub(crate) fn set_protected_functions(&mut self) -> Result<(), Error> {
        self.set_c_functions(&BASE)
    }

    /// Adds the functions of the library `coroutine` to the table on top of the stack.
    pub(crate) fn set_coroutine_functions(&mut self) -> Result<(), Error> {
        self.set_c_functions(&COROUTINE)
    }

    fn set_c_functions(&mut self, functions: &[(&str, Function)]) -> Result<(), Error> {
        for (name, function) in functions {
            self.push_c_function(*function)?;
            self.set_field(-2, name)?;
        }
        Ok(())
    }
}

/// Charges for a protected call that has returned. If the script has to end, raises an error, so
/// that the script can't continue.
unsafe fn charge_call(state: *mut lua_State) {
    unsafe {
        let run = run_of(state);
        run.error_is_placed.set(false);
        run.error_place.set(None);
        if run.charge(PROTECTED_CALL_COST).is_err() {
            lua_settop(state, 0);
            lua_pushnil(state);
            lua_error(state);
        }
    }
}

/// Makes a protected call, charges for it, and returns its status.
unsafe fn call_protected(state: *mut lua_State, arguments: c_int, handler: c_int) -> c_int {
    unsafe {
        let status = lua_pcall(state, arguments, LUA_MULTRET, handler);
        if status == LUA_ERRLOST {
            lua_memoryerror(state);
        }
        charge_call(state);
        status
    }
}

unsafe extern "C-unwind" fn next(state: *mut lua_State) -> c_int {
    unsafe {
        luaL_checktype(state, 1, LUA_TTABLE);
        lua_settop(state, 2);
        match lua_next(state, 1) {
            1.. => return 2,
            0 => lua_pushnil(state),
            _ => lua_keyerror(state),
        }
    }
    1
}

/// Lua's global function `pcall`, as Redis changes it (not `redis.pcall`): if the error is a table
/// from `redis.call`, returns only its text.
unsafe extern "C-unwind" fn pcall(state: *mut lua_State) -> c_int {
    unsafe {
        luaL_checkany(state, 1);
        let status = call_protected(state, lua_gettop(state) - 1, 0);
        if status != LUA_OK && lua_type(state, -1) == LUA_TTABLE {
            lua_pushstring(state, c"err".as_ptr());
            lua_rawget(state, -2);
            if lua_isstring(state, -1) != 0 {
                lua_replace(state, -2);
            } else {
                lua_pop(state, 1);
            }
        }
        return_status(state, status)
    }
}

unsafe extern "C-unwind" fn xpcall(state: *mut lua_State) -> c_int {
    unsafe {
        luaL_checkany(state, 2);
        lua_settop(state, 2);
        lua_pushcclosure(state, handle_error, 1);
        lua_insert(state, 1); // the error function comes first
        let status = call_protected(state, 0, 1);
        lua_remove(state, 1);
        return_status(state, status)
    }
}

/// Calls the script's error function, an upvalue, with the error. Does nothing if the script has to
/// end.
///
/// If the script has to end, the error may come from the hook [`count`](super::native::count). Lua
/// counts no instructions inside a hook, so the error function could run forever.
unsafe extern "C-unwind" fn handle_error(state: *mut lua_State) -> c_int {
    unsafe {
        if run_of(state).check().is_ok() {
            lua_pushvalue(state, lua_upvalueindex(1));
            lua_insert(state, 1);
            lua_call(state, 1, 1);
        }
    }
    1
}

/// Puts the status of a protected call before its results.
unsafe fn return_status(state: *mut lua_State, status: c_int) -> c_int {
    unsafe {
        if lua_checkstack(state, 1) == 0 {
            luaL_error(state, c"too many results".as_ptr());
        }
        lua_pushboolean(state, (status == LUA_OK).into());
        lua_insert(state, 1);
        lua_gettop(state)
    }
}

unsafe extern "C-unwind" fn create(state: *mut lua_State) -> c_int {
    unsafe {
        if lua_type(state, 1) != LUA_TFUNCTION || lua_iscfunction(state, 1) != 0 {
            luaL_argerror(state, 1, c"Lua function expected".as_ptr());
        }
        // Lua counts the instructions of each coroutine separately. A short coroutine ends before
        // the first call of `count`, so its instructions are charged in advance.
        let _ = run_of(state).charge(INSTRUCTIONS_PER_COUNT as usize);
        charge_call(state);
        let coroutine = lua_newthread(state);
        lua_pushvalue(state, 1);
        lua_xmove(state, coroutine, 1);
    }
    1
}

unsafe extern "C-unwind" fn wrap(state: *mut lua_State) -> c_int {
    unsafe {
        create(state);
        lua_pushcclosure(state, resume_wrapped, 1);
    }
    1
}

unsafe extern "C-unwind" fn yield_values(state: *mut lua_State) -> c_int {
    unsafe { lua_yield(state, lua_gettop(state)) }
}

unsafe extern "C-unwind" fn running(state: *mut lua_State) -> c_int {
    unsafe {
        if lua_pushthread(state) != 0 {
            lua_pushnil(state); // the main program isn't a coroutine
        }
    }
    1
}

unsafe extern "C-unwind" fn status(state: *mut lua_State) -> c_int {
    unsafe {
        let coroutine = checked_coroutine(state);
        lua_pushstring(state, status_of(state, coroutine).as_ptr());
    }
    1
}

unsafe extern "C-unwind" fn resume(state: *mut lua_State) -> c_int {
    unsafe {
        let coroutine = checked_coroutine(state);
        let results = resume_with(state, coroutine, lua_gettop(state) - 1);
        lua_pushboolean(state, results.is_some().into());
        let results = results.unwrap_or(1);
        lua_insert(state, -1 - results);
        results + 1
    }
}

unsafe extern "C-unwind" fn resume_wrapped(state: *mut lua_State) -> c_int {
    unsafe {
        let coroutine = lua_tothread(state, lua_upvalueindex(1));
        if let Some(results) = resume_with(state, coroutine, lua_gettop(state)) {
            return results;
        }
        if lua_isstring(state, -1) != 0 {
            luaL_where(state, 1);
            lua_insert(state, -2);
            lua_concat(state, 2);
        }
        lua_error(state)
    }
}

unsafe fn checked_coroutine(state: *mut lua_State) -> *mut lua_State {
    unsafe {
        let coroutine = lua_tothread(state, 1);
        if coroutine.is_null() {
            luaL_argerror(state, 1, c"coroutine expected".as_ptr());
        }
        coroutine
    }
}

/// Resumes a coroutine with the top values as arguments. Returns the number of its results on top
/// of the stack, or None if there is an error instead.
unsafe fn resume_with(state: *mut lua_State, coroutine: *mut lua_State, arguments: c_int) -> Option<c_int> {
    unsafe {
        if lua_checkstack(coroutine, arguments) == 0 {
            luaL_error(state, c"too many arguments to resume".as_ptr());
        }
        let status = status_of(state, coroutine);
        if status != SUSPENDED {
            lua_pushfstring(state, c"cannot resume %s coroutine".as_ptr(), status.as_ptr());
            return None;
        }
        lua_xmove(state, coroutine, arguments);
        lua_setlevel(state, coroutine);
        // Lua allocates some error messages while the coroutine isn't protected.
        let Some(status) = guard(coroutine, move || lua_resume(coroutine, arguments)) else {
            lua_memoryerror(state)
        };
        charge_call(state);
        if status != LUA_OK && status != LUA_YIELD {
            lua_xmove(coroutine, state, 1);
            return None;
        }
        let results = lua_gettop(coroutine);
        if lua_checkstack(state, results + 1) == 0 {
            luaL_error(state, c"too many results to resume".as_ptr());
        }
        lua_xmove(coroutine, state, results);
        Some(results)
    }
}

const SUSPENDED: &CStr = c"suspended";

unsafe fn status_of(state: *mut lua_State, coroutine: *mut lua_State) -> &'static CStr {
    unsafe {
        if state == coroutine {
            return c"running";
        }
        match lua_status(coroutine) {
            LUA_YIELD => SUSPENDED,
            LUA_OK => {
                let mut record = std::mem::zeroed::<lua_Debug>();
                if lua_getstack(coroutine, 0, &mut record) > 0 {
                    c"normal" // it resumed another coroutine
                } else if lua_gettop(coroutine) == 0 {
                    c"dead"
                } else {
                    SUSPENDED // it hasn't started yet
                }
            }
            _ => c"dead",
        }
    }
}
