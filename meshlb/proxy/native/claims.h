/* Continues exchanges that have waited for a claim, that is, for the cluster to agree on the
 * backend of a new session.
 *
 * A request with a new session key waits for one, and so does a response that begins a session. The
 * Python side is `exchange/claims_in_c.py`.
 */

#pragma once

#include "in_flight.h"

/* Continues the exchange of the client at `client_fd` whose `claim` has ended. Returns 0, or -1
 * with an exception set.
 *
 * `result` is the routing decision (`KnownSession`) for a request that has waited, or the bytes of
 * a response that has waited. None means that Python has to continue the exchange.
 */
int continue_after_claim(FastPath *self, int client_fd, PyObject *claim, PyObject *result);

/* Stops reading from the backend while the response waits for its claim. Returns 0, or -1 with an
 * exception set.
 */
int pause_for_claim(FastPath *self, Exchange *exchange);
