/* Delays the syncs of a process that preloads it. Each line of the file $SLOW_SYNCS is
 * "MILLISECONDS PREFIX": a sync of a path with that prefix takes so long, or hangs for -1. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static int delay_ms(const char *path) {
    const char *name = getenv("SLOW_SYNCS");
    FILE *rules = name ? fopen(name, "re") : NULL;
    if (!rules) return 0;
    char prefix[4096];
    int ms, found = 0;
    while (fscanf(rules, "%d %4095[^\n]", &ms, prefix) == 2)
        if (strncmp(path, prefix, strlen(prefix)) == 0) found = ms;
    fclose(rules);
    return found;
}

static int delayed(const char *function, int fd) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0) {
        int ms;
        while ((ms = delay_ms(path)) < 0) usleep(100000);
        if (ms > 0) usleep(ms * 1000);
    }
    return ((int (*)(int))dlsym(RTLD_NEXT, function))(fd);
}

int fsync(int fd) { return delayed("fsync", fd); }
int fdatasync(int fd) { return delayed("fdatasync", fd); }
