package main

import (
	"log"
	"os"
	"strconv"
	"syscall"
	"time"
	"unsafe"
)

// cpuSeconds returns the time that these processes have worked since they started.
func cpuSeconds(pids []string) float64 {
	seconds := 0.0
	for _, text := range pids {
		pid, _ := strconv.Atoi(text)
		clock := ^pid<<3 | 2      // as clock_getcpuclockid(3) computes it; /proc counts only hundredths of a second
		var used syscall.Timespec // stays 0 for a short-lived child of a server
		syscall.Syscall(syscall.SYS_CLOCK_GETTIME, uintptr(clock), uintptr(unsafe.Pointer(&used)), 0)
		seconds += time.Duration(used.Nano()).Seconds()
	}
	return seconds
}

// A cpuSet is the cpu_set_t of sched_setaffinity(2).
type cpuSet [16]uint64

func affinity(call uintptr, thread int, cores *cpuSet) {
	_, _, err := syscall.Syscall(call, uintptr(thread), unsafe.Sizeof(*cores), uintptr(unsafe.Pointer(cores)))
	if err != 0 && err != syscall.ESRCH {
		log.Fatalf("cannot assign cores, of which -own-core needs two: %v", err)
	}
}

func pin(pids []string, cores cpuSet) {
	for _, pid := range pids {
		threads, _ := os.ReadDir("/proc/" + pid + "/task") // a short-lived child has none
		for _, thread := range threads {
			id, _ := strconv.Atoi(thread.Name())
			affinity(syscall.SYS_SCHED_SETAFFINITY, id, &cores)
		}
	}
}

// assignCores gives the leader its own core, or else undoes what an earlier load has assigned.
func assignCores(pids, leaderPids []string, ownCore bool) {
	var shared, own cpuSet
	affinity(syscall.SYS_SCHED_GETAFFINITY, 0, &shared)
	if !ownCore {
		pin(pids, shared)
		return
	}

	first := 0
	for shared[first] == 0 {
		first++
	}
	own[first] = shared[first] & -shared[first] // the lowest bit
	shared[first] -= own[first]

	pin(append([]string{"self"}, pids...), shared)
	pin(leaderPids, own)
}
