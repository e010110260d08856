/* Prepares this node's own responses, such as a redirect or a 429, and writes the access log.
 *
 * Python renders such a response as a template, which C fills in for each request; see
 * `decision_cache/prerendered_responses.py`.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "facts.h"
#include "steps.h"

/* Writes the access-log line of a finished exchange. Returns 0, or -1 with an exception set. */
int log_exchange(FastPath *self, Exchange *exchange);

/* Puts a response of this node's own into `outgoing`, and counts and logs it. `callback` is the
 * `PlanCallback` that renders its template: a Python function, and the template for its cache key.
 *
 * Returns 1; 0 if Python has to respond, in which case `reason` is counted; or -1 with an exception
 * set.
 */
int prepare_local_response(FastPath *self, const Client *client, Facts *facts,
                           OutgoingRequest *outgoing, PyObject *callback, Count reason);
