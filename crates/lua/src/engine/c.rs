//! Bindings to the Lua C API. See `lua.h` and `lauxlib.h` for the functions.

#![expect(unsafe_code, reason = "declares C functions")]
#![expect(non_camel_case_types, reason = "names as in C")]

use std::{
    ffi::{c_char, c_int, c_void},
    marker::{PhantomData, PhantomPinned},
};

pub(super) const LUA_MULTRET: c_int = -1;
pub(super) const LUA_REGISTRYINDEX: c_int = -10_000;
pub(super) const LUA_GLOBALSINDEX: c_int = -10_002;

pub(super) const LUA_OK: c_int = 0;
pub(super) const LUA_YIELD: c_int = 1;
/// A protected call has failed, and the allocator has refused the memory for its error message.
pub(super) const LUA_ERRLOST: c_int = 7;

pub(super) const LUA_TNONE: c_int = -1;
pub(super) const LUA_TNIL: c_int = 0;
pub(super) const LUA_TBOOLEAN: c_int = 1;
pub(super) const LUA_TLIGHTUSERDATA: c_int = 2;
pub(super) const LUA_TNUMBER: c_int = 3;
pub(super) const LUA_TSTRING: c_int = 4;
pub(super) const LUA_TTABLE: c_int = 5;
pub(super) const LUA_TFUNCTION: c_int = 6;

pub(super) const LUA_MINSTACK: c_int = 20;
pub(super) const LUA_GCCOLLECT: c_int = 2;
pub(super) const LUA_MASKCOUNT: c_int = 1 << 3;

#[repr(C)]
pub(super) struct lua_State {
    _opaque: [u8; 0],
    _marker: PhantomData<(*mut u8, PhantomPinned)>,
}

#[repr(C)]
pub(super) struct lua_Debug {
    event: c_int,
    pub(super) name: *const c_char,
    pub(super) namewhat: *const c_char,
    pub(super) what: *const c_char,
    pub(super) source: *const c_char,
    pub(super) currentline: c_int,
    nups: c_int,
    linedefined: c_int,
    lastlinedefined: c_int,
    pub(super) short_src: [c_char; 60],
    i_ci: c_int,
}

pub(super) type lua_CFunction = unsafe extern "C-unwind" fn(*mut lua_State) -> c_int;
type lua_Alloc = unsafe extern "C" fn(*mut c_void, *mut c_void, usize, usize) -> *mut c_void;
type lua_Hook = unsafe extern "C-unwind" fn(*mut lua_State, *mut lua_Debug);

pub(super) const fn lua_upvalueindex(index: c_int) -> c_int {
    LUA_GLOBALSINDEX - index
}

pub(super) unsafe fn lua_pop(state: *mut lua_State, count: c_int) {
    unsafe { lua_settop(state, -count - 1) }
}

pub(super) unsafe fn lua_pushcfunction(state: *mut lua_State, function: lua_CFunction) {
    unsafe { lua_pushcclosure(state, function, 0) }
}

unsafe extern "C-unwind" {
    /// Returns the address of `luai_worked`, the thread-local count of steps taken inside
    /// long-running instructions.
    pub(super) safe fn lua_worked() -> *mut usize;
    /// Turns the charges of feature level 2 on or off for this thread.
    pub(super) safe fn lua_setstrict(strict: c_int);
    /// Calls `visit` with the address and size of each block that stays constant for as long as
    /// [`lua_rewrites`] and [`lua_relinks`] do. An empty array has the size 0.
    pub(super) fn lua_constants(
        state: *mut lua_State,
        visit: unsafe extern "C" fn(*mut c_void, *const u8, usize),
        data: *mut c_void,
    );
    /// Returns how often this thread has run the collector or closed a state.
    pub(super) safe fn lua_rewrites() -> usize;
    /// Returns how often this thread has resized a string table, which changes the first word of
    /// each string.
    pub(super) safe fn lua_relinks() -> usize;
    /// Pushes nil as the error that aborts a script. If the stack is full, this uses one of the
    /// slots that Lua keeps for raising errors.
    pub(super) fn lua_pushabort(state: *mut lua_State);
    /// Raises the error for a key that [`lua_next`] didn't find.
    pub(super) fn lua_keyerror(state: *mut lua_State) -> !;
    /// Raises the error for a refused allocation.
    pub(super) fn lua_memoryerror(state: *mut lua_State) -> !;
    /// Calls `function` and returns the status of its error. Unlike `lua_cpcall`, this allocates
    /// nothing and leaves the stack as it is.
    pub(super) fn lua_try(
        state: *mut lua_State,
        function: unsafe extern "C-unwind" fn(*mut lua_State, *mut c_void),
        data: *mut c_void,
    ) -> c_int;

    pub(super) fn lua_newstate(allocate: lua_Alloc, data: *mut c_void) -> *mut lua_State;
    pub(super) fn lua_close(state: *mut lua_State);
    pub(super) fn lua_newthread(state: *mut lua_State) -> *mut lua_State;

    pub(super) fn lua_gettop(state: *mut lua_State) -> c_int;
    pub(super) fn lua_settop(state: *mut lua_State, index: c_int);
    pub(super) fn lua_pushvalue(state: *mut lua_State, index: c_int);
    pub(super) fn lua_remove(state: *mut lua_State, index: c_int);
    pub(super) fn lua_insert(state: *mut lua_State, index: c_int);
    pub(super) fn lua_replace(state: *mut lua_State, index: c_int);
    pub(super) fn lua_checkstack(state: *mut lua_State, size: c_int) -> c_int;
    pub(super) fn lua_xmove(from: *mut lua_State, to: *mut lua_State, count: c_int);

    pub(super) fn lua_isnumber(state: *mut lua_State, index: c_int) -> c_int;
    pub(super) fn lua_isstring(state: *mut lua_State, index: c_int) -> c_int;
    pub(super) fn lua_iscfunction(state: *mut lua_State, index: c_int) -> c_int;
    pub(super) fn lua_type(state: *mut lua_State, index: c_int) -> c_int;
    pub(super) fn lua_typename(state: *mut lua_State, kind: c_int) -> *const c_char;
    pub(super) fn lua_rawequal(state: *mut lua_State, a: c_int, b: c_int) -> c_int;
    pub(super) fn lua_lessthan(state: *mut lua_State, a: c_int, b: c_int) -> c_int;
    pub(super) fn lua_tonumber(state: *mut lua_State, index: c_int) -> f64;
    pub(super) fn lua_toboolean(state: *mut lua_State, index: c_int) -> c_int;
    pub(super) fn lua_tolstring(state: *mut lua_State, index: c_int, length: *mut usize) -> *const c_char;
    pub(super) fn lua_objlen(state: *mut lua_State, index: c_int) -> usize;
    pub(super) fn lua_touserdata(state: *mut lua_State, index: c_int) -> *mut c_void;
    pub(super) fn lua_tothread(state: *mut lua_State, index: c_int) -> *mut lua_State;
    pub(super) fn lua_topointer(state: *mut lua_State, index: c_int) -> *const c_void;

    pub(super) fn lua_pushnil(state: *mut lua_State);
    pub(super) fn lua_pushnumber(state: *mut lua_State, number: f64);
    pub(super) fn lua_pushlstring(state: *mut lua_State, text: *const c_char, length: usize);
    pub(super) fn lua_pushstring(state: *mut lua_State, text: *const c_char);
    pub(super) fn lua_pushfstring(state: *mut lua_State, format: *const c_char, ...) -> *const c_char;
    pub(super) fn lua_pushcclosure(state: *mut lua_State, function: lua_CFunction, upvalues: c_int);
    pub(super) fn lua_pushboolean(state: *mut lua_State, truth: c_int);
    pub(super) fn lua_pushlightuserdata(state: *mut lua_State, pointer: *mut c_void);
    pub(super) fn lua_pushthread(state: *mut lua_State) -> c_int;

    pub(super) fn lua_gettable(state: *mut lua_State, index: c_int);
    pub(super) fn lua_rawget(state: *mut lua_State, index: c_int);
    pub(super) fn lua_rawgeti(state: *mut lua_State, index: c_int, number: c_int);
    pub(super) fn lua_createtable(state: *mut lua_State, array: c_int, records: c_int);
    pub(super) fn lua_getmetatable(state: *mut lua_State, index: c_int) -> c_int;
    pub(super) fn lua_rawset(state: *mut lua_State, index: c_int);
    pub(super) fn lua_rawseti(state: *mut lua_State, index: c_int, number: c_int);
    pub(super) fn lua_setmetatable(state: *mut lua_State, index: c_int) -> c_int;
    /// Unlike in stock Lua, returns -1 if the key isn't in the table.
    pub(super) fn lua_next(state: *mut lua_State, index: c_int) -> c_int;
    pub(super) fn lua_concat(state: *mut lua_State, count: c_int);

    pub(super) fn lua_call(state: *mut lua_State, arguments: c_int, results: c_int);
    pub(super) fn lua_pcall(state: *mut lua_State, arguments: c_int, results: c_int, handler: c_int)
    -> c_int;
    pub(super) fn lua_error(state: *mut lua_State) -> !;
    pub(super) fn lua_yield(state: *mut lua_State, results: c_int) -> c_int;
    pub(super) fn lua_resume(state: *mut lua_State, arguments: c_int) -> c_int;
    pub(super) fn lua_status(state: *mut lua_State) -> c_int;
    /// Sets the depth of nested C calls in the coroutine `to` to that of `from`, which resumes it.
    pub(super) fn lua_setlevel(from: *mut lua_State, to: *mut lua_State);

    pub(super) fn lua_gc(state: *mut lua_State, action: c_int, data: c_int) -> c_int;
    pub(super) fn lua_getallocf(state: *mut lua_State, data: *mut *mut c_void) -> lua_Alloc;
    pub(super) fn lua_getstack(state: *mut lua_State, level: c_int, record: *mut lua_Debug) -> c_int;
    pub(super) fn lua_getinfo(state: *mut lua_State, fields: *const c_char, record: *mut lua_Debug) -> c_int;
    pub(super) fn lua_sethook(
        state: *mut lua_State,
        hook: Option<lua_Hook>,
        mask: c_int,
        count: c_int,
    ) -> c_int;

    pub(super) fn luaL_argerror(state: *mut lua_State, argument: c_int, message: *const c_char) -> c_int;
    pub(super) fn luaL_checkany(state: *mut lua_State, argument: c_int);
    pub(super) fn luaL_checktype(state: *mut lua_State, argument: c_int, kind: c_int);
    pub(super) fn luaL_error(state: *mut lua_State, format: *const c_char, ...) -> c_int;
    pub(super) fn luaL_loadbuffer(
        state: *mut lua_State,
        text: *const c_char,
        length: usize,
        name: *const c_char,
    ) -> c_int;
    pub(super) fn luaL_where(state: *mut lua_State, level: c_int);
}
