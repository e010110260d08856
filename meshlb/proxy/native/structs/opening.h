/* The plan for the new connections of a listener with HTTP or TLS. */

#pragma once

#include "struct.h"

#define HttpOpening_FIELDS(F) \
    F(object, context) \
    F(object, native) \
    F(object, scheduler) \
    F(object, overload_queue) \
    F(bool, has_tls) \
    F(float, idle_s) \
    F(float, recheck_s) \
    F(float, brief_s) \
    F(int, handshakes)
STRUCT(HttpOpening);
