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
    if (peer == NULL || GET(stream, backlog, peer) != Py_None || !supports_native_io(end) ||
        !supports_native_io(peer) ||
        (GET(tunnel_end, is_bulky, end) == Py_True && is_plain(end) && is_plain(peer)))
        return 0;

    ssize_t size = receive_from(end, self->in);
    if (would_block(size))
        return 1;
    if (size <= 0) /* Python handles a broken connection, and a FIN. */
        return call_python(self, end, size < 0 ? "_on_lost" : "_on_eof", NULL) < 0 ? -1 : 1;

    SET(stream, progress_at, end, self->now);
    /* A large read counts as bulk data for the test above, at the next event. */
    SET(tunnel_end, is_bulky, end, boolean(size >= BULKY_BYTES_MIN));
    /* Python notes whether the tunnel carries TLS, and below, a WebSocket's Close frame. */
    if (is_tls_hello((Span){self->in, size}) && call_python(self, end, "_note_tls", NULL) < 0)
        return -1;
    if (ADD_INTEGER(tunnel_end, moved_bytes, end, size) < 0)
        return -1;
    if ((uint8_t)self->in[0] == CLOSE_FRAME &&
        call_python_with_bytes(self, end, "_note_close", (Span){self->in, size}) < 0)
        return -1;

    Span unsent = send_some(peer, (Span){self->in, size});
    /* Python buffers what the other end has not accepted, and pauses this end. */
    return unsent.size && call_python_with_bytes(self, end, "_forward", unsent) < 0 ? -1 : 1;
}
