#include "udp_sockets.h"

#include "accepting.h"

#include <linux/sock_diag.h>
#include <sys/socket.h>

typedef struct {
    Native native;
    int fd, family;
} SpareSocket;

int
local_port(int fd)
{
    PeerAddress local = {.six.sin6_port = 0};
    return getsockname(fd, &local.any, &(socklen_t){sizeof(local)}) ? 0
                                                                    : ntohs(local.six.sin6_port);
}

uint32_t
dropped_by_kernel(int fd)
{
    uint32_t counts[SK_MEMINFO_VARS] = {0};
    if (getsockopt(fd, SOL_SOCKET, SO_MEMINFO, counts, &(socklen_t){sizeof(counts)}) < 0)
        return 0;
    return counts[SK_MEMINFO_DROPS];
}

int
drop_socket(FastPath *self, int fd)
{
    int result = unwatch(self, fd);
    if (fd >= 0)
        close(fd);
    return result;
}

static int
drop_spare(FastPath *self, Native *spare)
{
    int fd = ((SpareSocket *)spare)->fd;
    release_native(spare);
    return drop_socket(self, fd);
}

static int
spare_event(FastPath *self, Native *spare, int Py_UNUSED(fd), uint32_t Py_UNUSED(mask))
{
    return drop_spare(self, spare);
}

static void
clear_spare(Native *Py_UNUSED(spare))
{
}

static const NativeKind SPARE_SOCKET = {.size_bytes = sizeof(SpareSocket),
                                        .on_event = spare_event,
                                        .to_python = drop_spare,
                                        .abort = drop_spare,
                                        .clear = clear_spare};

int
keep_socket(FastPath *self, PyObject *spares, int fd)
{
    PeerAddress local = {.six.sin6_family = AF_UNSPEC};
    Native *spare = NULL;
    if (connect(fd, &local.any, sizeof(local)) == 0 &&
        getsockname(fd, &local.any, &(socklen_t){sizeof(local)}) == 0 && !local.four.sin_port)
        spare = new_native((NativeClients *)spares, &SPARE_SOCKET, self->now_s + SPARE_SOCKET_S);
    if (spare == NULL)
        return drop_socket(self, fd) < 0 || PyErr_Occurred() ? -1 : 0;
    ((SpareSocket *)spare)->fd = fd;
    ((SpareSocket *)spare)->family = local.any.sa_family;
    return take_events(self, spare, fd);
}

int
open_socket(FastPath *self, PyObject *spares, PyObject *address, Native *flow, int *fd)
{
    const struct sockaddr *to = (void *)PyBytes_AS_STRING(address);
    socklen_t size = (socklen_t)PyBytes_GET_SIZE(address);
    const NativeClients *among = (NativeClients *)spares;
    if (among->count) {
        SpareSocket *spare = (SpareSocket *)among->heap[among->count - 1];
        /* A reply or an error for the earlier flow may have come just before its port was closed.
         */
        if (spare->family == to->sa_family && recv(spare->fd, &(char){0}, 1, 0) < 0 &&
            errno == EAGAIN && connect(spare->fd, to, size) == 0) {
            *fd = spare->fd;
            release_native(&spare->native);
            return take_events(self, flow, *fd);
        }
        if (drop_spare(self, &spare->native) < 0)
            return -1;
    }
    *fd = socket(to->sa_family, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (*fd >= 0 && connect(*fd, to, size) == 0)
        return watch_native(self, flow, *fd, EPOLLIN);
    if (*fd >= 0)
        close(*fd);
    *fd = -1;
    return 0;
}
