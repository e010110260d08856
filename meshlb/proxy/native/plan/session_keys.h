/* Looks for the session keys that templates cannot read: in SOAP Headers, and in responses.
 *
 * See `fast_path/session_questions.py`. For the results of functions, see `../exchange.h`.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"

/* Sets `facts->soap_elements`, for the elements with `names`. `is_needed`: no earlier rule can
 * decide. */
int read_soap_header(FastPath *self, Facts *facts, Outgoing *outgoing, PyObject *names,
                     int is_needed);

/* Lets Python pin the session that the response in `received` may begin, by the `steps` of
 * `Plan.learning`. 0 with `exchange->claim`: the response waits for the cluster. */
int look_for_session(FastPath *self, Exchange *exchange, Span received, PyObject *steps);

/* Returns whether the field `lines` of a response set a cookie that may be called `name`. */
int sets_cookie(Span lines, Span name);

/* Checks that a `piece` of an event stream that `awaits_first_event` issues no session id. */
int watch_events(Exchange *exchange, const Piece *piece);

/* The arguments with which the functions for claims begin, for `Py_BuildValue`. */
#define CLAIMING "OOy#OiN"
#define CLAIMING_OF(exchange, after) \
    (exchange)->context, (exchange)->facts.route, (exchange)->head, (Py_ssize_t)(exchange)->head_bytes, \
        (exchange)->session, (exchange)->client_fd, (after)

/* Returns a new reference to the `AfterClaim`; NULL with an exception. */
static inline PyObject *
after_claim_of(FastPath *self)
{
    return get_attribute((PyObject *)self, "_after_claim");
}
