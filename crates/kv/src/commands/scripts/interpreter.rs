//! Each thread's Lua interpreter, which holds its compiled scripts.

use std::cell::RefCell;

use pontoon_lua::Interpreter;

use crate::Call;

thread_local! {
    static CURRENT: CompiledScripts = CompiledScripts::default();
}

/// A cache of compiled scripts and libraries, which must never affect a result.
///
/// Every thread has one. A test that runs several replicas on one thread should give each replica
/// its own, or they would all be equally warm.
#[derive(Default)]
pub struct CompiledScripts(RefCell<Option<Box<Interpreter>>>);

impl CompiledScripts {
    /// Runs `work` with this cache in place of the thread's.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let swap = || CURRENT.with(|current| current.0.swap(&self.0));
        swap();
        let result = work();
        swap();
        result
    }
}

/// Bytes of memory that this thread's Lua interpreter retains between scripts.
pub fn interpreter_bytes() -> usize {
    CURRENT.with(|current| current.0.borrow().as_deref().map_or(0, Interpreter::kept_bytes))
}

pub(super) fn with_interpreter<T>(action: impl FnOnce(&mut Interpreter) -> T) -> T {
    CURRENT.with(|current| action(current.0.borrow_mut().get_or_insert_default()))
}

/// Prepares for loading a source, which must not evict one that the request no longer pays for.
pub(super) fn make_room(call: &mut Call) {
    if let Some(sources) = call.sources() {
        with_interpreter(|interpreter| interpreter.make_room(sources.of_request.as_slice()));
    }
}
