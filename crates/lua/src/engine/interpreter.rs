//! Script execution and the compiled-script cache.

#![expect(unsafe_code, reason = "hands Lua's state and the host to one call after another")]

use std::{
    panic::resume_unwind,
    ptr::{self, NonNull},
    rc::Rc,
};

use super::{
    c::*,
    run::Run,
    sources::SourceMap,
    state::{CallState, Image},
};
use crate::{Bound, Bounds, Function, Host, Protocol, Stopped, Value};
use bytes::Bytes;

/// Runs scripts, one at a time.
///
/// A script can't see any change that an earlier script made in the interpreter. Create one
/// interpreter for the state machine, and one for each thread that runs read-only scripts.
pub struct Interpreter {
    run: Box<Run>,
    state: *mut lua_State,
    /// Lua's memory with all libraries, before any script is loaded.
    empty: Image,
    /// Maps the source of each cached script to a heap image with the compiled script on the stack.
    compiled: SourceMap<Image>,
    /// Maps the source of each cached library to a heap image with the library loaded, and to the
    /// functions it registered.
    libraries: SourceMap<(Image, Rc<[Function]>)>,
    compiled_bytes: usize,
    /// The memory limits and metering under which the cached entries were compiled. Compilation
    /// might end differently under others, so a change clears the cache. The cost limit may change
    /// freely, because each image records its own cost.
    compiled_bounds: Bounds,
}

/// Maximum memory for compiled scripts. A small script takes 36 KiB.
const COMPILED_BYTES_MAX: usize = 16 << 20;

/// A script or library, with the inputs of one run.
#[derive(Debug, Clone, Copy)]
pub struct Script<'a, T> {
    /// Lua 5.1 source code.
    pub text: &'a [u8],
    /// The contents of the `KEYS` table.
    pub keys: &'a [T],
    /// The contents of the `ARGV` table.
    pub arguments: &'a [T],
    /// Seed of `math.random`. Take the seed from the log entry, so that all replicas use the same
    /// one.
    pub seed: u64,
}

/// The reason why a script didn't return a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The script is invalid or raised an error. The payload is the error reply, starting with its
    /// error code. As in Redis, writes that the script has already made are kept.
    Error(Bytes),
    /// The script exceeded a limit. The caller must undo all of its writes.
    Exceeded(Bound),
    /// The [`Host`] aborted the script. The caller must undo all of its writes.
    Stopped,
}

impl Default for Interpreter {
    fn default() -> Interpreter {
        Interpreter::new()
    }
}

impl Interpreter {
    /// Creates an interpreter.
    ///
    /// # Panics
    ///
    /// If the operating system refuses 8 GiB of address space, or if the arithmetic of this build
    /// differs from that of the other replicas.
    #[expect(clippy::expect_used, reason = "no script is involved")]
    pub fn new() -> Interpreter {
        let run = Box::new(Run::new());
        let opened = CallState::open(&run).expect("the libraries fit the default bounds");
        let state = opened.frame.state;
        let empty = opened.save().expect("Lua without a script is small");
        drop(opened);
        let mut interpreter = Interpreter {
            run,
            state,
            empty,
            compiled: SourceMap::new(),
            libraries: SourceMap::new(),
            compiled_bytes: 0,
            compiled_bounds: Bounds::default(),
        };
        interpreter.check_arithmetic();
        interpreter.clear_cache();
        interpreter
    }

    /// Runs a script. The result depends only on the script, the bounds and the host's replies.
    ///
    /// The call needs up to 512 KiB of stack, plus whatever the host uses.
    ///
    /// # Errors
    ///
    /// Returns a [`Failure`], whose variant tells the caller whether to keep the script's writes.
    ///
    /// # Panics
    ///
    /// Propagates a panic in the host.
    pub fn run<T: AsRef<[u8]>>(
        &mut self,
        script: &Script<'_, T>,
        bounds: Bounds,
        host: &mut dyn Host,
    ) -> Result<Value, Failure> {
        let state = self.load(script.text, bounds)?;
        execute(state, script.seed, bounds, host, |state| state.run(script))
    }

    /// Runs the function `name` from the library whose source is `script.text`. The function always
    /// sees the library's variables as they were just after loading.
    ///
    /// # Errors
    ///
    /// Fails as [`Interpreter::run`] does, and also if the library can't be loaded or doesn't
    /// define the function.
    ///
    /// # Panics
    ///
    /// Propagates a panic in the host.
    pub fn run_function<T: AsRef<[u8]>>(
        &mut self,
        name: &str,
        script: &Script<'_, T>,
        bounds: Bounds,
        host: &mut dyn Host,
    ) -> Result<Value, Failure> {
        let (state, functions) = self.load_library(script.text, bounds)?;
        let number = functions.iter().position(|function| function.name == name);
        let number = number.ok_or(Failure::Error("ERR Function not found".into()))?;
        execute(state, script.seed, bounds, host, |state| state.run_function(number, name, script))
    }

    /// Loads a library, and returns the functions that it registers.
    ///
    /// # Errors
    ///
    /// Returns an error if the library doesn't compile, raises an error while it loads, or exceeds
    /// a bound.
    pub fn functions(&mut self, library: &[u8], bounds: Bounds) -> Result<Rc<[Function]>, Failure> {
        self.load_library(library, bounds).map(|(_, functions)| functions)
    }

    /// Lets the cache refer to `text` instead of its own copy of that script or library, so that
    /// later calls recognize it by its address. This never affects their results or costs.
    ///
    /// The cache keeps `text` alive, so it shouldn't be a part of a much larger buffer.
    pub fn share_source(&mut self, text: &Bytes) {
        self.compiled.share(text);
        self.libraries.share(text);
    }

    /// Returns the cost of the last script, which can slightly exceed [`Bounds::cost_max`].
    pub fn cost(&self) -> u64 {
        self.run.counters().0
    }

    /// Returns the part of the [cost](Self::cost) that an immediate repeat of the last call will be
    /// charged without doing the work, or 0 if its source gets no image. `text` is that source.
    ///
    /// After a successful call, this doesn't depend on what the cache held before.
    pub fn cached_cost(&self, text: &[u8], is_library: bool) -> u64 {
        match is_library {
            true => self.libraries.get(text).map_or(0, |(image, _)| image.cost()),
            false => self.compiled.get(text).map_or(0, Image::cost),
        }
    }

    /// Returns the memory retained between runs for libraries and compiled scripts, in bytes.
    pub fn kept_bytes(&self) -> usize {
        self.empty.bytes() + self.compiled_bytes
    }

    /// Drops all cached scripts and libraries. This never affects the result or cost of a later
    /// call.
    pub fn clear_cache(&mut self) {
        self.compiled = SourceMap::new();
        self.libraries = SourceMap::new();
        self.compiled_bytes = 0;
    }

    /// Compiles a script without running it.
    ///
    /// # Errors
    ///
    /// Fails if the shebang line or the syntax is invalid, or if compilation exceeds a limit.
    pub fn compile(&mut self, text: &[u8], bounds: Bounds) -> Result<(), Failure> {
        self.load(text, bounds).map(drop)
    }

    /// Returns a Lua state with the compiled script on its stack.
    fn load(&mut self, text: &[u8], bounds: Bounds) -> Result<CallState<'_>, Failure> {
        self.begin(bounds);
        if let Some(image) = self.compiled.get(text).filter(|image| image.cost() <= bounds.cost_max) {
            return Ok(CallState::restore(&self.run, self.state, image));
        }
        let mut state = CallState::restore(&self.run, self.state, &self.empty);
        state.compile(text)?;
        if let Some(image) = state.save() {
            self.compiled_bytes += text.len() + image.bytes();
            self.compiled.insert(text, image);
        }
        Ok(state)
    }

    /// Returns a Lua state with the library loaded, along with the library's functions.
    fn load_library(
        &mut self,
        text: &[u8],
        bounds: Bounds,
    ) -> Result<(CallState<'_>, Rc<[Function]>), Failure> {
        self.begin(bounds);
        if let Some((image, functions)) =
            self.libraries.get(text).filter(|(image, _)| image.cost() <= bounds.cost_max)
        {
            return Ok((CallState::restore(&self.run, self.state, image), functions.clone()));
        }
        let mut state = CallState::restore(&self.run, self.state, &self.empty);
        let host: NonNull<dyn Host> = NonNull::<NoData>::dangling();
        self.run.host.set(Some(host));
        let loaded = state.load_library(text);
        pass_on_panic(&self.run);
        let functions: Rc<[Function]> = loaded?.into();
        if let Some(image) = state.save() {
            self.compiled_bytes += text.len() + image.bytes();
            self.libraries.insert(text, (image, functions.clone()));
        }
        Ok((state, functions))
    }

    fn begin(&mut self, bounds: Bounds) {
        let bounds = bounds.for_loading();
        let on_memory = Bounds { cost_max: 0, ..bounds };
        if self.compiled_bounds != on_memory || self.compiled_bytes > COMPILED_BYTES_MAX {
            self.clear_cache();
            self.compiled_bounds = on_memory;
        }
        self.run.begin(bounds);
    }

    /// Checks that Lua's arithmetic doesn't depend on the CPU or the C library. A compiler
    /// flag in `build.rs` ensures the first result. [`power`](super::power) ensures the second:
    /// with glibc's `pow`, the last digit of this result would be 4.
    #[expect(clippy::disallowed_macros, reason = "checks the build")]
    fn check_arithmetic(&mut self) {
        let text = b"return {{double = 5 % 0.1}, {double = 1.1 ^ 4}}";
        let script: Script<'_, &[u8]> = Script { text, keys: &[], arguments: &[], seed: 0 };
        let result = self.run(&script, Bounds::default(), &mut NoData);
        let expected = Value::Array(vec![Value::Double(0.0), Value::Double(1.464_100_000_000_000_6)]);
        assert_eq!(result, Ok(expected), "Lua must be compiled with -ffp-contract=off and use our `pow`");
    }
}

/// Runs a script or function with its host and its seed.
fn execute<'a>(
    mut state: CallState<'a>,
    seed: u64,
    bounds: Bounds,
    host: &mut dyn Host,
    run_script: impl FnOnce(&mut CallState<'a>) -> Result<Value, Failure>,
) -> Result<Value, Failure> {
    let host = ptr::from_mut(host);
    // SAFETY: this only forgets the lifetime. `CallState::drop` removes the host before this
    // function returns.
    let host = unsafe { std::mem::transmute::<*mut dyn Host, *mut (dyn Host + 'static)>(host) };
    let run = state.frame.run;
    run.host.set(NonNull::new(host));
    run.set_bounds(bounds);
    run.random.set(first_random_state(seed));
    let result = run_script(&mut state);
    drop(state);
    pass_on_panic(run);
    result
}

/// Resumes unwinding if a library function or the host panicked.
fn pass_on_panic(run: &Run) {
    if let Some(panic) = run.panic.take() {
        resume_unwind(panic);
    }
}

/// A host for scripts that call no commands, and for libraries that are being loaded.
struct NoData;

impl Host for NoData {
    fn call(&mut self, _: &[&[u8]], _: Protocol) -> Result<Value, Stopped> {
        Err(Stopped)
    }

    fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }
}

/// Spreads a seed over the 48 bits of the generator's state.
fn first_random_state(seed: u64) -> u64 {
    let mixed = (seed ^ seed >> 30).wrapping_add(0x9E37_79B9_7F4A_7C15).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    (mixed ^ mixed >> 27).wrapping_mul(0x94D0_49BB_1331_11EB) >> 16
}

#[cfg(test)]
mod tests;
