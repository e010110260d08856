/* Sends this node's own responses again, and writes the access log.
 *
 * See `decision_cache/repeated_answers.py`. For the results of functions, see `../exchange.h`.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "facts.h"
#include "steps.h"

/* Logs an exchange that has ended; -1 with an exception. */
int log_exchange(FastPath *self, Exchange *exchange);

/* Lets `outgoing` have the response that `question` decides on, and counts and logs it. If that is
 * for Python, `reason` is counted. */
int answer(FastPath *self, const Client *client, Facts *facts, Outgoing *outgoing,
           PyObject *question, Count reason);
