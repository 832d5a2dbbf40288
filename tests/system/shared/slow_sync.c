// Replaces a process's syncs with a delay. `slow_disk.py` builds this library and sets its variables.

#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#define STALL_INTERVAL_MS 6000
#define THAW_CHECK_INTERVAL_MS 20

static void sleep_ms(long ms) {
    struct timespec left = {.tv_sec = ms / 1000, .tv_nsec = ms % 1000 * 1000000};
    while (nanosleep(&left, &left) != 0) {
    }
}

static long variable_ms(const char *name) {
    const char *value = getenv(name);
    return value == NULL ? 0 : strtol(value, NULL, 10);
}

// Stalls follow the machine's clock, so that all nodes stall together, as on a shared disk.
static void wait_for_stall_to_end(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);

    long now_ms = now.tv_sec * 1000 + now.tv_nsec / 1000000;
    long left_ms = variable_ms("SLOW_STALL_MS") - now_ms % STALL_INTERVAL_MS;
    if (left_ms > 0) {
        sleep_ms(left_ms);
    }
}

static void wait_while_frozen(void) {
    const char *marker = getenv("SLOW_FREEZE_FILE");
    while (marker != NULL && access(marker, F_OK) == 0) {
        sleep_ms(THAW_CHECK_INTERVAL_MS);
    }
}

int fdatasync(int descriptor) {
    (void)descriptor;
    wait_while_frozen();
    wait_for_stall_to_end();
    sleep_ms(variable_ms("SLOW_SYNC_MS"));
    return 0;
}

int fsync(int descriptor) {
    return fdatasync(descriptor);
}
