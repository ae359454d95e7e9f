//! `table.sort`, based on Lua 5.1's `ltablib.c`.
//!
//! A script can observe the sequence of comparisons and the final order of equal elements, so this
//! quicksort takes exactly the same steps as Lua's. The pivot is the median of the first, middle
//! and last elements.

use crate::engine::{Error, Frame, Returned};

/// Cost of comparing two elements and moving them.
const COMPARISON_COST: usize = 8;

pub(super) fn sort(frame: &mut Frame<'_>) -> Returned {
    frame.table_to_change(1)?;
    let length = frame.length(1) as i32;
    if !frame.is_absent(2) {
        frame.function(2)?;
    }
    if !frame.reserve(40) {
        return Err("stack overflow ()".into());
    }
    sort_range(frame, 1, length)?;
    Ok(0)
}

fn sort_range(frame: &mut Frame<'_>, mut low: i32, mut high: i32) -> Result<(), Error> {
    while low < high {
        order(frame, low, high)?;
        if high - low == 1 {
            break;
        }
        let middle = low + (high - low) / 2;
        if !order(frame, low, middle)? {
            order(frame, middle, high)?;
        }
        if high - low == 2 {
            break;
        }
        frame.get_index(1, middle)?;
        frame.push_copy(-1)?;
        frame.get_index(1, high - 1)?;
        set_two(frame, middle, high - 1)?;
        let middle = partition(frame, low, high)?;
        // The smaller part is sorted by recursion, so the stack stays small.
        if middle - low < high - middle {
            sort_range(frame, low, middle - 1)?;
            low = middle + 1;
        } else {
            sort_range(frame, middle + 1, high)?;
            high = middle - 1;
        }
    }
    Ok(())
}

/// Swaps two elements if the second is less than the first. Returns whether they were swapped.
fn order(frame: &mut Frame<'_>, first: i32, second: i32) -> Result<bool, Error> {
    frame.get_index(1, first)?;
    frame.get_index(1, second)?;
    let swap = is_less(frame, -1, -2)?;
    if swap {
        set_two(frame, first, second)?;
    } else {
        frame.pop(2);
    }
    Ok(swap)
}

/// Pops two values. Stores the top value at the index `first`, and the other value at `second`.
fn set_two(frame: &mut Frame<'_>, first: i32, second: i32) -> Result<(), Error> {
    frame.set_index(1, first)?;
    frame.set_index(1, second)
}

/// Moves lower elements before the pivot, and higher elements behind it. The pivot is on top of the
/// stack and at `high - 1`. Returns the pivot's new index.
fn partition(frame: &mut Frame<'_>, low: i32, high: i32) -> Result<i32, Error> {
    let (mut left, mut right) = (low, high - 1);
    loop {
        loop {
            left += 1;
            frame.get_index(1, left)?;
            if !is_less(frame, -1, -2)? {
                break;
            }
            if left > high {
                return Err("invalid order function for sorting".into());
            }
            frame.pop(1);
        }
        loop {
            right -= 1;
            frame.get_index(1, right)?;
            if !is_less(frame, -3, -1)? {
                break;
            }
            if right < low {
                return Err("invalid order function for sorting".into());
            }
            frame.pop(1);
        }
        if right < left {
            frame.pop(3);
            break;
        }
        set_two(frame, left, right)?;
    }
    frame.get_index(1, high - 1)?;
    frame.get_index(1, left)?;
    set_two(frame, high - 1, left)?;
    Ok(left)
}

fn is_less(frame: &mut Frame<'_>, a: i32, b: i32) -> Result<bool, Error> {
    frame.run.charge(COMPARISON_COST)?;
    if frame.is_absent(2) {
        return frame.is_less(a, b);
    }
    frame.push_copy(2)?;
    frame.push_copy(a - 1)?;
    frame.push_copy(b - 2)?;
    frame.call(2, 1)?;
    let less = frame.is_true(-1);
    frame.pop(1);
    Ok(less)
}
