// Imitates a kernel with pages of PAGE bytes, as some Arm machines have. Load it with LD_PRELOAD.
// Mappings start at such a page, and madvise affects whole ones.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static uintptr_t round_up(uintptr_t bytes) { return (bytes + PAGE - 1) / PAGE * PAGE; }

long sysconf(int name) {
    long (*real)(int) = (long (*)(int))dlsym(RTLD_NEXT, "sysconf");
    return name == _SC_PAGESIZE ? PAGE : real(name);
}

int madvise(void *start, size_t bytes, int advice) {
    if ((uintptr_t)start % PAGE != 0) {
        errno = EINVAL;
        return -1;
    }
    return (int)syscall(SYS_madvise, start, round_up(bytes), advice);
}

void *mmap64(void *start, size_t bytes, int protection, int flags, int file, off64_t offset) {
    // The mappings of io_uring are shared, and the kernel chooses their address.
    if (start == nullptr && (flags & MAP_ANONYMOUS)) {
        bytes = round_up(bytes);
        long room = syscall(SYS_mmap, nullptr, bytes + PAGE, PROT_NONE, flags | MAP_NORESERVE, -1, 0);
        if (room == -1) return MAP_FAILED;
        start = (void *)round_up((uintptr_t)room);
        flags |= MAP_FIXED;
    }
    return (void *)syscall(SYS_mmap, start, bytes, protection, flags, file, offset);
}

void *mmap(void *start, size_t bytes, int protection, int flags, int file, off_t offset) {
    return mmap64(start, bytes, protection, flags, file, offset);
}
