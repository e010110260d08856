/* The callbacks that OpenSSL calls in each handshake, for session tickets and for ALPN; see
 * `net.tls.openssl.NativeTlsCallbacks`.
 *
 * They do the same as the Python callbacks in `net/tls/openssl.py`, which take several times as
 * long through `ctypes`.
 */

#pragma once

#include "prelude.h"

/* Returns the addresses of the ticket callback and of the ALPN callback; see `_fast_path.pyi`. */
PyObject *tls_callbacks(PyObject *module, PyObject *ignored);
