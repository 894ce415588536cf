/* An LD_PRELOAD library that makes one fdatasync fail with EIO.
 *
 * $FAIL_FSYNC names a symbolic link whose target is a part of a path. The next fdatasync of a matching file removes the
 * link and fails. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd) {
    char link[64], path[4096] = {0}, part[256] = {0};
    const char *trigger = getenv("FAIL_FSYNC");
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (trigger && readlink(trigger, part, sizeof part - 1) > 0 && readlink(link, path, sizeof path - 1) > 0 &&
        strstr(path, part) && unlink(trigger) == 0) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_fdatasync, fd);
}
