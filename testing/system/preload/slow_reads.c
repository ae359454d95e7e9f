// A library for LD_PRELOAD that delays each random read while the file $SLOW_READS_FILE exists.

#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int file, void *buffer, size_t length, off_t offset) {
    if (access(getenv("SLOW_READS_FILE"), F_OK) == 0) usleep(500);
    return syscall(SYS_pread64, file, buffer, length, offset);
}
