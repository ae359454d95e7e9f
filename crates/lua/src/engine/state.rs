//! The life cycle of the Lua state during one call: open or restore, run, and close.

#![expect(unsafe_code, reason = "creates, copies and frees Lua's state")]
#![expect(clippy::disallowed_methods, reason = "`CallState::message` admits the copies of an error")]

use std::{ffi::c_void, ptr};

use super::{
    c::*,
    frame::{Frame, Kind, require},
    heap,
    interpreter::{Failure, Script},
    native::{Error, INSTRUCTIONS_PER_COUNT, allocate, count, note_place},
    run::{Run, Stop},
};
use crate::{
    Bounds, Function, Metering, Value, flags,
    libraries::{self, base::describe, functions, redis::sha1_hex, reply},
};

/// Registry index of the message handler that records where an error was raised.
pub(super) const NOTE_PLACE: i32 = 1;
/// Registry index of the table that maps each read-only view to its underlying table.
pub(super) const READ_ONLY: i32 = 2;
/// Registry index of the globals table.
const GLOBALS: i32 = 3;
/// The Lua registry index of a library's first registered function. The others follow.
pub(super) const CALLBACKS: i32 = 4;

/// Cost of starting a script. It covers the garbage collection after compiling, because a replica
/// may not have the script in its cache.
const START_COST: u64 = 1600;
/// Number of bytes of an image that can be restored for one unit of cost.
const RESTORED_BYTES_PER_COST: u64 = 128;

/// A copy of Lua's memory, with its counters. Each call starts from such a copy, because restoring
/// the copy takes a twentieth of the time of opening Lua.
pub(super) struct Image {
    heap: heap::Image,
    counters: (u64, usize),
}

impl Image {
    pub(super) fn bytes(&self) -> usize {
        self.heap.bytes()
    }

    /// The script cost of getting to this state.
    pub(super) fn cost(&self) -> u64 {
        self.counters.0
    }

    /// The part of the [cost](Image::cost) that exceeds the work of starting from this image.
    pub(super) fn reusable_cost(&self) -> u64 {
        self.cost().saturating_sub(START_COST + self.heap.len() as u64 / RESTORED_BYTES_PER_COST)
    }
}

/// Lua's state during one script call.
pub(super) struct CallState<'a> {
    pub(super) frame: Frame<'a>,
    /// The value of [`lua_rewrites`] at the start of the call.
    rewrites: usize,
    /// The value of [`lua_relinks`] at the start of the call.
    relinks: usize,
}

impl<'a> CallState<'a> {
    pub(super) fn open(run: &'a Run) -> Result<CallState<'a>, Error> {
        // Scripts can observe this image's layout, so later levels only add to a copy of it.
        run.begin(Bounds { metering: Metering::Loose, ..Bounds::default() });
        // The allocator grants every request while this is set, so no call here fails.
        run.grants_all.set(true);
        // SAFETY: the interpreter keeps the run as long as the state.
        let mut frame = unsafe {
            let state = lua_newstate(allocate, ptr::from_ref(run).cast_mut().cast());
            require(!state.is_null())?;
            lua_sethook(state, Some(count), LUA_MASKCOUNT, INSTRUCTIONS_PER_COUNT);
            Frame::new(state, run)
        };
        frame.push_c_function(note_place)?;
        frame.set_registry(NOTE_PLACE)?;
        frame.push_table(0, 16)?;
        frame.set_registry(READ_ONLY)?;
        libraries::open(&mut frame)?;
        frame.set_registry(GLOBALS)?;
        // Without garbage at the start, most scripts end before Lua's first garbage collection.
        frame.collect_garbage();
        run.set_counters((START_COST, run.held()));
        Ok(CallState { frame, rewrites: lua_rewrites(), relinks: lua_relinks() })
    }

    /// Adds the library functions of level 2 to a state that has no script yet.
    pub(super) fn add_level_2(&mut self) -> Result<(), Error> {
        self.frame.push_registry(GLOBALS)?;
        libraries::add_level_2(&mut self.frame)?;
        self.frame.collect_garbage();
        self.frame.run.set_counters((START_COST, self.frame.run.held()));
        Ok(())
    }

    /// Restores Lua to the moment when an image was saved.
    pub(super) fn restore(run: &'a Run, state: *mut lua_State, image: &Image) -> CallState<'a> {
        // SAFETY: the image comes from this run. The previous `CallState` has been dropped, so
        // nothing uses the memory, and changed constants are invalidated.
        unsafe { run.heap.restore(&image.heap) };
        run.set_counters(image.counters);
        run.grants_all.set(true);
        CallState {
            frame: Frame { state, run, arguments: 0 },
            rewrites: lua_rewrites(),
            relinks: lua_relinks(),
        }
    }

    /// Returns a copy of Lua's memory, or `None` if it's too large.
    pub(super) fn save(&self) -> Option<Image> {
        let run = self.frame.run;
        Some(Image { heap: run.heap.save(|| self.constants())?, counters: run.counters() })
    }

    /// Lists the blocks that running Lua code doesn't change.
    fn constants(&self) -> Vec<heap::Block> {
        unsafe extern "C" fn push(blocks: *mut c_void, block: *const u8, bytes: usize) {
            // SAFETY: `constants` passes its vector.
            unsafe { &mut *blocks.cast::<Vec<heap::Block>>() }.push((block, bytes));
        }
        let mut blocks = Vec::new();
        // SAFETY: the state exists, and this call only reads it.
        unsafe { lua_constants(self.frame.state, push, (&raw mut blocks).cast()) };
        blocks
    }

    pub(super) fn run<T: AsRef<[u8]>>(&mut self, script: &Script<'_, T>) -> Result<Value, Failure> {
        let push_inputs = |frame: &mut Frame<'_>| {
            frame.push_registry(GLOBALS)?;
            for (name, values) in [("KEYS", script.keys), ("ARGV", script.arguments)] {
                push_texts(frame, values)?;
                frame.set_field(-2, name)?;
            }
            frame.pop(1);
            Ok(0)
        };
        self.call(push_inputs, || sha1_hex(script.text))
    }

    /// Calls a function of the library that was loaded. The function gets the script's keys and
    /// arguments as two tables.
    pub(super) fn run_function<T: AsRef<[u8]>>(
        &mut self,
        number: usize,
        name: &str,
        script: &Script<'_, T>,
    ) -> Result<Value, Failure> {
        let push_inputs = |frame: &mut Frame<'_>| {
            frame.push_registry(CALLBACKS + number as i32)?;
            push_texts(frame, script.keys)?;
            push_texts(frame, script.arguments)?;
            Ok(2)
        };
        self.call(push_inputs, || name.to_string())
    }

    /// Calls a function. `push_inputs` leaves the function and its arguments on the stack, and
    /// returns the number of arguments. `name` appears in errors.
    fn call(
        &mut self,
        push_inputs: impl FnOnce(&mut Frame<'_>) -> Result<i32, Error>,
        name: impl FnOnce() -> String,
    ) -> Result<Value, Failure> {
        let frame = &mut self.frame;
        let result = push_inputs(frame).and_then(|arguments| frame.call(arguments, 1));
        let result = result.and_then(|()| reply::pop_value(frame, 0));
        let result = result.and_then(|value| frame.run.check().map(|()| value).map_err(Error::from));
        result.map_err(|error| self.failure(error, name))
    }

    pub(super) fn compile(&mut self, text: &[u8]) -> Result<(), Failure> {
        let (_, start) = flags::parse(text).map_err(|text| Failure::Error(format!("ERR {text}").into()))?;
        self.compile_from(text, start, b"@user_script", "Error compiling script (new function)")
    }

    /// Runs the text of a library, and returns the functions that it registers.
    pub(super) fn load_library(&mut self, text: &[u8]) -> Result<Vec<Function>, Failure> {
        let start = text.iter().position(|byte| *byte == b'\n').unwrap_or(text.len());
        self.compile_from(text, start, b"@user_function", "Error compiling function")?;
        let run = self.frame.run;
        run.functions.set(Some(Vec::new()));
        let result = self.run_library();
        run.error_place.set(None);
        if let Err(error) = result {
            return Err(match self.failure(error, String::new) {
                Failure::Error(text) => {
                    Failure::Error([b"ERR Error registering functions: ", &text[..]].concat().into())
                }
                other => other,
            });
        }
        self.frame.collect_garbage();
        let functions = run.functions.take().unwrap_or_default();
        if functions.is_empty() {
            Err(Failure::Error("ERR No functions registered".into()))
        } else {
            Ok(functions)
        }
    }

    /// Calls the compiled library, which sees only the globals for loading.
    fn run_library(&mut self) -> Result<(), Error> {
        functions::push_globals(&mut self.frame)?;
        self.set_visible_globals()?;
        self.frame.call(0, 0)?;
        self.frame.push_registry(GLOBALS)?;
        self.set_visible_globals()
    }

    /// Pops a table and makes it the table in which scripts look up global variables.
    fn set_visible_globals(&mut self) -> Result<(), Error> {
        let frame = &mut self.frame;
        frame.push_registry(GLOBALS)?;
        frame.get_field(-1, "_G")?;
        frame.get_metatable(-1)?;
        frame.push_copy(-4)?;
        frame.set_field(-2, "__index")?;
        frame.pop(4);
        Ok(())
    }

    /// Compiles `text[start..]` and leaves the function on the stack.
    fn compile_from(&mut self, text: &[u8], start: usize, name: &[u8], problem: &str) -> Result<(), Failure> {
        match self.frame.compile(text.get(start..).unwrap_or_default(), name) {
            Ok(true) => {
                self.frame.collect_garbage();
                Ok(())
            }
            Ok(false) => Err(match self.message(&format!("ERR {problem}: ")) {
                Ok(message) => Failure::Error(reply::as_line(&message.unwrap_or_default())),
                Err(error) => self.failure(error, String::new),
            }),
            Err(error) => Err(self.failure(error, || sha1_hex(text))),
        }
    }

    /// Converts an error to a failure. The value of the error may be on top of the stack.
    fn failure(&mut self, error: Error, name: impl FnOnce() -> String) -> Failure {
        let message = self.frame.run.check().map_err(Error::from).and_then(|()| match error {
            Error::Text(text) | Error::Bare(text) => Ok(format!("ERR {text}").into_bytes()),
            Error::Value | Error::PassedOn => self.raised_message(),
            other => Err(other),
        });
        let mut message = match (message, self.frame.run.stopped()) {
            (Ok(message), _) => message,
            (Err(_), Some(Stop::Bound(bound))) => return Failure::Exceeded(bound),
            (Err(_), Some(Stop::Host | Stop::Panic)) => return Failure::Stopped,
            (Err(_), None) => b"ERR internal error in the interpreter".into(),
        };
        if let Some(place) = self.frame.run.error_place.take() {
            message.extend_from_slice(format!(" script: {}, on ", name()).as_bytes());
            message.extend_from_slice(&place.source);
            message.extend_from_slice(format!(":{}.", place.line).as_bytes());
        }
        Failure::Error(reply::as_line(&message))
    }

    /// Text of the error on top of the stack. `redis.call` raises tables with the text in the field
    /// `err`.
    fn raised_message(&mut self) -> Result<Vec<u8>, Error> {
        if self.frame.kind(-1) == Kind::Table {
            self.frame.get_field(-1, "err")?;
            return Ok(self.message("")?.unwrap_or_else(|| b"ERR unknown error".into()));
        }
        match self.message("ERR ")? {
            Some(message) => Ok(message),
            None => Ok(format!("ERR {}", describe(&self.frame, -1)?).into_bytes()),
        }
    }

    /// Copies the string or number on top of the stack, with a prefix. Returns `None` for other
    /// types.
    fn message(&mut self, prefix: &str) -> Result<Option<Vec<u8>>, Error> {
        let run = self.frame.run;
        let Some(text) = self.frame.value_bytes(-1)? else { return Ok(None) };
        // The copy doubles its capacity when the place is appended, and is then copied as a line.
        run.hold(3 * text.len())?;
        Ok(Some([prefix.as_bytes(), text].concat()))
    }
}

fn push_texts<T: AsRef<[u8]>>(frame: &mut Frame<'_>, texts: &[T]) -> Result<(), Error> {
    frame.push_table(texts.len(), 0)?;
    for (index, text) in (1..).zip(texts) {
        frame.push_bytes(text.as_ref())?;
        frame.set_index(-2, index)?;
    }
    Ok(())
}

impl Drop for CallState<'_> {
    fn drop(&mut self) {
        let run = self.frame.run;
        run.host.set(None);
        // Only large blocks must be freed here, and most scripts have none. The next image replaces
        // all small blocks at once.
        if run.heap.has_large_blocks() {
            // SAFETY: nothing uses the state until an image restores it.
            unsafe { lua_close(self.frame.state) };
        }
        if lua_rewrites() != self.rewrites {
            run.heap.invalidate_constants();
        } else if lua_relinks() != self.relinks {
            run.heap.invalidate_links();
        }
    }
}
