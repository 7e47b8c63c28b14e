// With LD_PRELOAD, this library shifts the time of day of a process by CLOCK_OFFSET_SECONDS.
// libfaketime does not serve here, because it crashes in a binary whose malloc is mimalloc.

#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    const char *offset = clock == CLOCK_REALTIME ? getenv("CLOCK_OFFSET_SECONDS") : NULL;
    if (result == 0 && offset != NULL) {
        time->tv_sec += atol(offset);
    }
    return result;
}
