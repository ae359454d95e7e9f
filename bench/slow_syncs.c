// Runs a program whose syncs start after a delay, as on a cloud volume:
//
//     slow_syncs MICROSECONDS PROGRAM [ARGUMENT...]
//
// A preloaded library would miss etcd, because Go makes its system calls directly. So a seccomp
// filter (seccomp_unotify(2)) stops each `fsync` and `fdatasync` until a child process lets it
// continue. The program keeps this process's id, and concurrent syncs wait concurrently.

#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { SECOND_NS = 1000000000, WAITING_MAX = 1024 };

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * SECOND_NS + now.tv_nsec;
}

// Returns a descriptor that receives the syncs of this process and its descendants.
static int intercept_syncs(void) {
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1L, 0L, 0L, 0L)) err(1, "prctl");
    int syncs = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &filter);
    if (syncs < 0) err(1, "seccomp");
    return syncs;
}

// A sync is gone if a signal has interrupted it. It's then reported again.
static int exchange(int syncs, unsigned long request, void *argument) {
    int result = ioctl(syncs, request, argument);
    if (result && errno != ENOENT) err(1, "ioctl");
    return result;
}

static _Noreturn void delay_syncs(int syncs, int64_t delay_ns) {
    static struct {
        uint64_t id;
        int64_t due_ns;
    } waiting[WAITING_MAX];
    // As in delay.c, these keep the delay accurate on a busy machine.
    prctl(PR_SET_TIMERSLACK, 1L);
    sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1});
    for (size_t first = 0, end = 0;;) {
        int64_t wait_ns = first < end ? waiting[first % WAITING_MAX].due_ns - now_ns() : SECOND_NS;
        if (wait_ns <= 0) {
            struct seccomp_notif_resp go = {.id = waiting[first++ % WAITING_MAX].id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
            exchange(syncs, SECCOMP_IOCTL_NOTIF_SEND, &go);
            continue;
        }
        struct timespec timeout = {wait_ns / SECOND_NS, wait_ns % SECOND_NS};
        struct seccomp_notif sync = {0};
        if (ppoll(&(struct pollfd){syncs, POLLIN, 0}, 1, &timeout, NULL) <= 0) continue;
        if (exchange(syncs, SECCOMP_IOCTL_NOTIF_RECV, &sync)) continue;
        if (end - first == WAITING_MAX) errx(1, "too many concurrent syncs");
        waiting[end % WAITING_MAX].id = sync.id;
        waiting[end++ % WAITING_MAX].due_ns = now_ns() + delay_ns;
    }
}

int main(int argc, char **argv) {
    if (argc < 3) errx(2, "usage: slow_syncs MICROSECONDS PROGRAM [ARGUMENT...]");
    int syncs = intercept_syncs();
    pid_t parent = getpid(), child = fork();
    if (child < 0) err(1, "fork");
    if (child == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        if (getppid() != parent) return 0;
        delay_syncs(syncs, atol(argv[1]) * 1000);
    }
    execvp(argv[2], argv + 2);
    err(1, "%s", argv[2]);
}
