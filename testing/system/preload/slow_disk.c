// A library for LD_PRELOAD that delays the disk operations of a server, whose data is in $SLOW_DISK.
//
// The files $SLOW_DISK.log-syncs, $SLOW_DISK.state-syncs and $SLOW_DISK.state-reads each hold a
// delay in microseconds. They may appear while the server runs.

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_in(int file, const char *directory) {
    char link[64], prefix[PATH_MAX], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    snprintf(prefix, sizeof prefix, "%s/%s", getenv("SLOW_DISK"), directory);
    return readlink(link, path, sizeof path - 1) > 0 && strncmp(path, prefix, strlen(prefix)) == 0;
}

static void delay(int file, const char *directory, const char *operations) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s.%s-%s", getenv("SLOW_DISK"), directory, operations);
    FILE *setting = fopen(path, "re");
    if (!setting) return;
    unsigned delay_us;
    if (fscanf(setting, "%u", &delay_us) == 1 && is_in(file, directory)) usleep(delay_us);
    fclose(setting);
}

static int sync_slowly(long call, int file) {
    delay(file, "log", "syncs");
    delay(file, "state", "syncs");
    return syscall(call, file);
}

int fsync(int file) { return sync_slowly(SYS_fsync, file); }

int fdatasync(int file) { return sync_slowly(SYS_fdatasync, file); }

ssize_t pread64(int file, void *buffer, size_t length, off_t offset) {
    delay(file, "state", "reads");
    return syscall(SYS_pread64, file, buffer, length, offset);
}
