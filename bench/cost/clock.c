/* Preloaded into each node by cluster.py. It replaces the clocks by numbers in a file that cluster.py advances, so that
   ticks, heartbeats and checkpoints depend on the load and not on the speed of the machine. A fourth number starts and
   ends the counts of callgrind. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <malloc.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

/* Nanoseconds: the origin of the monotonic clock, the origin of the wall clock, and the time since then. The fourth
   number is odd during a count. */
static volatile int64_t *shared;

static int64_t phase;

void begin_count(void) { CALLGRIND_START_INSTRUMENTATION; CALLGRIND_ZERO_STATS; }
void end_count(void) { CALLGRIND_DUMP_STATS; }
static void wake(int number) {}

__attribute__((constructor)) static void set_up(void) {
    shared = mmap(NULL, 32, PROT_READ, MAP_SHARED, open(getenv("COST_CLOCK"), O_RDONLY | O_CLOEXEC), 0);
    if (shared == MAP_FAILED) abort();
    signal(SIGRTMIN + 3, wake);
}

/* No timer can become due while the clock stands still, so wait for an event, or for the signal from cluster.py. */
int epoll_pwait(int epoll, struct epoll_event *events, int count, int timeout, const sigset_t *mask) {
    if (phase != shared[3]) (phase = shared[3]) % 2 ? begin_count() : end_count();
    return syscall(SYS_epoll_pwait, epoll, events, count, timeout ? -1 : 0, mask, _NSIG / 8);
}

int epoll_wait(int epoll, struct epoll_event *events, int count, int timeout) {
    return epoll_pwait(epoll, events, count, timeout, NULL);
}

int clock_gettime(clockid_t clock, struct timespec *result) {
    if (clock == CLOCK_THREAD_CPUTIME_ID) clock = CLOCK_MONOTONIC; /* or valgrind would slow down the throttled scans */
    int is_wall = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    if (!shared || !(is_wall || clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE))
        return syscall(SYS_clock_gettime, clock, result);
    int64_t now = shared[is_wall] + shared[2];
    result->tv_sec = now / 1000000000;
    result->tv_nsec = now % 1000000000;
    return 0;
}


void *__libc_realloc(void *old, size_t size);

/* Whether a buffer can grow in place depends on what earlier loads have left in the heap. So always count the copy. */
void *realloc(void *old, size_t size) {
    size_t old_size = malloc_usable_size(old);
    if (old_size < 4096 || size <= old_size) return __libc_realloc(old, size);
    void *moved = malloc(size);
    if (moved) {
        memcpy(moved, old, old_size);
        free(old);
    }
    return moved;
}
