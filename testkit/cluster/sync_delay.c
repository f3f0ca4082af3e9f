/* A library for LD_PRELOAD that delays fsync and fdatasync. See disks.py.
 *
 * The file named by SYNC_DELAY_FILE holds the delay in milliseconds. It is read again while a sync
 * waits, so a test can end a hang by lowering the number.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

enum { STEP_MS = 10 };

static long read_delay_ms(void) {
  long delay_ms = 0;
  const char *path = getenv("SYNC_DELAY_FILE");
  FILE *file = path ? fopen(path, "re") : NULL;
  if (file) {
    if (fscanf(file, "%ld", &delay_ms) != 1) delay_ms = 0;
    fclose(file);
  }
  return delay_ms;
}

static int delay_and_call(const char *name, int descriptor) {
  for (long waited_ms = 0; waited_ms < read_delay_ms(); waited_ms += STEP_MS) usleep(STEP_MS * 1000);
  return ((int (*)(int))dlsym(RTLD_NEXT, name))(descriptor);
}

int fsync(int descriptor) { return delay_and_call("fsync", descriptor); }
int fdatasync(int descriptor) { return delay_and_call("fdatasync", descriptor); }
