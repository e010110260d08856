/* Reads the little of TLS that is not left to OpenSSL. */

#pragma once

#include "span.h"

/* The first byte of a ClientHello's record (RFC 8446 5.1). */
#define HANDSHAKE_RECORD 0x16

/* Does as `names_and_tickets.offers_ticket`. */
int offers_ticket(Span record);
