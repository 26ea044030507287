/* Delays the syncs and reads of a process that preloads it. Each line of the file $SLOW_SYNCS is
 * "MILLISECONDS PREFIX": a sync of a path with that prefix takes so long, or hangs for -1.
 * The file $SLOW_READS holds a `struct reads`. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <unistd.h>

#define PATH_BYTES 4096

/* Mapped, because opening a file for each read would show in a benchmark's processor time. */
static volatile struct reads { uint64_t delay_us, delayed; } *reads;

__attribute__((constructor)) static void map_reads(void) {
    const char *name = getenv("SLOW_READS");
    int fd = name ? open(name, O_RDWR) : -1;
    if (fd < 0) return;
    void *mapped = mmap(NULL, sizeof *reads, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (mapped != MAP_FAILED) reads = mapped;
    close(fd);
}

static int find_path(int fd, char path[PATH_BYTES]) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, PATH_BYTES - 1);
    if (length > 0) path[length] = 0;
    return length > 0;
}

static int delay_ms(const char *path) {
    const char *name = getenv("SLOW_SYNCS");
    FILE *rules = name ? fopen(name, "re") : NULL;
    if (!rules) return 0;
    char prefix[PATH_BYTES];
    int ms, found = 0;
    while (fscanf(rules, "%d %4095[^\n]", &ms, prefix) == 2)
        if (strncmp(path, prefix, strlen(prefix)) == 0) found = ms;
    fclose(rules);
    return found;
}

static int delayed(const char *function, int fd) {
    char path[PATH_BYTES];
    if (find_path(fd, path)) {
        int ms;
        while ((ms = delay_ms(path)) < 0) usleep(100000);
        if (ms > 0) usleep(ms * 1000);
    }
    return ((int (*)(int))dlsym(RTLD_NEXT, function))(fd);
}

int fsync(int fd) { return delayed("fsync", fd); }
int fdatasync(int fd) { return delayed("fdatasync", fd); }

/* Compactions read ahead, and a log's end is in the page cache, so neither waits for a real disk.
 * The Raft log is read with pread64, which this library leaves alone. */
static int is_spared(int fd) {
    char thread[16] = {0}, path[PATH_BYTES];
    prctl(PR_GET_NAME, thread);
    return strncmp(thread, "rocksdb:", 8) == 0 || !find_path(fd, path) || strstr(path, "/pg_wal/");
}

ssize_t pread(int fd, void *to, size_t bytes, off_t at) {
    static ssize_t (*real)(int, void *, size_t, off_t);
    if (!real) real = dlsym(RTLD_NEXT, "pread");
    uint64_t delay_us = reads ? reads->delay_us : 0;
    if (delay_us > 0 && !is_spared(fd)) {
        __atomic_fetch_add(&reads->delayed, 1, __ATOMIC_RELAXED);
        usleep(delay_us);
    }
    return real(fd, to, bytes, at);
}
