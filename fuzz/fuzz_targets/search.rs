#![no_main]

#[path = "../../crates/search/tests/mutations/target.rs"]
mod target;

libfuzzer_sys::fuzz_target!(|data: &[u8]| target::check(data));
