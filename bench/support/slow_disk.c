/* Makes each fsync and fdatasync take longer. slow_disk.py compiles and preloads this library. */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* The file exists only during a check, so nothing is written during a measurement. */
static void record(void) {
    const char *path = getenv("BENCH_SYNC_RECORDS");
    int file = path ? open(path, O_WRONLY | O_APPEND | O_CLOEXEC) : -1;
    if (file >= 0) {
        dprintf(file, "%d %d\n", getpid(), getppid());
        close(file);
    }
}

static int delayed(long call, int file) {
    struct timespec left = {DELAY_NANOSECONDS / 1000000000, DELAY_NANOSECONDS % 1000000000};
    int former = errno;
    while (nanosleep(&left, &left) < 0 && errno == EINTR)
        continue;
    record();
    errno = former;
    return syscall(call, file);
}

int fsync(int file) { return delayed(SYS_fsync, file); }

int fdatasync(int file) { return delayed(SYS_fdatasync, file); }
