/* Parses the few parts of a TLS ClientHello that are not left to OpenSSL. */

#pragma once

#include "span.h"

/* The first byte of a ClientHello's record (RFC 8446 5.1). */
#define HANDSHAKE_RECORD 0x16

/* Returns whether the ClientHello at the start of `record` asks to resume a session. Like
 * `names_and_tickets.offers_ticket` in Python, this is a cheap hint that validates nothing.
 */
int offers_ticket(Span record);
