/* A library for LD_PRELOAD that keeps libfaketime away from clock_nanosleep. See machines.py.
 *
 * libfaketime 0.9.10 treats a deadline on the monotonic clock as one on the wall clock, so Python's
 * time.sleep() fails with EINVAL.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *rest) {
  return syscall(SYS_clock_nanosleep, clock, flags, time, rest) == 0 ? 0 : errno;
}
