//! Pontoon under a seccomp filter, as systemd and container runtimes install one.

use std::{fs, mem::MaybeUninit, process::Command, thread};

use nix::{libc, sys::prctl};
use pontoon_resp::Reply;

use crate::support::{Cluster, proxy::Proxy, run};

/// systemd's group `@resources`, without the calls that only older architectures have.
const RESOURCES: [libc::c_long; 11] = [
    libc::SYS_ioprio_set,
    libc::SYS_mbind,
    libc::SYS_migrate_pages,
    libc::SYS_move_pages,
    libc::SYS_sched_setaffinity,
    libc::SYS_sched_setattr,
    libc::SYS_sched_setparam,
    libc::SYS_sched_setscheduler,
    libc::SYS_set_mempolicy,
    libc::SYS_setpriority,
    // The libc crate lacks this number on some architectures.
    if cfg!(target_arch = "x86_64") { 160 } else { 164 },
];

/// Runs `test` in a thread whose child processes are subject to `action` for these system calls.
fn filtered(calls: &[libc::c_long], action: u32, test: impl FnOnce() + Send) {
    let step =
        |code: u32, skip_if_false, k| libc::sock_filter { code: code as u16, jt: 0, jf: skip_if_false, k };
    let mut steps = vec![step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for call in calls {
        steps.push(step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, *call as u32));
        steps.push(step(libc::BPF_RET, 0, action));
    }
    steps.push(step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW));
    thread::scope(|scope| {
        scope.spawn(|| {
            prctl::set_no_new_privs().unwrap();
            let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
            #[expect(unsafe_code, reason = "the kernel only copies the program")]
            let code = unsafe {
                libc::prctl(
                    libc::PR_SET_SECCOMP,
                    libc::c_ulong::from(libc::SECCOMP_MODE_FILTER),
                    &raw const program,
                )
            };
            assert_eq!(code, 0, "the kernel has seccomp");
            test();
        });
    });
}

/// Starts a proxy that has to raise its limit on open files, and returns the shortest time slice
/// among its threads. Kernels before 6.12 report 0.
fn serve_through_proxy(cluster: &Cluster) -> u64 {
    let mut program = Command::new("sh");
    program.args(["-c", "ulimit -Sn 256; exec \"$@\"", "sh", env!("CARGO_BIN_EXE_pontoon")]);
    let mut proxy = Proxy::start_program(program, cluster, &[]);
    assert_eq!(proxy.connect().ask("SET a b"), Reply::Ok);
    let threads = fs::read_dir(format!("/proc/{}/task", proxy.process.pid())).unwrap();
    let ids = threads.map(|thread| thread.unwrap().file_name().to_str().unwrap().parse().unwrap());
    let shortest_ns = ids.filter_map(time_slice_ns).min().unwrap();
    assert!(proxy.stop().success());
    shortest_ns
}

fn time_slice_ns(thread: libc::pid_t) -> Option<u64> {
    let mut attributes = MaybeUninit::<libc::sched_attr>::zeroed();
    let bytes = size_of_val(&attributes);
    #[expect(unsafe_code, reason = "the kernel writes at most this size, and all fields are integers")]
    unsafe {
        let code = libc::syscall(libc::SYS_sched_getattr, thread, attributes.as_mut_ptr(), bytes, 0);
        (code == 0).then(|| attributes.assume_init().sched_runtime)
    }
}

#[test]
fn a_filter_against_resource_settings_kills_nothing() {
    let refuse = libc::SECCOMP_RET_ERRNO | libc::EPERM.cast_unsigned();
    for action in [libc::SECCOMP_RET_KILL_PROCESS, libc::SECCOMP_RET_TRAP, refuse] {
        filtered(&RESOURCES, action, || {
            let cluster = Cluster::start(1, &[]);
            serve_through_proxy(&cluster);
            run(&["cli", "--servers", &cluster.address(1), "GET", "a"]).expect(0, &["b"]);
            cluster.run(&["backup", cluster.path("backup").to_str().unwrap()]).expect(0, &[]);
        });
    }
}

#[test]
fn the_proxy_keeps_its_short_time_slice_under_a_filter_that_allows_it() {
    let cluster = Cluster::start(1, &[]);
    let unfiltered_ns = serve_through_proxy(&cluster);
    assert!(unfiltered_ns <= 100_000, "{unfiltered_ns} ns");
    filtered(&[libc::SYS_mbind], libc::SECCOMP_RET_KILL_PROCESS, || {
        assert_eq!(serve_through_proxy(&cluster), unfiltered_ns);
    });
}
