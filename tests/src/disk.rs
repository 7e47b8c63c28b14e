//! A library that is loaded into a node and changes how its disk syncs and reads.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::run;

/// - While the file `$SLOW_DISK` exists, each sync takes three seconds longer.
/// - While the file `$HANGING_SYNCS` exists, no sync returns.
/// - Each sync takes `$SYNC_DELAY_US` microseconds longer.
/// - After each sync, the length that the synced file had before is appended to `$SYNCED_LENGTHS`,
///   with the path of the file.
/// - If the file `$SLOW_READS` contains a number, each read of a table or blob file takes this many
///   microseconds longer. So the disk has no page cache, and does any number of reads at a time.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static void note_length(const char *notes, int fd, long long length) {
    char link[64], path[PATH_MAX], line[PATH_MAX + 32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t end = readlink(link, path, sizeof path - 1);
    int out = open(notes, O_WRONLY | O_APPEND | O_CREAT, 0600);
    if (end < 0 || out < 0) abort();
    path[end] = 0;
    int size = snprintf(line, sizeof line, "%lld %s\n", length, path);
    if (write(out, line, size) != size) abort();
    close(out);
}

int fdatasync(int fd) {
    const char *slow = getenv("SLOW_DISK"), *notes = getenv("SYNCED_LENGTHS");
    const char *hanging = getenv("HANGING_SYNCS"), *delay_us = getenv("SYNC_DELAY_US");
    struct stat file;
    if (fstat(fd, &file) != 0) return -1;
    if (slow && access(slow, F_OK) == 0) sleep(3);
    while (hanging && access(hanging, F_OK) == 0) usleep(100000);
    if (delay_us) usleep(atoi(delay_us));
    int result = syscall(SYS_fdatasync, fd);
    if (notes && result == 0) note_length(notes, fd, file.st_size);
    return result;
}

/* Each thread looks at the file ten times a second at most. */
static long read_delay_us(void) {
    static __thread long delay_us, looked_at = -1;
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    long tenths = now.tv_sec * 10 + now.tv_nsec / 100000000;
    if (tenths == looked_at) return delay_us;
    looked_at = tenths;
    const char *name = getenv("SLOW_READS");
    FILE *file = name ? fopen(name, "r") : NULL;
    if (file && fscanf(file, "%ld", &delay_us) != 1) delay_us = 0;
    if (file) fclose(file);
    return delay_us;
}

/* The other files of a database are read with `read`. */
ssize_t pread(int fd, void *buffer, size_t count, off_t offset) {
    long delay_us = read_delay_us();
    if (delay_us > 0) usleep(delay_us);
    return syscall(SYS_pread64, fd, buffer, count, offset);
}

ssize_t pread64(int fd, void *buffer, size_t count, off64_t offset) {
    return pread(fd, buffer, count, offset);
}
"#;

/// Compiles the library into a directory, and loads it into the process that this command starts. A
/// C compiler is there, because RocksDB needs one.
///
/// # Panics
/// If the library does not compile.
pub fn control(command: &mut Command, dir: &Path) {
    let source = dir.join("disk.c");
    let library = dir.join("disk.so");
    if !library.exists() {
        std::fs::write(&source, SOURCE).expect("a writable directory");
        let mut compile = Command::new("cc");
        compile.args(["-shared", "-fPIC", "-o"]);
        let _ = run(compile.args([&library, &source])).expect(0);
    }
    command.env("LD_PRELOAD", library);
}

/// Sets the delay of each read for the processes whose `$SLOW_READS` is this file. They notice it
/// within a tenth of a second.
///
/// # Panics
/// If the file cannot be written.
pub fn delay_reads(file: &Path, delay: Duration) {
    let new = file.with_extension("new");
    std::fs::write(&new, delay.as_micros().to_string()).expect("a writable directory");
    std::fs::rename(new, file).expect("a writable directory");
}
