//! The operator `^` of scripts.
//!
//! Lua calls C's `pow`. The last digit of the result depends on the C library and the CPU, so
//! this program exports its own `pow`. The linker prefers this function to that of the C library.
//! [`Interpreter::new`](crate::Interpreter::new) checks that.

#[expect(unsafe_code, reason = "the function keeps the meaning that every caller of `pow` expects")]
#[unsafe(no_mangle)]
extern "C" fn pow(base: f64, exponent: f64) -> f64 {
    libm::pow(base, exponent)
}
