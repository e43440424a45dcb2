// slow_syncs MICROSECONDS COMMAND...: runs the command, and delays each sync of it and of its children.
//
// A seccomp filter reports each fsync and fdatasync to a supervisor process, which lets the call continue after the
// delay. Unlike LD_PRELOAD, this also works for Go programs. NATS writes some files by opening them with O_SYNC for one
// write, so such an open counts as a sync. The delays of different threads overlap, as on a network disk.
// Needs root and Linux 5.19.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// A thread waits in at most one call, so CALLS_MAX only has to exceed the number of threads.
enum { CALLS_MAX = 4096, SECOND_NS = 1000000000 };

static long now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND_NS + now.tv_nsec;
}

// Returns the descriptor on which the syncs are reported.
static int intercept_syncs(void) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 5, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 4, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_openat, 0, 2),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[2])),
        BPF_JUMP(BPF_JMP | BPF_JSET | BPF_K, O_DSYNC, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV | SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    return syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
}

// Delays the reported calls until the process behind the pidfd `command` exits.
static void supervise(int reports, int command, long delay_ns) {
    static struct { __u64 id; long due_ns; } calls[CALLS_MAX];
    for (unsigned first = 0, end = 0;;) {
        long left_ns = calls[first % CALLS_MAX].due_ns - now_ns();
        if (first != end && left_ns <= 0) {
            struct seccomp_notif_resp response = {.id = calls[first++ % CALLS_MAX].id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
            ioctl(reports, SECCOMP_IOCTL_NOTIF_SEND, &response);
            continue;
        }
        struct timespec timeout = {left_ns / SECOND_NS, left_ns % SECOND_NS};
        struct pollfd polled[] = {{reports, POLLIN, 0}, {command, POLLIN, 0}};
        ppoll(polled, 2, first == end ? NULL : &timeout, NULL);
        if (polled[1].revents) return;
        struct seccomp_notif call = {0};
        if (polled[0].revents & POLLIN && ioctl(reports, SECCOMP_IOCTL_NOTIF_RECV, &call) == 0) {
            calls[end % CALLS_MAX].id = call.id;
            calls[end++ % CALLS_MAX].due_ns = now_ns() + delay_ns;
        }
    }
}

int main(int count, char **arguments) {
    if (count < 3) errx(2, "usage: slow_syncs MICROSECONDS COMMAND...");
    int reports = intercept_syncs(), command = syscall(SYS_pidfd_open, getpid(), 0);
    if (reports < 0 || command < 0) err(1, "syncs cannot be delayed: run as root, on Linux 5.19 or newer");
    pid_t supervisor = fork();
    if (supervisor < 0) err(1, "fork");
    if (supervisor) {
        execvp(arguments[2], arguments + 2);
        err(1, "%s", arguments[2]);
    }
    setsid(); // the benchmarks count the CPU time of the command's session
    prctl(PR_SET_TIMERSLACK, 1);
    setpriority(PRIO_PROCESS, 0, -10);
    supervise(reports, command, 1000 * atol(arguments[1]));
}
