//! The stack of a running library function.
//!
//! Positions count from 1 at the first argument, or from -1 at the top downward. All methods are
//! sound for any position and value, for these reasons:
//!
//! - Each method checks the type of a value and the room on the stack if Lua doesn't.
//! - No call raises an error: see [`native`](super::native).
//! - Arguments stay on the stack until the function returns, so their bytes live as long as `'a`.
//!   The bytes of other values borrow the frame, and every method that removes a value borrows it
//!   mutably.

#![expect(unsafe_code, reason = "safe access to Lua's stack: the module's documentation says why it is")]

use std::{ffi::c_int, ptr};

use super::{
    c::*,
    native::{Error, Native, enter, note_place},
    run::Run,
    state::{CALLBACKS, READ_ONLY},
};

/// The stack of one call of a library function, and the [`Run`] that the call belongs to.
pub(crate) struct Frame<'a> {
    pub(super) state: *mut lua_State,
    pub(crate) run: &'a Run,
    pub(super) arguments: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Missing,
    Nil,
    Boolean,
    Pointer,
    Number,
    String,
    Table,
    Function,
    Other,
}

impl<'a> Frame<'a> {
    /// # Safety
    ///
    /// The state belongs to the run, and is executing a library function.
    pub(super) unsafe fn new(state: *mut lua_State, run: &'a Run) -> Frame<'a> {
        let arguments = unsafe { lua_gettop(state) };
        Frame { state, run, arguments }
    }

    pub(crate) fn top(&self) -> i32 {
        unsafe { lua_gettop(self.state) }
    }

    /// Checks that a position isn't below the stack of this function. Lua checks the upper end.
    fn checked(&self, position: i32) -> i32 {
        assert!(position > 0 || (-self.top()..0).contains(&position), "no position: {position}");
        position
    }

    pub(crate) fn kind(&self, position: i32) -> Kind {
        match unsafe { lua_type(self.state, self.checked(position)) } {
            LUA_TNONE => Kind::Missing,
            LUA_TNIL => Kind::Nil,
            LUA_TBOOLEAN => Kind::Boolean,
            LUA_TLIGHTUSERDATA => Kind::Pointer,
            LUA_TNUMBER => Kind::Number,
            LUA_TSTRING => Kind::String,
            LUA_TTABLE => Kind::Table,
            LUA_TFUNCTION => Kind::Function,
            _ => Kind::Other,
        }
    }

    /// Makes room for more values on the stack. Returns false if the stack can't grow that much.
    pub(crate) fn reserve(&mut self, values: usize) -> bool {
        // Lua guarantees each function this much room above its arguments.
        let used = (self.top() - self.arguments) as usize;
        used.saturating_add(values) <= LUA_MINSTACK as usize
            || c_int::try_from(values).is_ok_and(|values| unsafe { lua_checkstack(self.state, values) } != 0)
    }

    pub(super) fn reserve_one(&mut self) {
        assert!(self.reserve(1), "a library function reserves room for many values");
    }

    pub(crate) fn push_nil(&mut self) {
        self.reserve_one();
        unsafe { lua_pushnil(self.state) };
    }

    pub(crate) fn push_boolean(&mut self, value: bool) {
        self.reserve_one();
        unsafe { lua_pushboolean(self.state, value.into()) };
    }

    pub(crate) fn push_number(&mut self, value: f64) {
        self.reserve_one();
        unsafe { lua_pushnumber(self.state, value) };
    }

    pub(crate) fn push_bytes(&mut self, bytes: &[u8]) {
        self.reserve_one();
        unsafe { lua_pushlstring(self.state, bytes.as_ptr().cast(), bytes.len()) };
    }

    /// Pushes the null pointer, which stands for `null` in JSON.
    pub(crate) fn push_null(&mut self) {
        self.reserve_one();
        unsafe { lua_pushlightuserdata(self.state, ptr::null_mut()) };
    }

    /// Pushes an empty table with room for `list` elements and `fields` others.
    pub(crate) fn push_table(&mut self, list: usize, fields: usize) {
        self.reserve_one();
        let [list, fields] = [list, fields].map(|count| c_int::try_from(count).expect("a table in memory"));
        unsafe { lua_createtable(self.state, list, fields) };
    }

    pub(crate) fn push_copy(&mut self, position: i32) {
        assert!(self.kind(position) != Kind::Missing);
        self.reserve_one();
        unsafe { lua_pushvalue(self.state, position) };
    }

    /// Pops `upvalues` values and pushes a closure of `function` that captures them.
    pub(crate) fn push_function(&mut self, function: Native, upvalues: i32) {
        assert!(self.top() - self.arguments >= upvalues);
        self.reserve_one();
        unsafe {
            lua_pushlightuserdata(self.state, function as *mut _);
            lua_insert(self.state, -1 - upvalues);
            lua_pushcclosure(self.state, enter, 1 + upvalues);
        }
    }

    /// Pops values. Panics if the function's arguments would be removed, too.
    pub(crate) fn pop(&mut self, count: i32) {
        assert!(count >= 0 && self.top() - count >= self.arguments, "arguments stay on the stack");
        unsafe { lua_pop(self.state, count) };
    }

    /// Moves the top value down to a position above the arguments.
    pub(crate) fn move_top_to(&mut self, position: i32) {
        assert!(position > self.arguments && position <= self.top());
        unsafe { lua_insert(self.state, position) };
    }

    /// Bytes of a string or number. `None` for other types. A number on the stack becomes a string.
    pub(crate) fn value_bytes(&mut self, position: i32) -> Option<&[u8]> {
        if !matches!(self.kind(position), Kind::String | Kind::Number) {
            return None;
        }
        let mut length = 0;
        unsafe {
            let start = lua_tolstring(self.state, position, &mut length);
            Some(std::slice::from_raw_parts(start.cast(), length))
        }
    }

    /// Converts a value to a number, or returns 0 if that isn't possible.
    pub(crate) fn value_number(&self, position: i32) -> f64 {
        unsafe { lua_tonumber(self.state, self.checked(position)) }
    }

    /// Whether a value is a number, or a string that can be converted to one.
    pub(crate) fn is_number(&self, position: i32) -> bool {
        unsafe { lua_isnumber(self.state, self.checked(position)) != 0 }
    }

    /// Whether a value counts as true in a condition, as all values except nil and false do.
    pub(crate) fn is_true(&self, position: i32) -> bool {
        unsafe { lua_toboolean(self.state, self.checked(position)) != 0 }
    }

    /// Address of a table, function or other object. Its low 32 bits are the same on every server.
    pub(crate) fn address(&self, position: i32) -> usize {
        unsafe { lua_topointer(self.state, self.checked(position)) }.addr()
    }

    /// Whether two values are the same, without metamethods.
    pub(crate) fn is_same(&self, a: i32, b: i32) -> bool {
        unsafe { lua_rawequal(self.state, self.checked(a), self.checked(b)) != 0 }
    }

    /// Length of a string or table, without metamethods.
    pub(crate) fn length(&self, position: i32) -> usize {
        match self.kind(position) {
            Kind::String | Kind::Table => unsafe { lua_objlen(self.state, position) },
            _ => 0,
        }
    }

    fn assert_table(&self, position: i32) {
        assert!(self.kind(position) == Kind::Table, "the caller has checked that this is a table");
    }

    /// Pushes `table[number]`.
    pub(crate) fn get_index(&mut self, table: i32, number: i32) {
        self.assert_table(table);
        self.reserve_one();
        unsafe { lua_rawgeti(self.state, table, number) };
    }

    /// Pops a value and sets `table[number]` to it.
    pub(crate) fn set_index(&mut self, table: i32, number: i32) {
        self.assert_table(table);
        assert!(self.top() > self.arguments);
        unsafe { lua_rawseti(self.state, table, number) };
    }

    /// Replaces the key on top of the stack by its value in the table, without metamethods.
    pub(crate) fn get(&mut self, table: i32) {
        self.assert_table(table);
        assert!(self.top() > self.arguments);
        unsafe { lua_rawget(self.state, table) };
    }

    /// Pops a key and its value above it, and writes them into the table.
    pub(crate) fn set(&mut self, table: i32) -> Result<(), Error> {
        self.assert_table(table);
        assert!(self.top() - self.arguments >= 2);
        match self.kind(-2) {
            Kind::Nil => return Err(Error::Bare("table index is nil".into())),
            Kind::Number if self.value_number(-2).is_nan() => {
                return Err(Error::Bare("table index is NaN".into()));
            }
            _ => {}
        }
        unsafe { lua_rawset(self.state, table) };
        Ok(())
    }

    pub(crate) fn get_field(&mut self, table: i32, name: &str) {
        let table = self.absolute(table);
        self.push_bytes(name.as_bytes());
        self.get(table);
    }

    /// Pops a value and sets the field of a table to it.
    pub(crate) fn set_field(&mut self, table: i32, name: &str) {
        let table = self.absolute(table);
        self.push_bytes(name.as_bytes());
        self.move_top_to(self.top() - 1);
        self.set(table).expect("a name is a key");
    }

    pub(super) fn absolute(&self, position: i32) -> i32 {
        if position < 0 { self.top() + 1 + position } else { position }
    }

    /// Replaces the key on top of the stack by the next key and its value. Start with nil. After
    /// the last key, pops the key and returns false. Add no keys to the table between two calls.
    pub(crate) fn next(&mut self, table: i32) -> bool {
        self.assert_table(table);
        assert!(self.top() > self.arguments);
        self.reserve_one();
        unsafe { lua_next(self.state, table) != 0 }
    }

    /// Pushes the metatable of a value. If there is none, pushes nothing and returns false.
    pub(crate) fn get_metatable(&mut self, position: i32) -> bool {
        assert!(self.kind(position) != Kind::Missing);
        self.reserve_one();
        unsafe { lua_getmetatable(self.state, position) != 0 }
    }

    /// Pops a table or nil, and makes it the metatable of a value.
    pub(crate) fn set_metatable(&mut self, position: i32) {
        assert!(matches!(self.kind(-1), Kind::Table | Kind::Nil) && self.top() > self.arguments);
        assert!(self.kind(position) != Kind::Missing);
        unsafe { lua_setmetatable(self.state, position) };
    }

    /// Pushes the table behind a read-only view. If the value isn't a read-only view, pushes
    /// nothing and returns false.
    pub(crate) fn get_read_only(&mut self, position: i32) -> bool {
        let position = self.absolute(position);
        // Most tables have no metatable, which is quick to check.
        if self.kind(position) != Kind::Table || !self.get_metatable(position) {
            return false;
        }
        self.pop(1);
        self.push_registry(READ_ONLY);
        self.push_copy(position);
        self.get(-2);
        self.remove(-2);
        let found = self.kind(-1) == Kind::Table;
        if !found {
            self.pop(1);
        }
        found
    }

    /// Registers the table on top of the stack as the read-only view of the table below it, and
    /// removes the lower table from the stack. [`get_read_only`](Frame::get_read_only) finds the
    /// lower table again.
    pub(crate) fn replace_by_view(&mut self) {
        assert!(self.kind(-1) == Kind::Table && self.kind(-2) == Kind::Table);
        self.push_registry(READ_ONLY);
        self.push_copy(-2);
        self.push_copy(-4);
        self.set(-3).expect("a table is a key");
        self.pop(1);
        self.remove(-2);
    }

    /// Pops a table and makes it the global variables of the script.
    pub(crate) fn set_globals(&mut self) {
        assert!(self.kind(-1) == Kind::Table);
        unsafe { lua_replace(self.state, LUA_GLOBALSINDEX) };
    }

    pub(super) fn remove(&mut self, position: i32) {
        assert!(self.absolute(position) > self.arguments);
        unsafe { lua_remove(self.state, position) };
    }

    /// Pushes a value from Lua's registry, which scripts can't see.
    pub(super) fn push_registry(&mut self, slot: c_int) {
        self.reserve_one();
        unsafe { lua_rawgeti(self.state, LUA_REGISTRYINDEX, slot) };
    }

    pub(super) fn set_registry(&mut self, slot: c_int) {
        assert!(self.top() > self.arguments);
        unsafe { lua_rawseti(self.state, LUA_REGISTRYINDEX, slot) };
    }

    /// Pops a function, and stores it under this number for the library that is being loaded.
    pub(crate) fn set_callback(&mut self, number: usize) {
        self.set_registry(CALLBACKS + number as c_int);
    }

    /// Pushes the function that records where an error was raised. Lua calls it for each error of a
    /// protected call.
    pub(super) fn push_note_place(&mut self) {
        self.reserve_one();
        unsafe { lua_pushcfunction(self.state, note_place) };
    }
}
