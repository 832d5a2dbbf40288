// Replaces a process's syncs with a delay. `slow_disk.py` builds this library and sets its variables.

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define STALL_INTERVAL_MS 6000
#define THAW_CHECK_INTERVAL_MS 20
#define DELAY_CHECK_INTERVAL_MS 5

// The size of this file is the node's current time per sync, in milliseconds.
static char delay_file[PATH_MAX];

// The nodes of `a3 dev` share their environment, so only their arguments tell them apart.
__attribute__((constructor)) static void find_delay_file(int count, char **arguments) {
    const char *directory = getenv("SLOW_DELAY_DIR");
    for (int index = 1; directory != NULL && index + 1 < count; index++) {
        if (strcmp(arguments[index], "--node-num") == 0) {
            snprintf(delay_file, sizeof delay_file, "%s/%s", directory, arguments[index + 1]);
        }
    }
}

static void sleep_ms(long ms) {
    struct timespec left = {.tv_sec = ms / 1000, .tv_nsec = ms % 1000 * 1000000};
    while (nanosleep(&left, &left) != 0) {
    }
}

static long variable_ms(const char *name) {
    const char *value = getenv(name);
    return value == NULL ? 0 : strtol(value, NULL, 10);
}

static long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

// Stalls follow the machine's clock, so that all nodes stall together, as on a shared disk.
static void wait_for_stall_to_end(void) {
    long left_ms = variable_ms("SLOW_STALL_MS") - now_ms() % STALL_INTERVAL_MS;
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

// A sync that has begun also follows a change, so that a stall ends on time.
static void wait_for_own_delay(void) {
    long started_at = now_ms();
    struct stat file;
    while (stat(delay_file, &file) == 0 && now_ms() - started_at < file.st_size) {
        sleep_ms(DELAY_CHECK_INTERVAL_MS);
    }
}

int fdatasync(int descriptor) {
    (void)descriptor;
    wait_while_frozen();
    wait_for_stall_to_end();
    wait_for_own_delay();
    sleep_ms(variable_ms("SLOW_SYNC_MS"));
    return 0;
}

int fsync(int descriptor) {
    return fdatasync(descriptor);
}
