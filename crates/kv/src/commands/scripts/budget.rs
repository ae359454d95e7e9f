//! Charges a script's CPU time and heap to the same budget as the commands it calls.

use bytes::Bytes;
use pontoon_lua::{Bound, Bounds, Usage};

use crate::{Call, CommandError, Failure, FixedLimit};

/// Interpreter cost units per step.
pub(super) const COST_PER_STEP: u64 = 80;
/// A source that saves less doesn't take one of the few places among the discounted sources.
const DISCOUNT_STEPS_MIN: u64 = 16;
/// A script may spend this fraction of `write-steps-max` in Lua itself, so that an endless loop
/// doesn't block the cluster for as long as real work may.
const LUA_STEPS_DIVISOR: u64 = 6;
/// Further steps in Lua that a script earns with each step of its commands.
const LUA_STEPS_PER_COMMAND_STEP: u64 = 4;
/// One string or table may take this fraction of `write-memory-max`, because one pass over it can't
/// be interrupted. The heap of a read gets the same share: reads run beside the writes.
const MEMORY_DIVISOR: usize = 8;

/// The part of a script's cost that has been charged so far.
pub(super) struct Account {
    steps_left_at_start: u64,
    lua_steps: u64,
    compiling: Compiling,
}

/// Who pays the part of a script's cost that the cache saves.
#[derive(Clone, Copy)]
enum Compiling {
    Undiscounted,
    /// This call pays, as the request's first one of its source.
    Charged(u64),
    /// An earlier call of the request has paid.
    Waived(u64),
}

impl Account {
    pub(super) fn open(call: &Call) -> Account {
        Account { steps_left_at_start: call.steps_left(), lua_steps: 0, compiling: Compiling::Undiscounted }
    }

    /// Waives the price of compiling `source` if the request has already paid it.
    pub(super) fn on_loaded(&mut self, call: &mut Call, source: &Bytes, reusable_cost: u64) {
        if call.prices().compiles_once_per_request
            && reusable_cost >= DISCOUNT_STEPS_MIN * COST_PER_STEP
            && let Some(sources) = call.sources()
        {
            self.compiling = match sources.of_request.revisit(source) {
                true => Compiling::Waived(reusable_cost),
                false => Compiling::Charged(reusable_cost),
            };
        }
    }

    /// Ends a call that has stayed within its budget.
    pub(super) fn close(self, call: &mut Call, source: &Bytes) {
        if let Compiling::Charged(cost) = self.compiling
            && let Some(sources) = call.sources()
            && sources.of_entry.revisit(source)
        {
            sources.saved_steps += cost / COST_PER_STEP;
        }
    }

    /// Charges the script's usage since the last call. Fails if the budget is exhausted.
    pub(super) fn update(&mut self, call: &mut Call, usage: Usage) -> Result<(), Failure> {
        call.set_heap_bytes(usage.heap_bytes);
        self.charge(call, usage.cost)?;
        let command_steps = (self.steps_left_at_start - call.steps_left()).saturating_sub(self.lua_steps);
        if self.lua_steps > lua_steps_max(call) + LUA_STEPS_PER_COMMAND_STEP * command_steps {
            return Err(CommandError::SCRIPT_TOO_LONG.into());
        }
        Ok(())
    }

    /// Charges the rest of a script's total cost. The total can also fall, because `collectgarbage`
    /// has a fixed price, and takes back any cost that was reported during the collection.
    pub(super) fn charge(&mut self, call: &mut Call, cost: u64) -> Result<(), Failure> {
        let waived = if let Compiling::Waived(waived) = self.compiling { waived } else { 0 };
        let charged = std::mem::replace(&mut self.lua_steps, cost.saturating_sub(waived) / COST_PER_STEP);
        call.refund(charged.saturating_sub(self.lua_steps));
        call.spend(self.lua_steps.saturating_sub(charged))
    }
}

/// Returns the bounds of a running script. Its [`Account`] usually ends it sooner.
pub(super) fn bounds(call: &Call) -> Bounds {
    let (steps_max, step_limit) = call.steps_max();
    let share_bytes = (call.memory_bytes_max() / MEMORY_DIVISOR).max(Bounds::default().heap_bytes_max);
    Bounds {
        // A script that runs out of this cost has also exceeded its steps.
        cost_max: (step_limit.unwrap_or(steps_max).min(steps_max) + 2) * COST_PER_STEP,
        heap_bytes_max: if call.is_in_log() { call.memory_bytes_max() } else { share_bytes },
        block_bytes_max: share_bytes.max(call.value_bytes_max() + (64 << 10)),
        metering: call.rules().metering,
    }
}

/// Returns the bounds for compiling a script or loading a library, which calls no commands.
pub(super) fn loading_bounds(call: &Call) -> Bounds {
    let bounds = bounds(call);
    Bounds { cost_max: bounds.cost_max.min(lua_steps_max(call) * COST_PER_STEP), ..bounds }
}

pub(super) fn exceeded(bound: Bound) -> CommandError {
    match bound {
        Bound::Cost => CommandError::SCRIPT_TOO_LONG,
        Bound::Heap | Bound::Block => CommandError::TOO_MUCH_MEMORY,
        Bound::PatternDepth => FixedLimit::LuaPattern.error_from(format!("ERR not executed: {bound}")),
    }
}

fn lua_steps_max(call: &Call) -> u64 {
    call.steps_max().0 / LUA_STEPS_DIVISOR
}
