//! Script execution and the compiled-script cache.

#![expect(unsafe_code, reason = "hands Lua's state and the host to one call after another")]

use std::{
    mem,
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
use crate::{Bound, Bounds, Function, Host, Protocol, Stopped, Value, mutants};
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
    /// Like `empty`, with only the functions of feature level 1.
    empty_if_loose: Image,
    scripts: SourceMap<Compiled>,
    libraries: SourceMap<Compiled>,
    compiled_bytes: usize,
    /// The memory limits and metering under which the cached entries were compiled. Compilation
    /// might end differently under others, so a change clears the cache. The cost limit may change
    /// freely, because each image records its own cost.
    compiled_bounds: Bounds,
}

/// A cached script or library.
struct Compiled {
    /// The heap with the library loaded, or with the compiled script on the stack.
    image: Image,
    /// The functions that a library has registered.
    functions: Rc<[Function]>,
}

#[derive(Clone, Copy)]
enum SourceKind {
    Script,
    Library,
}

/// A script or library that is ready to run.
struct Loaded<'a> {
    state: CallState<'a>,
    functions: Rc<[Function]>,
    /// See [`Host::on_loaded`].
    reusable_cost: u64,
}

/// Maximum memory for compiled scripts. A small script takes 36 KiB.
const COMPILED_BYTES_MAX: usize = 16 << 20;
/// Any call may hash a script's source: `EVAL` to find its record, and an error to name the script.
const HASHED_BYTES_PER_COST: u64 = 8;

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
        let empty_if_loose = opened.save().expect("Lua without a script is small");
        drop(opened);
        let mut opened = CallState::restore(&run, state, &empty_if_loose);
        opened.add_level_2().expect("the libraries fit the default bounds");
        let empty = opened.save().expect("Lua without a script is small");
        drop(opened);
        let mut interpreter = Interpreter {
            run,
            state,
            empty,
            empty_if_loose,
            scripts: SourceMap::new(),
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
        let loaded = self.load(SourceKind::Script, script.text, bounds)?;
        execute(loaded, script.seed, bounds, host, |state| state.run(script))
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
        let loaded = self.load(SourceKind::Library, script.text, bounds)?;
        let number = loaded.functions.iter().position(|function| function.name == name);
        let number = number.ok_or(Failure::Error("ERR Function not found".into()))?;
        execute(loaded, script.seed, bounds, host, |state| state.run_function(number, name, script))
    }

    /// Loads a library, and returns the functions that it registers.
    ///
    /// # Errors
    ///
    /// Returns an error if the library doesn't compile, raises an error while it loads, or exceeds
    /// a bound.
    pub fn functions(&mut self, library: &[u8], bounds: Bounds) -> Result<Rc<[Function]>, Failure> {
        self.load(SourceKind::Library, library, bounds).map(|loaded| loaded.functions)
    }

    /// Lets the cache refer to `text` instead of its own copy of that script or library, so that
    /// later calls recognize it by its address. This never affects their results or costs.
    ///
    /// The cache keeps `text` alive, so it shouldn't be a part of a much larger buffer.
    pub fn share_source(&mut self, text: &Bytes) {
        self.scripts.share(text);
        self.libraries.share(text);
    }

    /// Returns the cost of the last script, which can slightly exceed [`Bounds::cost_max`].
    pub fn cost(&self) -> u64 {
        self.run.counters().0
    }

    /// Returns the memory retained between runs for libraries and compiled scripts, in bytes.
    /// The standard libraries count once, as in Redis, although each level has its own copy.
    pub fn kept_bytes(&self) -> usize {
        self.empty.bytes() + self.compiled_bytes
    }

    /// Drops all cached scripts and libraries. This never affects the result or cost of a later
    /// call.
    pub fn clear_cache(&mut self) {
        self.scripts = SourceMap::new();
        self.libraries = SourceMap::new();
        self.compiled_bytes = 0;
    }

    /// If the cache is full, drops all sources except `kept`. The next call would otherwise drop
    /// them all. There is always room for eight sources of up to 512 KiB.
    pub fn make_room(&mut self, kept: &[Bytes]) {
        if self.compiled_bytes <= COMPILED_BYTES_MAX {
            return;
        }
        self.compiled_bytes = 0;
        for cache in [&mut self.scripts, &mut self.libraries] {
            let full = mem::replace(cache, SourceMap::new());
            for text in kept {
                if let Some(compiled) = full.get(text) {
                    self.compiled_bytes += text.len() + compiled.image.bytes();
                    cache.insert(text, compiled);
                }
            }
        }
    }

    /// Compiles a script without running it.
    ///
    /// # Errors
    ///
    /// Fails if the shebang line or the syntax is invalid, or if compilation exceeds a limit.
    pub fn compile(&mut self, text: &[u8], bounds: Bounds) -> Result<(), Failure> {
        self.load(SourceKind::Script, text, bounds).map(drop)
    }

    /// Prepares a call. If the source has an image that fits the bounds, the call starts from that
    /// image even if it was just compiled, because loading leaves traces outside of the heap. For
    /// example, its last garbage collection is free, but can still stop the run.
    fn load(&mut self, kind: SourceKind, text: &[u8], bounds: Bounds) -> Result<Loaded<'_>, Failure> {
        self.begin(bounds);
        let cache = match kind {
            SourceKind::Script => &mut self.scripts,
            SourceKind::Library => &mut self.libraries,
        };
        let fits = |image: &Image| image.cost() <= bounds.cost_max;
        let compiled = match cache.get(text) {
            Some(compiled) if fits(&compiled.image) => compiled,
            _ => {
                let empty = if self.run.is_strict() { &self.empty } else { &self.empty_if_loose };
                let mut state = CallState::restore(&self.run, self.state, empty);
                let functions = load_source(&mut state, kind, text)?;
                let Some(image) = state.save().filter(fits) else {
                    // No replica can use an image for this call, so they all get here.
                    return Ok(Loaded { state, functions, reusable_cost: 0 });
                };
                drop(state);
                if !mutants::loading_leaves_traces() {
                    self.run.begin(bounds.for_loading());
                }
                self.compiled_bytes += text.len() + image.bytes();
                cache.insert(text, Compiled { image, functions })
            }
        };
        let hashing_cost = match kind {
            SourceKind::Script => text.len() as u64 / HASHED_BYTES_PER_COST,
            SourceKind::Library => 0,
        };
        Ok(Loaded {
            state: CallState::restore(&self.run, self.state, &compiled.image),
            functions: compiled.functions.clone(),
            reusable_cost: compiled.image.reusable_cost().saturating_sub(hashing_cost),
        })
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

/// Compiles a script, or loads a library and returns its functions.
fn load_source(state: &mut CallState<'_>, kind: SourceKind, text: &[u8]) -> Result<Rc<[Function]>, Failure> {
    match kind {
        SourceKind::Script => state.compile(text).map(|()| Rc::default()),
        SourceKind::Library => {
            let host: NonNull<dyn Host> = NonNull::<NoData>::dangling();
            state.frame.run.host.set(Some(host));
            let functions = state.load_library(text);
            pass_on_panic(state.frame.run);
            functions.map(Rc::from)
        }
    }
}

/// Runs a script or function with its host and its seed.
fn execute<'a>(
    Loaded { mut state, reusable_cost, .. }: Loaded<'a>,
    seed: u64,
    bounds: Bounds,
    host: &mut dyn Host,
    run_script: impl FnOnce(&mut CallState<'a>) -> Result<Value, Failure>,
) -> Result<Value, Failure> {
    host.on_loaded(reusable_cost);
    let host = ptr::from_mut(host);
    // SAFETY: this only forgets the lifetime. `CallState::drop` removes the host before this
    // function returns.
    let host = unsafe { mem::transmute::<*mut dyn Host, *mut (dyn Host + 'static)>(host) };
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
