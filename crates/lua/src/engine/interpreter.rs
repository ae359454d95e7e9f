//! Runs scripts, and caches compiled scripts.

#![expect(unsafe_code, reason = "hands Lua's state and the host to one call after another")]

use std::{
    collections::BTreeMap,
    panic::resume_unwind,
    ptr::{self, NonNull},
    rc::Rc,
};

use super::{
    c::*,
    run::Run,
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
    /// For the text of each cached script: Lua's memory with the compiled script on the stack.
    ///
    /// A lookup in an ordered map compares the whole text once, which is much quicker than hashing
    /// it. The SHA-1 can't be the key: two texts can share it, and replicas have different caches.
    compiled: BTreeMap<Vec<u8>, Image>,
    /// For the text of each cached library: Lua's memory with the loaded library, and the library's
    /// functions.
    libraries: BTreeMap<Vec<u8>, (Image, Rc<[Function]>)>,
    compiled_bytes: usize,
    /// Bounds on memory under which the scripts and libraries above were compiled. Under other
    /// bounds, compiling them might fail. The bound on cost may differ, because an image has its
    /// cost.
    compiled_bounds: Bounds,
}

/// Maximum memory for compiled scripts. A small script takes 36 KiB.
const COMPILED_BYTES_MAX: usize = 16 << 20;

/// A script or library, with the inputs of one run.
#[derive(Debug, Clone, Copy)]
pub struct Script<'a, T> {
    /// Text in Lua 5.1.
    pub text: &'a [u8],
    /// The table `KEYS`.
    pub keys: &'a [T],
    /// The table `ARGV`.
    pub arguments: &'a [T],
    /// Seed of `math.random`. Take the seed from the log entry, so that all replicas use the same
    /// one.
    pub seed: u64,
}

/// The reason why a script didn't return a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The script is wrong, or has raised an error. The reply is this text, with an error code as
    /// first word. As in Redis, the script's earlier writes stay.
    Error(Bytes),
    /// The script has exceeded a bound. Undo all of its writes.
    Exceeded(Bound),
    /// The [`Host`] has ended the script. Undo all of its writes.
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
    pub fn new() -> Interpreter {
        let run = Box::new(Run::new());
        let opened = CallState::open(&run);
        let state = opened.frame.state;
        let empty = opened.save().expect("Lua without a script is small");
        drop(opened);
        let mut interpreter = Interpreter {
            run,
            state,
            empty,
            compiled: BTreeMap::new(),
            libraries: BTreeMap::new(),
            compiled_bytes: 0,
            compiled_bounds: Bounds::default(),
        };
        interpreter.check_arithmetic();
        interpreter.clear_cache();
        interpreter
    }

    /// Runs a script. The result depends only on the script, the bounds and the host's replies.
    ///
    /// This takes up to 512 KiB of the thread's stack, in addition to the stack that the host
    /// needs.
    ///
    /// # Errors
    ///
    /// Any [`Failure`]. Its variant says whether the script's writes stay.
    ///
    /// # Panics
    ///
    /// If the host does.
    pub fn run<T: AsRef<[u8]>>(
        &mut self,
        script: &Script<'_, T>,
        bounds: Bounds,
        host: &mut dyn Host,
    ) -> Result<Value, Failure> {
        let state = self.load(script.text, bounds)?;
        execute(state, script.seed, bounds, host, |state| state.run(script))
    }

    /// Runs a function of the library whose text is `script.text`. The function sees the library's
    /// variables as they were right after the library was loaded.
    ///
    /// # Errors
    ///
    /// Like [`Interpreter::run`]. The library may also fail to load, or lack the function.
    ///
    /// # Panics
    ///
    /// If the host does.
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
    /// The library doesn't compile, raises an error while it loads, or exceeds a bound.
    pub fn functions(&mut self, library: &[u8], bounds: Bounds) -> Result<Rc<[Function]>, Failure> {
        self.load_library(library, bounds).map(|(_, functions)| functions)
    }

    /// Cost of the last script, up to [`Bounds::cost_max`] and a little more.
    pub fn cost(&self) -> u64 {
        self.run.counters().0
    }

    /// The memory that stays between runs, in bytes: the libraries, and the compiled scripts.
    pub fn kept_bytes(&self) -> usize {
        self.empty.bytes() + self.compiled_bytes
    }

    /// Frees the compiled scripts and libraries. No later result or cost depends on that.
    pub fn clear_cache(&mut self) {
        self.compiled.clear();
        self.libraries.clear();
        self.compiled_bytes = 0;
    }

    /// Checks whether a text is a script, without running it.
    ///
    /// # Errors
    ///
    /// The first line or the syntax is invalid, or compiling exceeds a bound.
    pub fn compile(&mut self, text: &[u8], bounds: Bounds) -> Result<(), Failure> {
        self.load(text, bounds).map(drop)
    }

    /// Returns Lua with the compiled script on its stack.
    fn load(&mut self, text: &[u8], bounds: Bounds) -> Result<CallState<'_>, Failure> {
        self.begin(bounds);
        if let Some(image) = self.compiled.get(text).filter(|image| image.cost() <= bounds.cost_max) {
            return Ok(CallState::restore(&self.run, self.state, image));
        }
        let mut state = CallState::restore(&self.run, self.state, &self.empty);
        state.compile(text)?;
        if let Some(image) = state.save() {
            self.compiled_bytes += text.len() + image.bytes();
            self.compiled.insert(text.to_vec(), image);
        }
        Ok(state)
    }

    /// Returns Lua with the loaded library, and the functions of the library.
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
            self.libraries.insert(text.to_vec(), (image, functions.clone()));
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

/// Continues the panic of a library function or the host, if there was one.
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
mod tests {
    use super::*;

    #[test]
    fn another_bound_on_cost_keeps_the_compiled_scripts() {
        let mut interpreter = Interpreter::new();
        for (cost_max, text) in [(1_000_000, "return 1"), (2_000_000, "return 2")] {
            interpreter.compile(text.as_bytes(), Bounds { cost_max, ..Bounds::default() }).expect("a script");
        }
        assert!(interpreter.compiled.contains_key(&b"return 1"[..]));
    }

    #[test]
    fn a_cached_script_exceeds_the_cost_where_a_new_one_does() {
        let text = "local x = {1, 2, 3} ".repeat(100);
        let (mut new, mut used) = (Interpreter::new(), Interpreter::new());
        used.compile(text.as_bytes(), Bounds::default()).expect("a script");
        let cost = used.cost();
        for cost_max in [0, cost / 2, cost - 1, cost, cost + 1] {
            let bounds = Bounds { cost_max, ..Bounds::default() };
            new.compiled.clear();
            let [new, used] =
                [&mut new, &mut used].map(|lua| (lua.compile(text.as_bytes(), bounds), lua.cost()));
            assert_eq!(new, used, "up to {cost_max}");
            assert!(cost_max > 0 || new.0 == Err(Failure::Exceeded(Bound::Cost)));
        }
    }
}
