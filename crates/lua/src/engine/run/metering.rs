//! The charges and checks that [`Metering::Strict`] adds. With loose metering, they have no effect
//! and never fail, so both kinds share one set of libraries.

use std::borrow::Cow;

use super::{Run, Stop, Stopping};
use crate::{
    Bound, Metering,
    engine::c::lua_setstrict,
    number::{general, small_integer},
};

/// Bytes that can be read or held for one unit of cost.
const BYTES_PER_COST: usize = 16;
/// Reads are charged in batches of this size, because most are only a few bytes long.
const UNPAID_BYTES_MAX: usize = 1024;
/// Allocations are guarded once Lua uses this fraction of the memory limit for loading, which is
/// usually 1 MiB.
const UNGUARDED_DIVISOR: usize = 64;
const QUOTED_BYTES_MAX: usize = 1024;
/// Cost of formatting a number that isn't a small integer.
const FRACTION_COST: usize = 30;

impl Run {
    pub(crate) fn is_strict(&self) -> bool {
        self.bounds.get().metering == Metering::Strict
    }

    pub(super) fn begin_metering(&self) {
        lua_setstrict(self.is_strict().into());
        let bytes_max = self.bounds.get().heap_bytes_max / UNGUARDED_DIVISOR;
        self.unguarded_bytes_max.set(if self.is_strict() { bytes_max } else { usize::MAX });
    }

    /// Charges for work that is free with loose metering.
    pub(crate) fn surcharge(&self, cost: usize) -> Result<(), Stopping> {
        if self.is_strict() { self.charge(cost) } else { Ok(()) }
    }

    /// Aborts the script for a limit that only raises an error with loose metering.
    pub(crate) fn exceed(&self, bound: Bound) -> Result<(), Stopping> {
        if self.is_strict() {
            self.stop(Stop::Bound(bound));
            return Err(Stopping);
        }
        Ok(())
    }

    /// Charges for reading bytes of a string.
    #[inline]
    pub(in crate::engine) fn charge_read(&self, bytes: usize) -> Result<(), Stopping> {
        self.unpaid_bytes.set(self.unpaid_bytes.get() + bytes);
        if self.unpaid_bytes.get() < UNPAID_BYTES_MAX { Ok(()) } else { self.pay_for_reads() }
    }

    #[cold]
    fn pay_for_reads(&self) -> Result<(), Stopping> {
        self.surcharge(self.unpaid_bytes.take() / BYTES_PER_COST)
    }

    /// Admits memory outside of Lua's heap, and counts it until it's [released](Run::release) or
    /// the script ends.
    pub(crate) fn hold(&self, bytes: usize) -> Result<(), Stopping> {
        if self.is_strict() {
            if self.bytes() + bytes > self.bounds.get().heap_bytes_max {
                self.stop(Stop::Bound(Bound::Heap));
                return Err(Stopping);
            }
            self.buffer_resized(0, bytes);
        }
        self.surcharge(bytes / BYTES_PER_COST)
    }

    pub(crate) fn release(&self, bytes: usize) {
        if self.is_strict() {
            self.buffer_resized(bytes, 0);
        }
    }

    /// Whether the allocator must be able to refuse an operation that adds `bytes` to the heap.
    ///
    /// The operation may also double a table or a stack. While the whole heap is small, that can't
    /// take much memory, so typical scripts are spared the time for a guard.
    #[inline]
    pub(in crate::engine) fn needs_guard(&self, bytes: usize) -> bool {
        self.held() + bytes > self.unguarded_bytes_max.get()
    }

    /// Fails if an allocation has exceeded a limit. A loose run continues until its next charge.
    #[inline]
    pub(in crate::engine) fn check_allocation(&self) -> Result<(), Stopping> {
        if self.stopped().is_some() && self.is_strict() { Err(Stopping) } else { Ok(()) }
    }

    /// Whether the allocator keeps granting every request after a library function has failed with
    /// an invalid key. That is a defect of loose metering, but it affects a script's cost.
    pub(in crate::engine) fn grants_all_after_invalid_key(&self) -> bool {
        !self.is_strict()
    }

    /// Converts a name for use in an error message. Messages are copied several times without being
    /// counted, so a long name is truncated.
    #[expect(clippy::disallowed_methods, reason = "the length is limited")]
    pub(crate) fn quote<'t>(&self, name: &'t [u8]) -> Cow<'t, str> {
        let bytes_max = if self.is_strict() { QUOTED_BYTES_MAX } else { usize::MAX };
        String::from_utf8_lossy(name.get(..bytes_max).unwrap_or(name))
    }

    /// Formats a number like C's `%.{precision}g`, and charges for that.
    pub(crate) fn format_general(&self, number: f64, precision: usize) -> Result<String, Stopping> {
        if let Some(integer) = small_integer(number, precision) {
            return Ok(integer.to_string());
        }
        // Exact rounding can take arithmetic with as many bits as the exponent says.
        self.surcharge(FRACTION_COST + libm::frexp(number).1.unsigned_abs() as usize / 8)?;
        Ok(general(number, precision))
    }
}
