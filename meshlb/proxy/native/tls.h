/* The type `TlsRecords`, which reads and writes the records of a TLS connection, and of a server's
 * handshake.
 *
 * OpenSSL still encrypts, decrypts and checks everything. On a socket, it would make two system
 * calls for each record that it reads, and one for each that it writes. Here it reads from and
 * writes to memory, so one `recv` or one `send` moves many records. Python's interface is
 * `net.tls.channel.RecordLayer`.
 *
 * The library is the one that Python's `ssl` uses. `net.tls.openssl` finds its functions at run
 * time, so that OpenSSL's headers are not needed to compile this.
 */

#pragma once

#include "prelude.h"

/* The functions of OpenSSL that are used here: result, name, parameters. */
/* clang-format off */
#define OPENSSL_FUNCTIONS(FUNCTION) \
    FUNCTION(int, SSL_do_handshake, (void *)) \
    FUNCTION(int, SSL_version, (const void *)) \
    FUNCTION(int, SSL_read, (void *, void *, int)) \
    FUNCTION(int, SSL_write, (void *, const void *, int)) \
    FUNCTION(int, SSL_shutdown, (void *)) \
    FUNCTION(int, SSL_get_error, (const void *, int)) \
    FUNCTION(void, SSL_set_bio, (void *, void *, void *)) \
    FUNCTION(void *, SSL_get_SSL_CTX, (const void *)) \
    FUNCTION(void *, SSL_CTX_get_ex_data, (const void *, int)) \
    FUNCTION(void *, EVP_CIPHER_fetch, (void *, const char *, const char *)) \
    FUNCTION(int, EVP_CipherInit_ex, \
             (void *, const void *, void *, const char *, const char *, int)) \
    FUNCTION(int, EVP_MAC_CTX_set_params, (void *, const void *)) \
    FUNCTION(unsigned long, ERR_peek_last_error, (void)) \
    FUNCTION(const char *, ERR_reason_error_string, (unsigned long)) \
    FUNCTION(void, ERR_clear_error, (void)) \
    FUNCTION(int, BIO_get_new_index, (void)) \
    FUNCTION(void *, BIO_meth_new, (int, const char *)) \
    FUNCTION(int, BIO_meth_set_read, (void *, int (*)(void *, char *, int))) \
    FUNCTION(int, BIO_meth_set_write, (void *, int (*)(void *, const char *, int))) \
    FUNCTION(int, BIO_meth_set_ctrl, (void *, long (*)(void *, int, long, void *))) \
    FUNCTION(void *, BIO_new, (const void *)) \
    FUNCTION(void, BIO_set_init, (void *, int)) \
    FUNCTION(void, BIO_set_flags, (void *, int)) \
    FUNCTION(void, BIO_clear_flags, (void *, int))
/* clang-format on */

#define DECLARE_FUNCTION(result, name, parameters) result (*name) parameters;
typedef struct {
    OPENSSL_FUNCTIONS(DECLARE_FUNCTION)
    void *memory_method; /* The BIO_METHOD for I/O in memory; NULL before `use_openssl`. */
    void *ticket_cipher; /* The EVP_CIPHER for session tickets; NULL before `tls_callbacks`. */
} OpenSsl;

extern OpenSsl openssl;

/* As in <openssl/ssl.h>. */
#define TLS1_3_VERSION 0x0304

/* The record layer of one TLS connection. */
typedef struct {
    PyObject_HEAD
    void *ssl; /* OpenSSL's `SSL`. The `TlsChannel` that has this object keeps it alive. */
    int fd;
    int has_written_handshake; /* This side has written handshake messages. */
    int is_handshake_done; /* The handshake is done, though its last bytes may be in `unsent`. */
    int has_received_close_notify; /* The peer has sent close_notify. */
    char was_cut;                  /* The TCP stream has ended without close_notify. */
    int error;          /* The errno that has made the connection unusable; 0 if it is usable. */
    const char *reason; /* OpenSSL's text for `error`, such as the peer's alert; or NULL. */
    int has_sent_close_notify;
    char *unsent; /* Ciphertext that the kernel has not accepted yet; or NULL. */
    size_t unsent_bytes;
    /* `send_encrypted` has left application data in `unsent`, and has reported one byte less than
     * it encrypted. So its caller waits until the socket is writable, and calls again with that
     * byte, which gives it the chance to flush `unsent`. */
    int has_unreported_byte;
} TlsRecords;

/* Returns whether a system call with the result `size` has failed only because the socket is not
 * ready, or because of a signal.
 */
static inline int
would_block(ssize_t size)
{
    return size < 0 && (errno == EAGAIN || errno == EWOULDBLOCK || errno == EINTR);
}

/* Reads and decrypts into `to`, with the result of recv(2). `to` must have space for READ_BYTES. No
 * complete record is held back, so the result may exceed `wanted_bytes` by one record.
 */
ssize_t receive_decrypted(TlsRecords *self, char *to, size_t wanted_bytes);

/* Encrypts and sends, with the result of send(2). Unless all bytes were accepted, the next call has
 * to begin with the first one that was not.
 */
ssize_t send_encrypted(TlsRecords *self, const char *from, size_t size);

/* Continues a server's handshake. Returns 0 once it is done, EPOLLIN or EPOLLOUT for the event that
 * it waits for, EPOLLERR if TLS has failed, or -1 with `errno` set if the connection is lost.
 */
int shake_hands(TlsRecords *self);

/* Sends the close_notify alert, once. Returns 0 if the send buffer is full and the caller has to
 * call again; otherwise 1, even if the connection is broken.
 */
int send_close_notify(TlsRecords *self);

/* Returns a new OSError for the read that has just failed, or NULL with an exception set. `records`
 * is NULL for a socket without TLS.
 */
PyObject *make_read_error(const TlsRecords *records);

extern PyTypeObject TlsRecords_Type;

/* Looks up the functions of OpenSSL by calling `address_of` with each name; see `_fast_path.pyi`.
 */
PyObject *use_openssl(PyObject *module, PyObject *address_of);
