#include "sockets.h"

#include <sys/socket.h>

inline int
descriptor_of(PyObject *stream)
{
    const HttpClient *client = native_client_of(&stream);
    return client != NULL ? client->fd : (int)INTEGER(stream, fd, stream);
}

inline TlsRecords *
tls_records_of(PyObject *stream)
{
    const HttpClient *client = native_client_of(&stream);
    if (client != NULL)
        return client->records;
    /* With TLS, the socket is a `TlsChannel`. Its record layer is C's only if it has that type. */
    PyObject *sock = GET(stream, _sock, stream);
    PyObject *records =
        (PyObject *)Py_TYPE(sock) == channel_class ? GET(channel, records, sock) : Py_None;
    return Py_IS_TYPE(records, &TlsRecords_Type) ? (TlsRecords *)records : NULL;
}

inline ssize_t
receive_from(PyObject *stream, char *to)
{
    TlsRecords *records = tls_records_of(stream);
    return records != NULL ? receive_decrypted(records, to, READ_BYTES)
                           : recv(descriptor_of(stream), to, READ_BYTES, 0);
}

inline int
is_open_and_drained(PyObject *stream)
{
    char byte;
    return recv(descriptor_of(stream), &byte, 1, MSG_PEEK) < 0 && errno == EAGAIN;
}

inline ssize_t
send_to(PyObject *stream, Span chunk)
{
    TlsRecords *records = tls_records_of(stream);
    return records != NULL ? send_encrypted(records, chunk.at, chunk.size)
                           : send(descriptor_of(stream), chunk.at, chunk.size, MSG_NOSIGNAL);
}

inline Span
send_some(PyObject *stream, Span chunk)
{
    ssize_t sent = send_to(stream, chunk);
    return sent <= 0 ? chunk : without_first(chunk, sent);
}
