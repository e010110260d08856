/* Continues with exchanges that have waited for the cluster; see `exchange/claims_in_c.py`. */

#pragma once

#include "in_flight.h"

/* Does the work of `AfterClaim`; -1 with an exception. */
int continue_after_claim(FastPath *self, int client_fd, PyObject *claim, PyObject *result);

/* Stops reading from the backend of a response that waits for its claim; -1 with an exception. */
int pause_for_claim(FastPath *self, Exchange *exchange);
