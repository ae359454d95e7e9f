//! Counts instructions with Valgrind's callgrind tool.

use std::{
    env, fs,
    path::PathBuf,
    process::{Command, Stdio},
};

/// Makes glibc use the SSE2 versions of `memcpy` and `memcmp` on every CPU.
const GLIBC_TUNABLES: &str = "glibc.cpu.hwcaps=-AVX2,-AVX_Fast_Unaligned_Load,-ERMS,-SSSE3,-SSE4_1,-SSE4_2";

/// Client requests, as in `callgrind.h`.
const TOGGLE_COLLECT: u64 = 0x4354_0002;
const START_INSTRUMENTATION: u64 = 0x4354_0004;

/// Runs a workload in a process of its own, and returns its instructions per operation.
pub(crate) fn count(workload: &str) -> u64 {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet", "--instr-atstart=no", "--collect-atstart=no"])
        .arg(format!("--callgrind-out-file={}", profile(workload).display()))
        .arg(program())
        .args(["--run", workload])
        .env("GLIBC_TUNABLES", GLIBC_TUNABLES)
        .stderr(Stdio::inherit())
        .output()
        .expect("valgrind is installed");
    assert!(output.status.success(), "the workload {workload} has failed");
    let operations: u64 = String::from_utf8_lossy(&output.stdout).trim().parse().expect("a number");
    let profile = fs::read_to_string(profile(workload)).expect("callgrind has written a profile");
    let total = profile.lines().find_map(|line| line.strip_prefix("totals: ")?.parse::<u64>().ok());
    total.filter(|total| *total > 0).expect("callgrind has counted, which needs x86-64") / operations
}

/// The file with a workload's instructions by function.
pub(crate) fn profile(workload: &str) -> PathBuf {
    program().with_file_name(format!("{workload}.callgrind"))
}

fn program() -> PathBuf {
    env::current_exe().expect("the program has a path")
}

/// Ends the setup phase, which isn't counted and runs several times faster.
pub(crate) fn start() {
    request(START_INSTRUMENTATION);
}

/// Counts the instructions of `work`, but not those of other threads in the meantime.
pub(crate) fn counted<T>(work: impl FnOnce() -> T) -> T {
    request(TOGGLE_COLLECT);
    let result = work();
    request(TOGGLE_COLLECT);
    result
}

/// Sends a client request. The crates for this need Valgrind's headers and libclang to compile.
#[cfg(target_arch = "x86_64")]
#[allow(unsafe_code, reason = "Valgrind recognizes a sequence of instructions")]
fn request(code: u64) {
    let arguments = [code, 0, 0, 0, 0, 0];
    // SAFETY: the rotations add up to 128 bits, so only the flags change. Valgrind reads the
    // arguments, and writes its result to `rdx`.
    unsafe {
        std::arch::asm!(
            "rol rdi, 3", "rol rdi, 13", "rol rdi, 61", "rol rdi, 51", "xchg rbx, rbx",
            in("rax") arguments.as_ptr(),
            inout("rdx") 0_u64 => _,
        );
    }
}

#[cfg(not(target_arch = "x86_64"))]
fn request(_code: u64) {}
