/* For LD_PRELOAD: adds $SKEW seconds to the clock and to the times of files. libfaketime leaves out the latter. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <time.h>

static long skew;
__attribute__((constructor)) static void begin(void) { skew = atol(getenv("SKEW") ?: "0"); }

#define WRAP(name, parameters, arguments, after) \
    int name parameters { int status = ((int (*) parameters)dlsym(RTLD_NEXT, #name)) arguments; if (!status) after; return status; }
#define SHIFT s->st_mtime += skew, s->st_ctime += skew
#define WRAP_STAT(bits) \
    WRAP(stat##bits, (const char *p, struct stat##bits *s), (p, s), SHIFT) \
    WRAP(lstat##bits, (const char *p, struct stat##bits *s), (p, s), SHIFT) \
    WRAP(fstat##bits, (int d, struct stat##bits *s), (d, s), SHIFT) \
    WRAP(fstatat##bits, (int d, const char *p, struct stat##bits *s, int f), (d, p, s, f), SHIFT)
#define REAL(t) (t ? (struct timespec[]){{t[0].tv_sec - skew, t[0].tv_nsec}, {t[1].tv_sec - skew, t[1].tv_nsec}} : t)

WRAP_STAT()
WRAP_STAT(64)
WRAP(statx, (int d, const char *p, int f, unsigned m, struct statx *s), (d, p, f, m, s), (s->stx_mtime.tv_sec += skew, s->stx_ctime.tv_sec += skew))
WRAP(clock_gettime, (clockid_t c, struct timespec *t), (c, t), t->tv_sec += c == CLOCK_REALTIME ? skew : 0)
WRAP(utimensat, (int d, const char *p, const struct timespec t[2], int f), (d, p, REAL(t), f), (void)0)
WRAP(futimens, (int d, const struct timespec t[2]), (d, REAL(t)), (void)0)
int __xstat(int version, const char *p, struct stat *s) { return stat(p, s); } /* programs that were built before glibc 2.33 */
