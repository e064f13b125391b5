// A disk that ails, for a process that loads this first: while $AILING/slow is there, each sync takes 600 ms more, or as many as it says;
// while $AILING/full is there, nothing can be written. Full are files whose path has $AILING_PATH in it, or else logs of transactions.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static int is(const char *what) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", getenv("AILING"), what);
    return access(path, F_OK) == 0;
}

static void wait_if_slow(void) {
    char path[4096];
    int ms = 600;
    snprintf(path, sizeof path, "%s/slow", getenv("AILING"));
    FILE *file = fopen(path, "r");
    if (!file) return;
    if (fscanf(file, "%d", &ms) != 1) ms = 600;
    fclose(file);
    usleep(ms * 1000);
}

int fsync(int file) {
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, "fsync");
    wait_if_slow();
    return real(file);
}

int fdatasync(int file) {
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
    wait_if_slow();
    return real(file);
}

ssize_t write(int file, const void *bytes, size_t count) {
    ssize_t (*real)(int, const void *, size_t) = (ssize_t(*)(int, const void *, size_t))dlsym(RTLD_NEXT, "write");
    char link[64], path[4096] = "";
    const char *part = getenv("AILING_PATH");
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (is("full") && readlink(link, path, sizeof path - 1) > 0 && strstr(path, part ? part : "/log.")) {
        errno = ENOSPC;
        return -1;
    }
    return real(file, bytes, count);
}
