//! Per-call counters and settings.
//!
//! Feature level 1 is frozen, and that includes when [`Run::charge`] and [`Run::admit`] are called:
//! even a charge of 0 can move the point at which a script is stopped. Later charges go through
//! [`metering`], which is the only module that knows the level.

#![expect(unsafe_code, reason = "the host and Lua's counter have no lifetimes here")]

mod metering;

use std::{any::Any, cell::Cell, ptr::NonNull};

use super::{c::lua_worked, heap::Heap};
use crate::{Bound, Bounds, Function, Host, Protocol, Stopped, Usage, libraries::json};

/// Cost interval between calls to [`Host::on_usage`]. A script can allocate at most 256 KiB in one
/// interval.
const COST_PER_REPORT: u64 = 16_384;
/// Cost of a block, in addition to its bytes.
const ALLOCATION_COST: usize = 4;
const INTEGER_TEXT_COST: usize = 10;
const FLOAT_TEXT_COST: usize = 80;

/// State of a script call outside of Lua's memory.
///
/// Lua's allocation function and the library functions share this value, so its fields are cells.
pub(crate) struct Run {
    pub(super) heap: Heap,
    bounds: Cell<Bounds>,
    cost: Cell<u64>,
    /// The cost above which [`Run::report`] is due. It never exceeds the bound on cost.
    next_report: Cell<u64>,
    /// Address of Lua's counter of steps inside of long instructions. These steps are part of the
    /// cost.
    worked: *mut usize,
    /// Bytes that library functions have read, but that aren't part of `cost` yet.
    unpaid_bytes: Cell<usize>,
    /// See [`Run::needs_guard`].
    unguarded_bytes_max: Cell<usize>,
    /// Bytes that Lua has requested for its current blocks.
    held: Cell<usize>,
    /// Memory outside of the heap: the reply, and strings that library functions are building.
    buffer_bytes: Cell<usize>,
    stop: Cell<Option<Stop>>,
    /// Whether the allocator must grant every request: see [`native`](super::native).
    pub(super) grants_all: Cell<bool>,
    /// Source and line of the last error. If `error_is_placed` is set, a function is passing on the
    /// error of another function, and `error_place` stays unchanged.
    pub(super) error_place: Cell<Option<Place>>,
    pub(super) error_is_placed: Cell<bool>,
    /// A panic from a library function or the host, held here until Lua has returned.
    pub(super) panic: Cell<Option<Box<dyn Any + Send>>>,
    pub(super) host: Cell<Option<NonNull<dyn Host>>>,
    /// State of `math.random`.
    pub(crate) random: Cell<u64>,
    pub(crate) protocol: Cell<Protocol>,
    pub(crate) json: Cell<json::Settings>,
    /// Functions that the library has registered so far. `None`: no library is being loaded.
    pub(crate) functions: Cell<Option<Vec<Function>>>,
}

/// The reason for aborting a script. Scripts can't catch an abort.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    Bound(Bound),
    Host,
    Panic,
}

/// Signals that the script is being aborted. [`Run::stopped`] returns the reason.
#[derive(Debug)]
pub(crate) struct Stopping;

pub(crate) struct Place {
    pub(crate) source: Vec<u8>,
    pub(crate) line: i32,
}

impl Run {
    pub(super) fn new() -> Run {
        Run {
            heap: Heap::new(),
            bounds: Cell::default(),
            cost: Cell::new(0),
            next_report: Cell::new(0),
            worked: lua_worked(),
            unpaid_bytes: Cell::new(0),
            unguarded_bytes_max: Cell::new(0),
            held: Cell::new(0),
            buffer_bytes: Cell::new(0),
            stop: Cell::new(None),
            grants_all: Cell::new(false),
            error_place: Cell::new(None),
            error_is_placed: Cell::new(false),
            panic: Cell::new(None),
            host: Cell::new(None),
            random: Cell::new(0),
            protocol: Cell::new(Protocol::Resp2),
            json: Cell::default(),
            functions: Cell::default(),
        }
    }

    /// Begins a script call: resets the counters and settings of the previous call.
    pub(super) fn begin(&self, bounds: Bounds) {
        self.set_counters((0, 0));
        self.set_bounds(bounds);
        self.begin_metering();
        self.buffer_bytes.set(0);
        self.stop.set(None);
        self.error_place.set(None);
        self.error_is_placed.set(false);
        self.protocol.set(Protocol::Resp2);
        self.json.set(json::Settings::default());
        self.functions.set(None);
    }

    /// Changes the bounds, and restarts the interval between reports.
    pub(super) fn set_bounds(&self, bounds: Bounds) {
        self.bounds.set(bounds);
        self.next_report.set(bounds.cost_max.min(self.cost_so_far().saturating_add(COST_PER_REPORT)));
    }

    /// Script cost and bytes in use, which are saved with an image of the heap.
    pub(super) fn counters(&self) -> (u64, usize) {
        self.add_cost(0);
        (self.cost.get(), self.held.get())
    }

    pub(super) fn set_counters(&self, (cost, held): (u64, usize)) {
        self.take_worked();
        self.unpaid_bytes.set(0);
        self.cost.set(cost);
        self.held.set(held);
    }

    /// Returns the steps that Lua has counted since the last call of this function.
    fn take_worked(&self) -> usize {
        // SAFETY: the counter belongs to this thread. A run never moves to another thread, and
        // nothing else accesses the counter now.
        unsafe { self.worked.replace(0) }
    }

    fn add_cost(&self, cost: usize) {
        let cost = (cost as u64).saturating_add(self.take_worked() as u64);
        self.cost.set(self.cost.get().saturating_add(cost));
    }

    pub(crate) fn cost_so_far(&self) -> u64 {
        self.counters().0
    }

    pub(crate) fn charge(&self, cost: usize) -> Result<(), Stopping> {
        self.add_cost(cost);
        if self.cost.get() > self.next_report.get() { self.report(0) } else { self.check() }
    }

    /// Enforces the cost limit and reports the script's usage to the host, including `new_bytes`
    /// that are about to be allocated.
    #[inline(never)]
    pub(crate) fn report(&self, new_bytes: usize) -> Result<(), Stopping> {
        let bounds = self.bounds.get();
        self.set_bounds(bounds);
        let usage = Usage { cost: self.cost.get(), heap_bytes: self.bytes() + new_bytes };
        if usage.cost > bounds.cost_max {
            self.stop(Stop::Bound(Bound::Cost));
        }
        self.check()?;
        if self.host.get().is_some() { self.with_host(|host| host.on_usage(usage)) } else { Ok(()) }
    }

    fn bytes(&self) -> usize {
        self.heap.bytes() + self.buffer_bytes.get()
    }

    pub(crate) fn charge_bytes(&self, bytes: usize) -> Result<(), Stopping> {
        self.charge(bytes / 64)
    }

    /// Fails if the script has to end.
    pub(crate) fn check(&self) -> Result<(), Stopping> {
        if self.stop.get().is_some() { Err(Stopping) } else { Ok(()) }
    }

    /// The reason for ending the script, if there is one.
    pub(crate) fn stopped(&self) -> Option<Stop> {
        self.stop.get()
    }

    /// Aborts the script. Only the first reason is kept.
    pub(crate) fn stop(&self, reason: Stop) {
        self.stop.set(self.stop.get().or(Some(reason)));
    }

    /// Charges for a block of `new` bytes, and checks that there is room for it. A block that grows
    /// is copied, so it needs room for both sizes.
    pub(crate) fn admit(&self, new: usize) -> Result<(), Stopping> {
        let bounds = self.bounds.get();
        if new > bounds.block_bytes_max {
            self.stop(Stop::Bound(Bound::Block));
        } else if self.bytes() + new > bounds.heap_bytes_max || self.heap.is_full() {
            self.stop(Stop::Bound(Bound::Heap));
        }
        self.add_cost(ALLOCATION_COST + new / 16);
        if self.cost.get() > self.next_report.get() { self.report(new) } else { self.check() }
    }

    /// Notes that a buffer outside of the heap has changed its size.
    pub(crate) fn buffer_resized(&self, old: usize, new: usize) {
        self.buffer_bytes.set(self.buffer_bytes.get() - old + new);
    }

    /// Notes that one of Lua's blocks has changed its size.
    pub(crate) fn resized(&self, old: usize, new: usize) {
        self.held.set(self.held.get() - old + new);
    }

    /// Calls the host. If the host returns [`Stopped`], ends the script.
    pub(crate) fn with_host<T>(
        &self,
        work: impl FnOnce(&mut dyn Host) -> Result<T, Stopped>,
    ) -> Result<T, Stopping> {
        // The host is taken out, so nothing else can reach it during the call.
        let Some(mut host) = self.host.take() else {
            self.stop(Stop::Host);
            return Err(Stopping);
        };
        // SAFETY: the host is stored here only while the interpreter borrows it.
        let result = work(unsafe { host.as_mut() });
        self.host.set(Some(host));
        result.map_err(|Stopped| {
            self.stop(Stop::Host);
            Stopping
        })
    }

    /// Formats a number as the host does, and charges for that.
    pub(crate) fn format_number(&self, number: f64) -> Result<String, Stopping> {
        let text = self.with_host(|host| Ok(host.format_number(number)))?;
        self.charge(if (number as i64) as f64 == number { INTEGER_TEXT_COST } else { FLOAT_TEXT_COST })?;
        Ok(text)
    }

    pub(crate) fn held(&self) -> usize {
        self.held.get()
    }

    /// Longest string that a library function may build.
    pub(crate) fn block_bytes_max(&self) -> usize {
        self.bounds.get().block_bytes_max
    }
}
