//! The stack of a running library function.
//!
//! Positions count from 1 at the first argument, or from -1 at the top downward. All methods are
//! sound for any position and value, for these reasons:
//!
//! - Each method checks the type of a value and the room on the stack if Lua doesn't. A failed
//!   check is an error of the script, never a panic.
//! - No call raises an error: see [`native`](super::native).
//! - Arguments stay on the stack until the function returns, so their bytes live as long as `'a`.
//!   The bytes of other values borrow the frame, and every method that removes a value borrows it
//!   mutably.

#![expect(unsafe_code, reason = "safe access to Lua's stack: the module's documentation says why it is")]

use std::{ffi::c_int, ptr};

use super::{
    c::*,
    native::{Error, Native, enter, guard},
    run::{Run, Stopping},
    state::{CALLBACKS, READ_ONLY},
    text::Text,
};

/// Sizes of an entry in the array part and in the hash part of a table.
const ELEMENT_BYTES: usize = 16;
const FIELD_BYTES: usize = 40;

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

    /// Replaces a position below the stack of this function by one that has no value. Lua checks
    /// the upper end.
    #[inline]
    fn checked(&self, position: i32) -> i32 {
        match require(position > 0 || (-self.top()..0).contains(&position)) {
            Ok(()) => position,
            Err(_) => self.top() + 1,
        }
    }

    #[inline]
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
    #[inline]
    pub(crate) fn reserve(&mut self, values: usize) -> bool {
        // Lua guarantees each function this much room above its arguments.
        let used = (self.top() - self.arguments) as usize;
        used.saturating_add(values) <= LUA_MINSTACK as usize || self.grow(values)
    }

    #[inline(never)]
    fn grow(&mut self, values: usize) -> bool {
        let Ok(values) = c_int::try_from(values) else { return false };
        matches!(self.allocate(0, move |state| unsafe { lua_checkstack(state, values) }), Ok(1))
    }

    #[inline(always)]
    pub(super) fn reserve_one(&mut self) -> Result<(), Error> {
        if self.top() - self.arguments < LUA_MINSTACK || self.grow(1) {
            Ok(())
        } else {
            Err(Error::StackFull)
        }
    }

    /// Makes a call of Lua's API that allocates about `bytes`, or that may grow a table or the
    /// stack. Every such call goes through here.
    #[inline]
    fn allocate<T: Copy>(
        &mut self,
        bytes: usize,
        call: impl Fn(*mut lua_State) -> T + Copy,
    ) -> Result<T, Stopping> {
        let result = if self.run.needs_guard(bytes) { self.guarded(call)? } else { call(self.state) };
        self.run.check_allocation()?;
        Ok(result)
    }

    #[cold]
    fn guarded<T: Copy>(&mut self, call: impl Fn(*mut lua_State) -> T + Copy) -> Result<T, Stopping> {
        let state = self.state;
        self.run.grants_all.set(false);
        let result = unsafe { guard(state, move || call(state)) };
        self.run.grants_all.set(true);
        result.ok_or(Stopping)
    }

    #[inline]
    pub(crate) fn push_nil(&mut self) -> Result<(), Error> {
        self.reserve_one()?;
        unsafe { lua_pushnil(self.state) };
        Ok(())
    }

    #[inline]
    pub(crate) fn push_boolean(&mut self, value: bool) -> Result<(), Error> {
        self.reserve_one()?;
        unsafe { lua_pushboolean(self.state, value.into()) };
        Ok(())
    }

    #[inline(always)]
    pub(crate) fn push_number(&mut self, value: f64) -> Result<(), Error> {
        self.reserve_one()?;
        unsafe { lua_pushnumber(self.state, value) };
        Ok(())
    }

    #[inline(always)]
    pub(crate) fn push_bytes(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.reserve_one()?;
        self.allocate(bytes.len(), move |state| unsafe {
            lua_pushlstring(state, bytes.as_ptr().cast(), bytes.len())
        })?;
        Ok(())
    }

    /// Pushes the null pointer, which stands for `null` in JSON.
    pub(crate) fn push_null(&mut self) -> Result<(), Error> {
        self.reserve_one()?;
        unsafe { lua_pushlightuserdata(self.state, ptr::null_mut()) };
        Ok(())
    }

    /// Pushes an empty table with room for `list` elements and `fields` others.
    pub(crate) fn push_table(&mut self, list: usize, fields: usize) -> Result<(), Error> {
        self.reserve_one()?;
        let bytes = list * ELEMENT_BYTES + fields * FIELD_BYTES;
        let [list, fields] = [list, fields].map(|count| c_int::try_from(count).unwrap_or(c_int::MAX));
        self.allocate(bytes, move |state| unsafe { lua_createtable(state, list, fields) })?;
        Ok(())
    }

    #[inline(always)]
    pub(crate) fn push_copy(&mut self, position: i32) -> Result<(), Error> {
        require(self.kind(position) != Kind::Missing)?;
        self.reserve_one()?;
        unsafe { lua_pushvalue(self.state, position) };
        Ok(())
    }

    /// Pops `upvalues` values and pushes a closure of `function` that captures them.
    pub(crate) fn push_function(&mut self, function: Native, upvalues: i32) -> Result<(), Error> {
        require(self.top() - self.arguments >= upvalues)?;
        self.reserve_one()?;
        unsafe {
            lua_pushlightuserdata(self.state, function as *mut _);
            lua_insert(self.state, -1 - upvalues);
        }
        self.allocate(0, move |state| unsafe { lua_pushcclosure(state, enter, 1 + upvalues) })?;
        Ok(())
    }

    /// Pops values, but never the function's arguments.
    #[inline]
    pub(crate) fn pop(&mut self, count: i32) {
        if require(count >= 0 && self.top() - count >= self.arguments).is_ok() {
            unsafe { lua_pop(self.state, count) };
        }
    }

    /// Moves the top value down to a position above the arguments.
    pub(crate) fn move_top_to(&mut self, position: i32) -> Result<(), Error> {
        require(position > self.arguments && position <= self.top())?;
        unsafe { lua_insert(self.state, position) };
        Ok(())
    }

    /// Reads a whole string or number, and pays for one pass over it. Returns `None` for other
    /// types. A number on the stack becomes a string.
    #[inline]
    pub(crate) fn value_bytes(&mut self, position: i32) -> Result<Option<&[u8]>, Stopping> {
        // SAFETY: the result borrows the frame.
        unsafe { self.value_text(position) }?.map(Text::read).transpose()
    }

    /// # Safety
    ///
    /// The value stays on the stack while the result is in use.
    #[inline(always)]
    pub(super) unsafe fn value_text(&mut self, position: i32) -> Result<Option<Text<'a>>, Stopping> {
        let is_string = unsafe { lua_type(self.state, self.checked(position)) } == LUA_TSTRING;
        if !is_string && !self.number_to_string(position)? {
            return Ok(None);
        }
        let mut length = 0;
        unsafe {
            let start = lua_tolstring(self.state, position, &mut length);
            Ok(Some(Text::new(self.run, std::slice::from_raw_parts(start.cast(), length))))
        }
    }

    /// Converts a number to a string in place. Returns false if the value isn't a number.
    #[cold]
    fn number_to_string(&mut self, position: i32) -> Result<bool, Stopping> {
        let is_number = self.kind(position) == Kind::Number;
        if is_number {
            self.allocate(0, move |state| unsafe { lua_tolstring(state, position, ptr::null_mut()) })?;
        }
        Ok(is_number)
    }

    /// Converts a value to a number, or returns 0 if that isn't possible.
    pub(crate) fn value_number(&self, position: i32) -> f64 {
        unsafe { lua_tonumber(self.state, self.checked(position)) }
    }

    /// Returns a value if it's a number, or a string that can be converted to one.
    #[inline(always)]
    pub(crate) fn to_number(&self, position: i32) -> Result<Option<f64>, Stopping> {
        if self.kind(position) != Kind::Number {
            let is_number = unsafe { lua_isnumber(self.state, self.checked(position)) != 0 };
            // Lua has counted the work of parsing a string, but hasn't checked the budget.
            self.run.surcharge(0)?;
            if !is_number {
                return Ok(None);
            }
        }
        Ok(Some(self.value_number(position)))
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

    #[inline(always)]
    fn require_table(&self, position: i32) -> Result<(), Error> {
        require(self.kind(position) == Kind::Table)
    }

    /// Pushes `table[number]`.
    #[inline(always)]
    pub(crate) fn get_index(&mut self, table: i32, number: i32) -> Result<(), Error> {
        self.require_table(table)?;
        self.reserve_one()?;
        unsafe { lua_rawgeti(self.state, table, number) };
        Ok(())
    }

    /// Pops a value and sets `table[number]` to it.
    #[inline]
    pub(crate) fn set_index(&mut self, table: i32, number: i32) -> Result<(), Error> {
        self.require_table(table)?;
        require(self.top() > self.arguments)?;
        self.allocate(0, move |state| unsafe { lua_rawseti(state, table, number) })?;
        Ok(())
    }

    /// Replaces the key on top of the stack by its value in the table, without metamethods.
    #[inline]
    pub(crate) fn get(&mut self, table: i32) -> Result<(), Error> {
        self.require_table(table)?;
        require(self.top() > self.arguments)?;
        unsafe { lua_rawget(self.state, table) };
        Ok(())
    }

    /// Pops a key and its value above it, and writes them into the table.
    pub(crate) fn set(&mut self, table: i32) -> Result<(), Error> {
        self.require_table(table)?;
        require(self.top() - self.arguments >= 2)?;
        match self.kind(-2) {
            Kind::Nil => return Err(Error::Bare("table index is nil".into())),
            Kind::Number if self.value_number(-2).is_nan() => {
                return Err(Error::Bare("table index is NaN".into()));
            }
            _ => {}
        }
        self.allocate(0, move |state| unsafe { lua_rawset(state, table) })?;
        Ok(())
    }

    pub(crate) fn get_field(&mut self, table: i32, name: &str) -> Result<(), Error> {
        let table = self.absolute(table);
        self.push_bytes(name.as_bytes())?;
        self.get(table)
    }

    /// Pops a value and sets the field of a table to it.
    pub(crate) fn set_field(&mut self, table: i32, name: &str) -> Result<(), Error> {
        let table = self.absolute(table);
        self.require_table(table)?;
        require(self.top() > self.arguments.max(table))?;
        self.push_bytes(name.as_bytes())?;
        unsafe { lua_insert(self.state, -2) };
        self.allocate(0, move |state| unsafe { lua_rawset(state, table) })?;
        Ok(())
    }

    pub(super) fn absolute(&self, position: i32) -> i32 {
        if position < 0 { self.top() + 1 + position } else { position }
    }

    /// Replaces the key on top of the stack by the next key and its value. Start with nil. After
    /// the last key, pops the key and returns false. May fail if keys were added since the last
    /// call.
    #[inline]
    pub(crate) fn next(&mut self, table: i32) -> Result<bool, Error> {
        self.require_table(table)?;
        require(self.top() > self.arguments)?;
        self.reserve_one()?;
        match unsafe { lua_next(self.state, table) } {
            ..0 => Err(Error::InvalidKey),
            more => Ok(more != 0),
        }
    }

    /// Pushes the metatable of a value. If there is none, pushes nothing and returns false.
    #[inline]
    pub(crate) fn get_metatable(&mut self, position: i32) -> Result<bool, Error> {
        require(self.kind(position) != Kind::Missing)?;
        self.reserve_one()?;
        Ok(unsafe { lua_getmetatable(self.state, position) != 0 })
    }

    /// Pops a table or nil, and makes it the metatable of a value.
    pub(crate) fn set_metatable(&mut self, position: i32) -> Result<(), Error> {
        require(matches!(self.kind(-1), Kind::Table | Kind::Nil) && self.top() > self.arguments)?;
        require(self.kind(position) != Kind::Missing)?;
        unsafe { lua_setmetatable(self.state, position) };
        Ok(())
    }

    /// Pushes the table behind a read-only view. If the value isn't a read-only view, pushes
    /// nothing and returns false.
    pub(crate) fn get_read_only(&mut self, position: i32) -> Result<bool, Error> {
        let position = self.absolute(position);
        // Most tables have no metatable, which is quick to check.
        if self.kind(position) != Kind::Table || !self.get_metatable(position)? {
            return Ok(false);
        }
        self.pop(1);
        self.push_registry(READ_ONLY)?;
        self.push_copy(position)?;
        self.get(-2)?;
        self.remove(-2)?;
        let found = self.kind(-1) == Kind::Table;
        if !found {
            self.pop(1);
        }
        Ok(found)
    }

    /// Registers the table on top of the stack as the read-only view of the table below it, and
    /// removes the lower table from the stack. [`get_read_only`](Frame::get_read_only) finds the
    /// lower table again.
    pub(crate) fn replace_by_view(&mut self) -> Result<(), Error> {
        require(self.kind(-1) == Kind::Table && self.kind(-2) == Kind::Table)?;
        self.push_registry(READ_ONLY)?;
        self.push_copy(-2)?;
        self.push_copy(-4)?;
        self.set(-3)?;
        self.pop(1);
        self.remove(-2)
    }

    /// Pops a table and makes it the global variables of the script.
    pub(crate) fn set_globals(&mut self) -> Result<(), Error> {
        require(self.kind(-1) == Kind::Table)?;
        unsafe { lua_replace(self.state, LUA_GLOBALSINDEX) };
        Ok(())
    }

    pub(super) fn remove(&mut self, position: i32) -> Result<(), Error> {
        require(self.absolute(position) > self.arguments)?;
        unsafe { lua_remove(self.state, position) };
        Ok(())
    }

    /// Pushes a value from Lua's registry, which scripts can't see.
    #[inline]
    pub(super) fn push_registry(&mut self, slot: c_int) -> Result<(), Error> {
        self.reserve_one()?;
        unsafe { lua_rawgeti(self.state, LUA_REGISTRYINDEX, slot) };
        Ok(())
    }

    pub(super) fn set_registry(&mut self, slot: c_int) -> Result<(), Error> {
        require(self.top() > self.arguments)?;
        self.allocate(0, move |state| unsafe { lua_rawseti(state, LUA_REGISTRYINDEX, slot) })?;
        Ok(())
    }

    /// Pops a function, and stores it under this number for the library that is being loaded.
    pub(crate) fn set_callback(&mut self, number: usize) -> Result<(), Error> {
        self.set_registry(CALLBACKS + number as c_int)
    }

    pub(super) fn push_c_function(&mut self, function: lua_CFunction) -> Result<(), Error> {
        self.reserve_one()?;
        self.allocate(0, move |state| unsafe { lua_pushcfunction(state, function) })?;
        Ok(())
    }
}

/// Checks a condition that every library function should ensure. A violation fails the tests and
/// fuzzers, but in a release build it only fails the script.
#[inline]
#[allow(clippy::disallowed_macros, reason = "only in debug builds")]
pub(super) fn require(condition: bool) -> Result<(), Error> {
    debug_assert!(condition, "a library function has misused its stack");
    if condition { Ok(()) } else { Err(Error::Misuse) }
}
