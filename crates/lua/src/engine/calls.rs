//! Calls from a library function back into Lua: functions, metamethods and the compiler.

#![expect(unsafe_code, reason = "see `frame`: errors of these calls are caught")]

use super::{
    c::*,
    frame::{Frame, Kind, require},
    native::{Error, PROTECTED_CALL_COST, index, less_than},
    output::Joined,
    state::NOTE_PLACE,
};

impl Frame<'_> {
    /// Calls a function that lies below its arguments on the stack. The results replace the
    /// function and the arguments.
    pub(crate) fn call(&mut self, arguments: i32, results: i32) -> Result<(), Error> {
        self.run.charge(PROTECTED_CALL_COST)?;
        let function = self.top() - arguments;
        require(arguments >= 0 && results >= 0 && function > self.arguments)?;
        self.push_registry(NOTE_PLACE)?;
        unsafe {
            lua_insert(self.state, function);
            self.run.grants_all.set(false);
            let status = lua_pcall(self.state, arguments, results, function);
            self.run.grants_all.set(true);
            lua_remove(self.state, function);
            if self.has_succeeded(status)? { Ok(()) } else { Err(Error::PassedOn) }
        }
    }

    /// Interprets the status of a protected call. Fails if the script has to end.
    fn has_succeeded(&self, status: i32) -> Result<bool, Error> {
        match self.run.check() {
            Ok(()) => Ok(status == LUA_OK),
            Err(_) if status == LUA_ERRLOST => Err(Error::OutOfMemory),
            Err(_) => Err(Error::Stopping),
        }
    }

    /// Whether the value at position `a` is less than the value at `b`, by the operator `<`.
    pub(crate) fn is_less(&mut self, a: i32, b: i32) -> Result<bool, Error> {
        let (a, b) = (self.absolute(a), self.absolute(b));
        match (self.kind(a), self.kind(b)) {
            (Kind::Number, Kind::Number) => Ok(self.value_number(a) < self.value_number(b)),
            (Kind::String, Kind::String) => {
                let length = self.length(a).min(self.length(b));
                self.run.charge_bytes(length)?;
                Ok(unsafe { lua_lessthan(self.state, a, b) != 0 })
            }
            _ => {
                self.push_c_function(less_than)?;
                self.push_copy(a)?;
                self.push_copy(b)?;
                self.call(2, 1)?;
                let less = self.is_true(-1);
                self.pop(1);
                Ok(less)
            }
        }
    }

    /// Replaces the key on top of the stack by its value in the table. Metamethods apply.
    pub(crate) fn index(&mut self, table: i32) -> Result<(), Error> {
        if !self.get_metatable(table)? {
            self.get(table)?;
            return Ok(());
        }
        self.pop(1);
        self.push_c_function(index)?;
        self.push_copy(table)?;
        self.push_copy(-3)?;
        self.call(2, 1)?;
        self.remove(-2)?;
        Ok(())
    }

    /// Compiles Lua source and pushes the resulting function. On a syntax error, pushes the error
    /// message and returns false.
    pub(crate) fn compile(&mut self, text: &[u8], name: &[u8]) -> Result<bool, Error> {
        self.run.charge(compile_cost(text))?;
        self.reserve_one()?;
        // If a text starts with this byte, Lua loads it as bytecode, which could break out of the
        // interpreter. With a space in front, the byte is a syntax error, as in Redis.
        let spaced = (text.first() == Some(&27)).then(|| Joined::new(self.run, &[b" ", text])).transpose()?;
        let text = spaced.as_ref().map_or(text, Joined::bytes);
        let name = Joined::new(self.run, &[name.split(|byte| *byte == 0).next().unwrap_or_default(), b"\0"])?;
        let name = name.bytes();
        self.run.grants_all.set(false);
        // SAFETY: this call catches its errors itself.
        let status =
            unsafe { luaL_loadbuffer(self.state, text.as_ptr().cast(), text.len(), name.as_ptr().cast()) };
        self.run.grants_all.set(true);
        self.has_succeeded(status)
    }

    /// Runs a full collection without charging for it.
    pub(crate) fn collect_garbage(&mut self) {
        let cost = self.run.cost_so_far();
        unsafe { lua_gc(self.state, LUA_GCCOLLECT, 0) };
        self.run.set_counters((cost, self.run.held()));
    }
}

/// Returns the cost of compiling `text`. The cost is quadratic in the number of jumps, because Lua
/// revisits all earlier jumps whenever it patches one in a condition such as `a or b or c`.
fn compile_cost(text: &[u8]) -> usize {
    let words = text.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
    let jumps = words.filter(|word| matches!(*word, b"and" | b"or" | b"else" | b"elseif" | b"break"));
    100 + 3 * text.len() + jumps.count().pow(2) / 4
}
