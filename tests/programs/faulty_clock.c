// A wrong clock, for a process that loads this first: the time of day is ahead by as many seconds as $AILING/clock says.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    static long ahead;
    static time_t looked;
    if (!real) real = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, now);
    if (result != 0 || clock != CLOCK_REALTIME) return result;
    if (now->tv_sec != looked) {
        looked = now->tv_sec;
        ahead = 0;
        char path[4096];
        snprintf(path, sizeof path, "%s/clock", getenv("AILING"));
        FILE *file = fopen(path, "r");
        if (file) {
            if (fscanf(file, "%ld", &ahead) != 1) ahead = 0;
            fclose(file);
        }
    }
    now->tv_sec += ahead;
    return 0;
}
