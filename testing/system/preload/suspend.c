// A library for LD_PRELOAD that shows the clocks after an hour's suspend, once $RESUMED_FILE exists.

#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// Only the uptime notices the file, so that a thread sees both clocks jump together.
static __thread int has_resumed;

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time), error = errno;
    if (clock == CLOCK_BOOTTIME) has_resumed = access(getenv("RESUMED_FILE"), F_OK) == 0;
    if (has_resumed && (clock == CLOCK_REALTIME || clock == CLOCK_BOOTTIME)) time->tv_sec += 3600;
    errno = error;
    return result;
}
