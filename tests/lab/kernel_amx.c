/* Let User-mode Linux boot on processors with AMX, such as Xeons since 2023. kernel.sh preloads this.
 *
 * The host accepts a process's floating-point registers only as a whole. AMX makes them larger than the buffer that
 * User-mode Linux has before 6.13, so it stops with "ptrace set fp regs failed, errno = 14". This adds the missing end.
 * That never changes, because no guest may use AMX.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <string.h>
#include <sys/uio.h>

#include <linux/ptrace.h>

static long (*real_ptrace)(int request, int pid, void *address, void *data);
static char registers[1 << 16];
static struct iovec whole;

long ptrace(int request, int pid, void *address, void *data)
{
    struct iovec *part = data;

    if (!real_ptrace)
        real_ptrace = dlsym(RTLD_NEXT, "ptrace");
    if (request != PTRACE_SETREGSET || (long)address != NT_X86_XSTATE)
        return real_ptrace(request, pid, address, data);

    if (!whole.iov_base) {
        /* The host shortens the length to that of its registers. */
        whole.iov_base = registers;
        whole.iov_len = sizeof registers;
        real_ptrace(PTRACE_GETREGSET, pid, address, &whole);
    }
    if (part->iov_len >= whole.iov_len)
        return real_ptrace(request, pid, address, part);
    memcpy(registers, part->iov_base, part->iov_len);
    return real_ptrace(request, pid, address, &whole);
}
