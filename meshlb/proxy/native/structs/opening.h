/* What C needs to know to begin serving a new connection at a listener with HTTP or TLS.
 *
 * Each `F(type, name)` is also an attribute of the Python class with the struct's name, which
 * documents it; see `struct.h`.
 */

#pragma once

#include "struct.h"

#define HttpOpening_FIELDS(F) \
    F(object, context) \
    F(object, native) /* The clients that exist only as C structs. */ \
    F(object, scheduler) /* It spreads the steps of handshakes over the event loop. */ \
    F(object, overload_queue) /* Where new clients wait while the process is overloaded. */ \
    F(bool, has_tls) \
    F(float, idle_s) \
    F(float, recheck_s) /* How often a connection is checked for time-outs. */ \
    F(float, hand_over_after_s) /* How long C keeps a handshake or a lingering client. */ \
    F(int, handshakes) /* How many TLS handshakes are in progress in C. */
STRUCT(HttpOpening);
