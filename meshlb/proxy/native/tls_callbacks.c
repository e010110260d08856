#include "tls_callbacks.h"

#include "python_objects.h"
#include "span.h"
#include "tls.h"

#include <sys/random.h>

/* Constants from <openssl/ssl.h> and <openssl/core.h>, which are part of the ABI of OpenSSL 3. */
enum { TICKET_IV_BYTES = 16 };
enum { TICKET_UNKNOWN, TICKET_GOOD, TICKET_TO_RENEW }; /* The results of the ticket callback. */
enum { ALPN_CHOSEN = 0, ALPN_REFUSED = 2 };            /* The results of the ALPN callback. */
enum { PARAMETER_UTF8 = 4, PARAMETER_OCTETS = 5 };     /* The values of `data_type`. */

/* An `OSSL_PARAM`. */
typedef struct {
    const char *key;
    unsigned int data_type;
    const void *data;
    size_t data_size, return_size;
} Parameter;
static_assert(sizeof(Parameter) == 5 * sizeof(void *), "an OSSL_PARAM has five words");

/* The items of a ticket key, which is a Python tuple of bytes (`openssl.KeyParts`). */
enum { KEY_NAME, KEY_CIPHER, KEY_MAC };

/* Returns a new reference to the ticket key called `name` or, if `name` is empty, to the key that
 * encrypts new tickets. Returns NULL if there is no such key.
 */
static PyObject *
find_ticket_key(void *ssl, Span name)
{
    /* Python has stored the function that finds keys in the SSL_CTX. */
    PyObject *find_key = openssl.SSL_CTX_get_ex_data(openssl.SSL_get_SSL_CTX(ssl), 0);
    PyObject *key = find_key == NULL
                        ? NULL
                        : PyObject_CallFunction(find_key, "y#", name.at, (Py_ssize_t)name.size);
    if (PyErr_Occurred()) /* An exception cannot propagate through OpenSSL. */
        PyErr_WriteUnraisable(find_key);
    if (key == Py_None)
        Py_CLEAR(key);
    return key;
}

static inline const char *
ticket_key_part(PyObject *key, int index)
{
    return PyBytes_AS_STRING(PyTuple_GET_ITEM(key, index));
}

/* Prepares `cipher` and `mac` to encrypt one ticket if `is_encrypting`, or else to decrypt one.
 * Returns 1, or 0 if OpenSSL refuses the key.
 */
static int
use_ticket_key(PyObject *key, const char *iv, void *cipher, void *mac, int is_encrypting)
{
    Span secret = span_of(PyTuple_GET_ITEM(key, KEY_MAC));
    const Parameter parameters[] = {{"key", PARAMETER_OCTETS, secret.at, secret.size, 0},
                                    {"digest", PARAMETER_UTF8, "SHA256", 6, 0},
                                    {NULL, 0, NULL, 0, 0}};
    return openssl.EVP_CipherInit_ex(cipher, openssl.ticket_cipher, NULL,
                                     ticket_key_part(key, KEY_CIPHER), iv, is_encrypting) == 1 &&
           openssl.EVP_MAC_CTX_set_params(mac, parameters) == 1;
}

/* Prepares OpenSSL to encrypt a new ticket, and fills in the key's `name` and a random `iv`.
 * TICKET_UNKNOWN means that no ticket is issued.
 */
static int
prepare_ticket_encryption(void *ssl, char *name, char *iv, void *cipher, void *mac)
{
    PyObject *key = find_ticket_key(ssl, (Span){"", 0});
    if (key == NULL)
        return TICKET_UNKNOWN;
    memcpy(name, ticket_key_part(key, KEY_NAME), TICKET_NAME_BYTES);
    int is_prepared = getrandom(iv, TICKET_IV_BYTES, 0) == TICKET_IV_BYTES &&
                      use_ticket_key(key, iv, cipher, mac, 1);
    Py_DECREF(key);
    return is_prepared ? TICKET_GOOD : TICKET_UNKNOWN;
}

/* Prepares OpenSSL to decrypt a client's ticket with the key called `name`. TICKET_UNKNOWN leads to
 * a full handshake.
 */
static int
prepare_ticket_decryption(void *ssl, const char *name, const char *iv, void *cipher, void *mac)
{
    PyObject *key = find_ticket_key(ssl, (Span){name, TICKET_NAME_BYTES});
    int is_prepared = key != NULL && use_ticket_key(key, iv, cipher, mac, 0);
    Py_XDECREF(key);
    if (!is_prepared)
        return TICKET_UNKNOWN;
    /* In TLS 1.3 a ticket is valid for one connection only, so each resumption needs a new one. In
     * earlier versions, a ticket is renewed unless it has the current key.
     */
    key = openssl.SSL_version(ssl) < TLS1_3_VERSION ? find_ticket_key(ssl, (Span){"", 0}) : NULL;
    int has_current_key =
        key != NULL && !memcmp(name, ticket_key_part(key, KEY_NAME), TICKET_NAME_BYTES);
    Py_XDECREF(key);
    return has_current_key ? TICKET_GOOD : TICKET_TO_RENEW;
}

/* The ticket callback; see SSL_CTX_set_tlsext_ticket_key_evp_cb(3). It has to take the GIL, because
 * Python's `ssl` calls OpenSSL without it.
 */
static int
on_ticket(void *ssl, char *name, char *iv, void *cipher, void *mac, int is_encrypting)
{
    PyGILState_STATE state = PyGILState_Ensure();
    int result = is_encrypting ? prepare_ticket_encryption(ssl, name, iv, cipher, mac)
                               : prepare_ticket_decryption(ssl, name, iv, cipher, mac);
    PyGILState_Release(state);
    return result;
}

/* The ALPN callback, which chooses the first of our `protocols` that the client offers; see
 * SSL_CTX_set_alpn_select_cb(3).
 *
 * Each name in `offer` follows a length byte, and OpenSSL has checked those lengths. `protocols` is
 * a tuple of bytes, which can be read without the GIL.
 */
static int
on_alpn(void *Py_UNUSED(ssl), const char **chosen, uint8_t *chosen_bytes, const uint8_t *offer,
        unsigned int offer_bytes, PyObject *protocols)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(protocols); i++)
        for (const uint8_t *at = offer; at < offer + offer_bytes; at += 1 + *at) {
            Span offered = {(const char *)at + 1, *at};
            if (equals(offered, span_of(PyTuple_GET_ITEM(protocols, i)))) {
                *chosen = offered.at;
                *chosen_bytes = *at;
                return ALPN_CHOSEN;
            }
        }
    return ALPN_REFUSED;
}

PyObject *
tls_callbacks(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    if (openssl.memory_method == NULL)
        return PyErr_Format(PyExc_RuntimeError, "use_openssl has not been called");
    if (openssl.ticket_cipher == NULL &&
        (openssl.ticket_cipher = openssl.EVP_CIPHER_fetch(NULL, "AES-256-CBC", NULL)) == NULL)
        return PyErr_Format(PyExc_RuntimeError, "OpenSSL has no AES-256-CBC");
    return Py_BuildValue("(KK)", (unsigned long long)(uintptr_t)on_ticket,
                         (unsigned long long)(uintptr_t)on_alpn);
}
