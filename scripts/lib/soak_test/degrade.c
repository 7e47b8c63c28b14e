// With LD_PRELOAD, this library degrades the disk, the clock or the network of a running process.
// The soak test switches the faults in the file $FAULT_CONTROL, which both sides map into memory.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// One datagram in this many is late, so that the following ones overtake it.
#define LATE_DATAGRAM_INTERVAL 20

// The same fields as `Control` in degrade.py.
struct control {
    atomic_llong sync_delay_us, clock_offset_seconds, datagram_delay_us, affected_calls;
};

static struct control inactive, *control = &inactive;
static int (*real_clock_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void map_control(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    const char *path = getenv("FAULT_CONTROL");
    int file = path ? open(path, O_RDWR) : -1;
    void *mapped = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) abort();
    close(file);
    control = mapped;
}

int fdatasync(int file) {
    long long delay_us = control->sync_delay_us;
    if (delay_us > 0) {
        control->affected_calls++;
        usleep(delay_us);
    }
    return syscall(SYS_fdatasync, file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    // The allocator reads the clock before the constructor has run.
    int result = real_clock_gettime ? real_clock_gettime(clock, time)
                                    : syscall(SYS_clock_gettime, clock, time);
    long long offset = control->clock_offset_seconds;
    if (result == 0 && clock == CLOCK_REALTIME && offset != 0) {
        control->affected_calls++;
        time->tv_sec += offset;
    }
    return result;
}

// A copy of the arguments of `sendmsg`.
struct datagram {
    int socket;
    struct msghdr header;
    struct iovec data;
};

static void *copy(const void *source, size_t size) { return memcpy(malloc(size), source, size); }

static void *send_late(void *argument) {
    struct datagram *late = argument;
    usleep(control->datagram_delay_us);
    syscall(SYS_sendmsg, late->socket, &late->header, 0);
    close(late->socket);
    free(late->header.msg_name);
    free(late->header.msg_control);
    free(late->data.iov_base);
    free(late);
    return NULL;
}

ssize_t sendmsg(int socket, const struct msghdr *header, int flags) {
    static atomic_uint datagrams;
    int is_datagram = header->msg_name != NULL && header->msg_iovlen == 1;
    if (control->datagram_delay_us == 0 || !is_datagram || ++datagrams % LATE_DATAGRAM_INTERVAL) {
        return syscall(SYS_sendmsg, socket, header, flags);
    }
    size_t size = header->msg_iov->iov_len;
    struct datagram *late = malloc(sizeof *late);
    late->socket = dup(socket);
    late->data = (struct iovec){copy(header->msg_iov->iov_base, size), size};
    late->header = *header;
    late->header.msg_iov = &late->data;
    late->header.msg_name = copy(header->msg_name, header->msg_namelen);
    late->header.msg_control = copy(header->msg_control, header->msg_controllen);
    pthread_t thread;
    if (pthread_create(&thread, NULL, send_late, late) != 0) abort();
    pthread_detach(thread);
    control->affected_calls++;
    return size;
}
