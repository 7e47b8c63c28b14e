// With LD_PRELOAD, this library fails operations on the files in the directory $FAULT_DIR.
//
// It is active while the file $FAULT_TRACE exists, and appends a line to it for each operation.
// It counts the operations whose line contains $FAULT_FILTER, and fails number $FAULT_INDEX with
// the error $FAULT_ERRNO, after $FAULT_DELAY_US microseconds. With $FAULT_LASTS=true, all later
// ones fail too. ENOSPC affects only operations that need space.

#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <unistd.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

static atomic_int operations;

static int number(const char *variable) { return atoi(getenv(variable)); }

static bool lasts(void) { return strcmp(getenv("FAULT_LASTS"), "true") == 0; }

// Returns whether the operation must fail, and sets errno if so.
static bool fails(const char *operation, const char *path, bool needs_space) {
    const char *dir = getenv("FAULT_DIR");
    if (strncmp(path, dir, strlen(dir)) != 0) return false;
    int trace = syscall(SYS_openat, AT_FDCWD, getenv("FAULT_TRACE"), O_WRONLY | O_APPEND);
    if (trace < 0) return false;

    char line[PATH_MAX];
    snprintf(line, sizeof line, "%s %s", operation, path + strlen(dir));
    int error = number("FAULT_ERRNO"), first = number("FAULT_INDEX"), index = -1;
    if ((needs_space || error != ENOSPC) && strstr(line, getenv("FAULT_FILTER"))) {
        index = operations++;
    }
    bool is_failing = index == first || (index > first && lasts());
    strcat(line, is_failing ? " FAILS\n" : "\n");
    syscall(SYS_write, trace, line, strlen(line));
    syscall(SYS_close, trace);
    if (index == first) usleep(number("FAULT_DELAY_US"));
    if (is_failing) errno = error;
    return is_failing;
}

static bool fails_on(const char *operation, int fd, bool needs_space) {
    char link[64], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && fails(operation, path, needs_space);
}

static int open_file(const char *path, int flags, va_list arguments) {
    bool creates = flags & O_CREAT;
    if (fails(creates ? "create" : "open", path, creates)) return -1;
    return syscall(SYS_openat, AT_FDCWD, path, flags, creates ? va_arg(arguments, int) : 0);
}

int open(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    int fd = open_file(path, flags, arguments);
    va_end(arguments);
    return fd;
}

// A failed write stores half of its bytes.
ssize_t write(int fd, const void *buffer, size_t count) {
    if (!fails_on("write", fd, true)) return syscall(SYS_write, fd, buffer, count);
    syscall(SYS_write, fd, buffer, count / 2);
    return -1;
}

ssize_t read(int fd, void *buffer, size_t count) {
    return fails_on("read", fd, false) ? -1 : REAL(read)(fd, buffer, count);
}

ssize_t pread(int fd, void *buffer, size_t count, off_t offset) {
    return fails_on("read", fd, false) ? -1 : REAL(pread)(fd, buffer, count, offset);
}

// No test cuts the power, so a successful sync has nothing to do.
int fsync(int fd) { return fails_on("sync", fd, true) ? -1 : 0; }

int sync_file_range(int fd, off64_t offset, off64_t count, unsigned flags) { return fsync(fd); }

int ftruncate(int fd, off_t length) {
    return fails_on("truncate", fd, true) ? -1 : REAL(ftruncate)(fd, length);
}

int rename(const char *from, const char *to) {
    return fails("rename", to, true) ? -1 : REAL(rename)(from, to);
}

int unlink(const char *path) { return fails("delete", path, false) ? -1 : REAL(unlink)(path); }

int stat(const char *path, struct stat *status) {
    return fails("stat", path, false) ? -1 : fstatat(AT_FDCWD, path, status, 0);
}

DIR *opendir(const char *path) { return fails("list", path, false) ? NULL : REAL(opendir)(path); }

// Like Linux, this releases the descriptor even if it fails.
int close(int fd) {
    bool is_failing = fails_on("close", fd, false);
    int result = syscall(SYS_close, fd);
    return is_failing ? -1 : result;
}

// RocksDB resumes by itself after ENOSPC, as soon as this reports free space.
int statvfs(const char *path, struct statvfs *status) {
    int result = REAL(statvfs)(path, status);
    if (lasts() && operations > number("FAULT_INDEX")) status->f_bavail = status->f_bfree = 0;
    return result;
}

int fdatasync(int) __attribute__((alias("fsync")));
int open64(const char *, int, ...) __attribute__((alias("open")));
ssize_t pread64(int, void *, size_t, off64_t) __attribute__((alias("pread")));
