/* The type `TlsRecords`: the records of a TLS connection, and of a server's handshake.
 *
 * OpenSSL still encrypts, decrypts and checks everything. Left alone, it makes two system calls
 * for each record that it reads, and one for each that it writes. Here it reads from and writes to
 * memory, so a turn takes one `recv` or one `send`, however many records it has. See
 * `net.tls.channel.RecordLayer`.
 *
 * The library is the one that Python's `ssl` uses. `net.tls.openssl` finds its functions, so that
 * no headers of OpenSSL are needed to compile this.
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
    FUNCTION(int, EVP_CipherInit_ex, (void *, const void *, void *, const char *, const char *, int)) \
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
    void *memory_method; /* The BIO_METHOD that uses `turn`; NULL before `use_openssl`. */
    void *ticket_cipher; /* An EVP_CIPHER; NULL before `tls_callbacks`. */
} OpenSsl;

extern OpenSsl openssl;

/* As in <openssl/ssl.h>. */
#define TLS1_3_VERSION 0x0304

typedef struct {
    PyObject_HEAD
    void *ssl; /* The channel that has this object keeps it alive. */
    int fd;
    int has_answered;   /* The handshake has sent something. */
    int has_agreed;     /* The handshake is done, though `unsent` may have its end. */
    int has_ended;      /* The peer has sent close_notify. */
    char was_cut;       /* TCP has ended without that alert. */
    int error;          /* Why the connection cannot be used any more, as an errno; 0: it can. */
    const char *reason; /* OpenSSL's words for `error`, such as the peer's alert; or NULL. */
    int has_sent_close_notify;
    char *unsent; /* Cipher text that the kernel has not taken. */
    size_t unsent_bytes;
    /* `unsent` has data. The caller of `send_encrypted` believes that the last byte of that was not
     * taken, so it waits for room and calls again. */
    int holds_last_byte;
} TlsRecords;

/* Returns whether a system call with the result `size` has failed only because the socket is not
 * ready. */
static inline int
is_early(ssize_t size)
{
    return size < 0 && (errno == EAGAIN || errno == EWOULDBLOCK || errno == EINTR);
}

/* Does as recv(2), into `to`, which has room for READ_BYTES. It holds no whole record back, so the
 * result may exceed `wanted_bytes` by a record. */
ssize_t receive_decrypted(TlsRecords *self, char *to, size_t wanted_bytes);

/* Does as send(2). Unless all bytes were taken, the next call has to begin with the first one that
 * was not. */
ssize_t send_encrypted(TlsRecords *self, const char *from, size_t size);

/* Does as `RecordLayer.shake_hands`; -1 and `errno` if the connection is lost. */
int shake_hands(TlsRecords *self);

/* Does as `RecordLayer.send_close_notify`. */
int send_close_notify(TlsRecords *self);

/* Returns the OSError for a read that has just failed, of `records` or else of a plain socket; NULL
 * with an exception. */
PyObject *read_error(const TlsRecords *records);

extern PyTypeObject TlsRecords_Type;

/* Looks up the functions of OpenSSL; see `_fast_path.pyi`. */
PyObject *use_openssl(PyObject *module, PyObject *address_of);
