/* A thread that writes to a file and syncs it without taking the GIL.

   It performs one write at a time and signals completion on an eventfd; disk_take returns the
   result. The data is copied, so the caller's buffer is not accessed after disk_write returns. */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <math.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* `disk_thread.py` ignores a library with a different interface version. */
#define INTERFACE 2

enum { IDLE, PENDING, FINISHED };

struct disk {
    pthread_mutex_t lock;
    pthread_cond_t wakeup;
    int event;
    int closed; /* makes the thread exit and free this struct */
    int state;

    int file;
    int has_links;
    int64_t offset;
    char *data;
    size_t size, capacity;

    int error;
    double seconds;
};

static double now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec + (double)time.tv_nsec * 1e-9;
}

static void release(struct disk *disk)
{
    if (disk->event >= 0)
        close(disk->event);
    free(disk->data);
    pthread_cond_destroy(&disk->wakeup);
    pthread_mutex_destroy(&disk->lock);
    free(disk);
}

/* Return whether a file has lost its last name.

   Request only the link count. Once a file's timestamps have been read, Linux 6.13 and later update
   them on the next write, and the following sync may then have to write the inode as well. */
static int is_deleted(int file)
{
#ifdef STATX_NLINK
    struct statx links;
    if (statx(file, "", AT_EMPTY_PATH, STATX_NLINK, &links) == 0 && links.stx_mask & STATX_NLINK)
        return links.stx_nlink == 0;
#endif
    struct stat found;
    return fstat(file, &found) == 0 && found.st_nlink == 0;
}

/* Write and sync. Return 0 or an errno. Retry short or interrupted calls, never failed ones. */
static int write_durably(const struct disk *disk)
{
    size_t written = 0;
    while (written < disk->size) {
        ssize_t more = pwrite(disk->file, disk->data + written, disk->size - written,
                              disk->offset + (int64_t)written);
        if (more < 0 && errno == EINTR)
            continue;
        if (more <= 0)
            return more < 0 ? errno : EIO;
        written += (size_t)more;
    }
    while (fdatasync(disk->file) < 0)
        if (errno != EINTR)
            return errno;
    return disk->has_links && is_deleted(disk->file) ? ENOENT : 0;
}

/* Request a short time slice for this thread. Linux 6.12 and later then let it preempt a busy
   thread when it wakes. Its priority and its share of the CPU stay the same.

   A seccomp filter may kill the process for this call, so it is skipped under any filter. */
static void shorten_time_slice(void)
{
#if defined SYS_sched_getattr && defined SYS_sched_setattr
    struct {
        uint32_t size, policy;
        uint64_t flags;
        int32_t nice;
        uint32_t priority;
        uint64_t runtime, deadline, period;
    } attributes;
    if (prctl(PR_GET_SECCOMP, 0, 0, 0, 0) == 0 &&
        syscall(SYS_sched_getattr, 0, &attributes, sizeof attributes, 0) == 0 &&
        attributes.policy == SCHED_OTHER) {
        attributes.runtime = 100 * 1000; /* nanoseconds; the minimum */
        syscall(SYS_sched_setattr, 0, &attributes, 0);
    }
#endif
}

static void *run(void *argument)
{
    struct disk *disk = argument;
    shorten_time_slice();
    pthread_mutex_lock(&disk->lock);
    while (!disk->closed) {
        if (disk->state != PENDING) {
            pthread_cond_wait(&disk->wakeup, &disk->lock);
            continue;
        }
        pthread_mutex_unlock(&disk->lock);
        double began = now();
        int error = write_durably(disk);
        double seconds = now() - began;
        pthread_mutex_lock(&disk->lock);
        disk->error = error;
        disk->seconds = seconds;
        disk->state = FINISHED;
        /* Wake the event loop only after unlocking, or it would block on the lock at once. */
        pthread_mutex_unlock(&disk->lock);
        uint64_t one = 1;
        while (write(disk->event, &one, sizeof one) < 0 && errno == EINTR)
            ;
        pthread_mutex_lock(&disk->lock);
    }
    pthread_mutex_unlock(&disk->lock);
    release(disk);
    return NULL;
}

/* Start the thread with all signals blocked, so that they reach the program's own threads. */
static int start(struct disk *disk)
{
    sigset_t all, before;
    pthread_attr_t attributes;
    pthread_t thread;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    pthread_attr_init(&attributes);
    pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
    pthread_attr_setstacksize(&attributes, 256 * 1024);
    int error = pthread_create(&thread, &attributes, run, disk);
    pthread_attr_destroy(&attributes);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    return error;
}

int disk_interface(void)
{
    return INTERFACE;
}

/* Create a disk thread. Return NULL if descriptors, memory or threads are exhausted. */
struct disk *disk_new(void)
{
    struct disk *disk = calloc(1, sizeof *disk);
    if (disk == NULL)
        return NULL;
    pthread_mutex_init(&disk->lock, NULL);
    pthread_cond_init(&disk->wakeup, NULL);
    disk->event = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
    if (disk->event < 0 || start(disk)) {
        release(disk);
        return NULL;
    }
    return disk;
}

int disk_event(const struct disk *disk)
{
    return disk->event;
}

/* Start a write. Return 0, or an errno if the write was not started. */
int disk_write(struct disk *disk, int file, int has_links, const char *data, size_t size,
               int64_t offset)
{
    int error = 0;
    pthread_mutex_lock(&disk->lock);
    if (disk->state != IDLE || disk->closed) {
        error = EBUSY;
    } else if (size > disk->capacity) {
        char *larger = realloc(disk->data, size);
        if (larger == NULL) {
            error = ENOMEM;
        } else {
            disk->data = larger;
            disk->capacity = size;
        }
    }
    if (!error) {
        memcpy(disk->data, data, size);
        disk->file = file;
        disk->has_links = has_links;
        disk->offset = offset;
        disk->size = size;
        disk->state = PENDING;
    }
    pthread_mutex_unlock(&disk->lock);
    if (!error)
        pthread_cond_signal(&disk->wakeup);
    return error;
}

/* Return the duration of the finished write in seconds, or its negated errno. Return NaN if no
   write has finished: a file system can fail with any errno, so none is free to mean that. */
double disk_take(struct disk *disk)
{
    uint64_t count;
    double result = NAN;
    pthread_mutex_lock(&disk->lock);
    /* A result is taken only together with its event, so that no stale event remains. */
    if (disk->state == FINISHED && read(disk->event, &count, sizeof count) > 0) {
        result = disk->error ? (double)-disk->error : disk->seconds;
        disk->state = IDLE;
    }
    pthread_mutex_unlock(&disk->lock);
    return result;
}

/* Stop the thread. A write in flight finishes, but its result is discarded. */
void disk_close(struct disk *disk)
{
    pthread_mutex_lock(&disk->lock);
    disk->closed = 1;
    pthread_cond_signal(&disk->wakeup);
    pthread_mutex_unlock(&disk->lock);
}
