#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| pontoon_fuzz::record(pontoon_swarm::fuzz::command(data)));
