// Makes a write beyond the limit of file size fail like one to a full disk: with ENOSPC, and not EFBIG.
// Postgres reports EFBIG as an internal error. A disk that is really full would need the right to mount one.
// Loaded before the C library, by LD_PRELOAD.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <sys/uio.h>
#include <unistd.h>

static ssize_t translate(ssize_t written) {
    if (written < 0 && errno == EFBIG) errno = ENOSPC;
    return written;
}

ssize_t pwrite(int file, const void *bytes, size_t length, off_t offset) {
    ssize_t (*real)(int, const void *, size_t, off_t) = dlsym(RTLD_NEXT, "pwrite");
    return translate(real(file, bytes, length, offset));
}

ssize_t pwritev(int file, const struct iovec *parts, int count, off_t offset) {
    ssize_t (*real)(int, const struct iovec *, int, off_t) = dlsym(RTLD_NEXT, "pwritev");
    return translate(real(file, parts, count, offset));
}

int posix_fallocate(int file, off_t offset, off_t length) {
    int (*real)(int, off_t, off_t) = dlsym(RTLD_NEXT, "posix_fallocate");
    int error = real(file, offset, length);
    return error == EFBIG ? ENOSPC : error;
}
