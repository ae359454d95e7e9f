//! Argument checking and conversion for library functions, following Lua's own rules.

#![expect(unsafe_code, reason = "see `frame`")]

use std::ffi::CStr;

use super::{
    c::*,
    frame::{Frame, Kind, require},
    native::{ERROR_COST, Error},
    text::Text,
};
use crate::number::to_i64;

impl<'a> Frame<'a> {
    pub(crate) fn argument_count(&self) -> i32 {
        self.arguments
    }

    /// Whether an argument is missing or nil.
    pub(crate) fn is_absent(&self, position: i32) -> bool {
        position > self.arguments || self.kind(position) == Kind::Nil
    }

    /// Fails if an argument is missing. Nil counts as an argument.
    pub(crate) fn any(&self, position: i32) -> Result<(), Error> {
        if position > self.arguments {
            return Err(Error::Argument(position, "value expected".into()));
        }
        Ok(())
    }

    /// Returns an argument, which must be a string or a number, without reading it.
    #[inline(always)]
    pub(crate) fn text(&mut self, position: i32) -> Result<Text<'a>, Error> {
        // SAFETY: no method removes or replaces an argument that is a string, so Lua keeps the
        // bytes until the function returns.
        if (1..=self.arguments).contains(&position)
            && let Some(text) = unsafe { self.value_text(position) }?
        {
            return Ok(text);
        }
        Err(self.wrong_type(position, "string"))
    }

    /// Reads the whole [`text`](Frame::text) of an argument, and pays for one pass over it.
    #[inline]
    pub(crate) fn bytes(&mut self, position: i32) -> Result<&'a [u8], Error> {
        Ok(self.text(position)?.read()?)
    }

    /// Works like [`bytes`](Frame::bytes), with a default for a missing argument.
    pub(crate) fn bytes_or(&mut self, position: i32, default: &'a [u8]) -> Result<&'a [u8], Error> {
        if self.is_absent(position) { Ok(default) } else { self.bytes(position) }
    }

    /// Replaces an argument, which must be a number, by `text`.
    pub(crate) fn set_number_text(&mut self, position: i32, text: &[u8]) -> Result<(), Error> {
        require(position <= self.arguments && self.kind(position) == Kind::Number)?;
        self.push_bytes(text)?;
        // SAFETY: the argument is a number, so `bytes` hasn't returned a slice of it.
        unsafe { lua_replace(self.state, position) };
        Ok(())
    }

    /// Returns an argument as a number. A string is converted if possible.
    pub(crate) fn number(&self, position: i32) -> Result<f64, Error> {
        if position <= self.arguments
            && let Some(number) = self.to_number(position)?
        {
            return Ok(number);
        }
        Err(self.wrong_type(position, "number"))
    }

    /// Returns the integer part of an argument, which must be a number.
    pub(crate) fn integer(&self, position: i32) -> Result<i64, Error> {
        self.number(position).map(to_i64)
    }

    pub(crate) fn integer_or(&self, position: i32, default: i64) -> Result<i64, Error> {
        if self.is_absent(position) { Ok(default) } else { self.integer(position) }
    }

    /// Returns the low 32 bits of an integer argument, as a C function reads an `int`.
    pub(crate) fn int(&self, position: i32) -> Result<i32, Error> {
        self.integer(position).map(|value| value as i32)
    }

    pub(crate) fn int_or(&self, position: i32, default: i32) -> Result<i32, Error> {
        if self.is_absent(position) { Ok(default) } else { self.int(position) }
    }

    /// Checks that an argument is a table. Replaces a read-only view by the table behind it.
    pub(crate) fn table(&mut self, position: i32) -> Result<(), Error> {
        if position > self.arguments || self.kind(position) != Kind::Table {
            return Err(self.wrong_type(position, "table"));
        }
        if self.get_read_only(position)? {
            // SAFETY: the argument is a table, so `bytes` hasn't returned a slice of it.
            unsafe { lua_replace(self.state, position) };
        }
        Ok(())
    }

    /// Checks that an argument is a table that the script may change.
    pub(crate) fn table_to_change(&mut self, position: i32) -> Result<(), Error> {
        if self.get_read_only(position)? {
            return Err(Error::Bare("Attempt to modify a readonly table".into()));
        }
        self.table(position)
    }

    pub(crate) fn function(&self, position: i32) -> Result<(), Error> {
        if position > self.arguments || self.kind(position) != Kind::Function {
            return Err(self.wrong_type(position, "function"));
        }
        Ok(())
    }

    pub(crate) fn push_upvalue(&mut self, number: i32) -> Result<(), Error> {
        require(self.kind_of_upvalue(number) != LUA_TNONE)?;
        self.reserve_one()?;
        unsafe { lua_pushvalue(self.state, lua_upvalueindex(number + 1)) };
        Ok(())
    }

    /// Returns an upvalue that is a string.
    pub(crate) fn upvalue_text(&mut self, number: i32) -> Result<Text<'a>, Error> {
        let position = lua_upvalueindex(number + 1);
        require(self.kind_of_upvalue(number) == LUA_TSTRING)?;
        let mut length = 0;
        // SAFETY: `set_upvalue_number` changes only numbers, so the running function keeps its
        // strings.
        unsafe {
            let start = lua_tolstring(self.state, position, &mut length);
            Ok(Text::new(self.run, std::slice::from_raw_parts(start.cast(), length)))
        }
    }

    pub(crate) fn upvalue_number(&self, number: i32) -> f64 {
        unsafe { lua_tonumber(self.state, lua_upvalueindex(number + 1)) }
    }

    pub(crate) fn set_upvalue_number(&mut self, number: i32, value: f64) -> Result<(), Error> {
        require(self.kind_of_upvalue(number) == LUA_TNUMBER)?;
        self.push_number(value)?;
        unsafe { lua_replace(self.state, lua_upvalueindex(number + 1)) };
        Ok(())
    }

    /// Lua's type of an upvalue. Upvalue 0 is the function that [`enter`](super::native::enter)
    /// calls.
    fn kind_of_upvalue(&self, number: i32) -> i32 {
        if number <= 0 {
            return LUA_TNONE;
        }
        unsafe { lua_type(self.state, lua_upvalueindex(number + 1)) }
    }

    /// Lua's name for the type of a value.
    pub(crate) fn type_name(&self, position: i32) -> &'static str {
        if self.kind(position) == Kind::Missing {
            return "no value";
        }
        // SAFETY: the names are constants.
        let name = unsafe { CStr::from_ptr(lua_typename(self.state, lua_type(self.state, position))) };
        name.to_str().unwrap_or_default()
    }

    #[cold]
    pub(crate) fn wrong_type(&self, position: i32, expected: &str) -> Error {
        let found = if position > self.arguments { "no value" } else { self.type_name(position) };
        Error::Argument(position, format!("{expected} expected, got {found}"))
    }

    /// Pushes the value that the script sees as this error. Fails if the script has to end.
    pub(super) fn push_error(&mut self, error: Error) -> Result<(), Error> {
        // The script gets an error in any case. If this charge exceeds the limit, the script can't
        // catch the error.
        let _ = self.run.charge(ERROR_COST);
        let text = match error {
            Error::Text(text) => self.place(1) + &text,
            Error::Bare(text) => text,
            Error::Argument(position, text) => {
                let text = self.argument_error(position, &text)?;
                return self.push_error(Error::Text(text));
            }
            Error::StackFull => self.place(1) + "stack overflow",
            Error::Misuse => self.place(1) + "internal error in a library function",
            Error::Value => return Ok(()),
            Error::PassedOn => {
                self.run.error_is_placed.set(true);
                return Ok(());
            }
            Error::InvalidKey | Error::OutOfMemory | Error::Stopping => return Err(error),
        };
        if !self.reserve(1) {
            self.pop(self.top() - self.arguments);
        }
        self.push_bytes(text.as_bytes())
    }

    fn argument_error(&self, mut position: i32, text: &str) -> Result<String, Error> {
        // SAFETY: `lua_getstack` and `lua_getinfo` fill in the record with constants and names that
        // the running functions own.
        let (name, is_method) = unsafe {
            let mut record = std::mem::zeroed::<lua_Debug>();
            lua_getstack(self.state, 0, &mut record);
            lua_getinfo(self.state, c"n".as_ptr(), &mut record);
            let name = (!record.name.is_null()).then(|| CStr::from_ptr(record.name).to_bytes());
            let is_method = !record.namewhat.is_null() && CStr::from_ptr(record.namewhat) == c"method";
            (name.unwrap_or(b"?"), is_method)
        };
        let name = self.run.quote(Text::new(self.run, name).read()?);
        if is_method {
            position -= 1; // Lua doesn't count the object itself.
            if position == 0 {
                return Ok(format!("calling '{name}' on bad self ({text})"));
            }
        }
        Ok(format!("bad argument #{position} to '{name}' ({text})"))
    }

    /// Returns the `source:line: ` prefix for the function at `level` of the call stack, where
    /// level 1 is the library function's caller. The result is empty if that function isn't written
    /// in Lua.
    pub(crate) fn place(&self, level: i32) -> String {
        // SAFETY: `lua_getstack` and `lua_getinfo` fill in the record.
        unsafe {
            let mut record = std::mem::zeroed::<lua_Debug>();
            if lua_getstack(self.state, level, &mut record) == 0 {
                return String::new();
            }
            lua_getinfo(self.state, c"Sl".as_ptr(), &mut record);
            if record.currentline <= 0 {
                return String::new();
            }
            let source = CStr::from_ptr(record.short_src.as_ptr()).to_string_lossy();
            format!("{source}:{}: ", record.currentline)
        }
    }
}
