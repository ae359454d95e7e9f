//! A deterministic implementation of Lua's `^` operator.
//!
//! Lua calls C's `pow`, whose last digit varies with the C library and the CPU. The binary
//! therefore exports its own `pow`, which the linker prefers over the C library's.
//! [`Interpreter::new`](crate::Interpreter::new) verifies that the override is in effect.

#[expect(unsafe_code, reason = "the function keeps the meaning that every caller of `pow` expects")]
#[unsafe(no_mangle)]
extern "C" fn pow(base: f64, exponent: f64) -> f64 {
    libm::pow(base, exponent)
}
