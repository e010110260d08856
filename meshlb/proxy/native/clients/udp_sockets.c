/* Opens the sockets from UDP flows to their backends, and keeps idle ones as spares for reuse. */
#include "udp_sockets.h"

#include "accepting.h"

#include <linux/sock_diag.h>
#include <sys/socket.h>

/* A socket that waits for a new flow, that is, the datagrams of a new client. It is a `Native`, the
 * base of the clients that C serves, so that it gets events and a deadline; either one closes it.
 */
typedef struct {
    Native native;
    int fd, family;
} SpareSocket;

int
local_port(int fd)
{
    /* The port is at the same offset in the addresses of both IP versions. */
    PeerAddress local = {.ipv6.sin6_port = 0};
    return getsockname(fd, &local.any, &(socklen_t){sizeof(local)}) ? 0
                                                                    : ntohs(local.ipv6.sin6_port);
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
unwatch_and_close(FastPath *self, int fd)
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
    return unwatch_and_close(self, fd);
}

static int
on_spare_event(FastPath *self, Native *spare, int Py_UNUSED(fd), uint32_t Py_UNUSED(mask))
{
    return drop_spare(self, spare);
}

static void
clear_spare(Native *Py_UNUSED(spare))
{
}

static const NativeKind SPARE_SOCKET = {.size_bytes = sizeof(SpareSocket),
                                        .on_event = on_spare_event,
                                        .to_python = drop_spare,
                                        .abort = drop_spare,
                                        .clear = clear_spare};

int
keep_as_spare(FastPath *self, PyObject *spares, int fd)
{
    /* Connecting to AF_UNSPEC disconnects the socket. Keep it only if that has freed its port. */
    PeerAddress local = {.ipv6.sin6_family = AF_UNSPEC};
    Native *spare = NULL;
    if (connect(fd, &local.any, sizeof(local)) == 0 &&
        getsockname(fd, &local.any, &(socklen_t){sizeof(local)}) == 0 && !local.ipv4.sin_port)
        spare = new_native((NativeClients *)spares, &SPARE_SOCKET, self->now_s + SPARE_SOCKET_S);
    if (spare == NULL)
        return unwatch_and_close(self, fd) < 0 || PyErr_Occurred() ? -1 : 0;
    ((SpareSocket *)spare)->fd = fd;
    ((SpareSocket *)spare)->family = local.any.sa_family;
    return set_event_handler(self, spare, fd);
}

int
open_flow_socket(FastPath *self, PyObject *spares, PyObject *address, Native *flow, int *fd)
{
    const struct sockaddr *to = (void *)PyBytes_AS_STRING(address);
    socklen_t size = (socklen_t)PyBytes_GET_SIZE(address);
    const NativeClients *spare_set = (NativeClients *)spares;
    if (spare_set->count) {
        SpareSocket *spare = (SpareSocket *)spare_set->heap[spare_set->count - 1];
        /* Use the spare only if it has nothing to read: a reply or an error for its previous flow
         * may have arrived just before its port was freed.
         */
        if (spare->family == to->sa_family && recv(spare->fd, &(char){0}, 1, 0) < 0 &&
            errno == EAGAIN && connect(spare->fd, to, size) == 0) {
            *fd = spare->fd;
            release_native(&spare->native);
            return set_event_handler(self, flow, *fd);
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
