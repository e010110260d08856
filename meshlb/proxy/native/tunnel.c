#include "tunnel.h"

#include "python_objects.h"
#include "sockets.h"
#include "span.h"
#include "tls.h"

int
relay_read(FastPath *self, PyObject *end)
{
    PyObject *peer = GET(tunnel_end, peer, end);
    /* Python reads if the other end has unsent bytes, or if C cannot use one of the sockets. It
     * also does so for bulk data without TLS, which it splices. */
    if (peer == NULL || GET(stream, backlog, peer) != Py_None || !is_usable(end) ||
        !is_usable(peer) ||
        (GET(tunnel_end, is_bulky, end) == Py_True && is_plain(end) && is_plain(peer)))
        return 0;

    ssize_t size = receive_from(end, self->in);
    if (is_early(size))
        return 1;
    if (size <= 0) /* Python handles a broken connection, and a FIN. */
        return call(self, end, size < 0 ? "_lose" : "_end", NULL) < 0 ? -1 : 1;

    SET(stream, progress_at, end, self->now);
    SET(tunnel_end, is_bulky, end, boolean(size >= BULKY_BYTES_MIN));
    /* Python notes whether the tunnel carries TLS, and below, a WebSocket's Close frame. */
    if (is_tls_hello((Span){self->in, size}) && call(self, end, "_note_tls", NULL) < 0)
        return -1;
    if (ADD_INTEGER(tunnel_end, moved_bytes, end, size) < 0)
        return -1;
    if ((uint8_t)self->in[0] == CLOSE_FRAME &&
        call_with_bytes(self, end, "_note_close", (Span){self->in, size}) < 0)
        return -1;

    Span unsent = send_some(peer, (Span){self->in, size});
    /* Python buffers what the other end has not accepted, and pauses this end. */
    return unsent.size && call_with_bytes(self, end, "_pass_on", unsent) < 0 ? -1 : 1;
}
