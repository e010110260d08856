/* Looks for session keys outside the request's head: in its SOAP Header, and in the response, where
 * a backend may issue a new key. See `fast_path/session_callbacks.py`.
 *
 * Unless they say otherwise, the functions return 1 to continue, 0 to leave the exchange to Python,
 * or -1 with an exception set.
 */

#pragma once

#include "../exchange.h"
#include "../in_flight.h"
#include "heads.h"

/* Reads the SOAP Header elements with `names` into `facts->soap_elements`.
 *
 * `waits_for_body` says that the pool's first sticky rule reads SOAP. If the body has not begun to
 * arrive, this may then set `outgoing->awaits_body`, and return 0.
 */
int read_soap_header(FastPath *self, Facts *facts, OutgoingRequest *outgoing, PyObject *names,
                     int waits_for_body);

/* Notes whether the request may ask for a new session id, by the `IdRequests` in `id_requests`. If
 * so, and if the backend might compress that id with a coding that cannot be searched, this has
 * Python write the `head`.
 */
void expect_id(Facts *facts, EditedHead *head, PyObject *id_requests, PyObject *searchable_codings);

/* Checks, by the `steps` of `Plan.learning`, whether the response in `received` may begin a
 * session. If so, Python pins that session to the backend, that is, enters it in the stick table.
 * If this returns 0 and has set `exchange->claim`, the response waits in C until the cluster has
 * agreed on that entry.
 */
int learn_session(FastPath *self, Exchange *exchange, Span received, PyObject *steps);

/* Returns whether a Set-Cookie field in `lines` contains the lower-case `name` anywhere. */
int may_set_cookie(Span lines, Span name);

/* Checks a `piece` of a Server-Sent Events stream whose first event is still awaited. It leaves the
 * stream to Python if that event may issue a session id.
 */
int check_first_event(Exchange *exchange, const ResponsePiece *piece);

/* The `Py_BuildValue` format and the values of the arguments with which `claim_for_request` and
 * `claim_for_response` begin. A claim asks the cluster to agree on a session's backend.
 */
#define CLAIM_FORMAT "OOy#OiN"
/* clang-format off */
#define CLAIM_ARGS(exchange, on_claim_ended) \
    (exchange)->context, (exchange)->facts.route, \
    (exchange)->head, (Py_ssize_t)(exchange)->head_bytes, \
    (exchange)->session, (exchange)->client_fd, (on_claim_ended)
/* clang-format on */

/* Returns a new reference to the method that Python calls when a claim has ended; or NULL with an
 * exception set.
 */
static inline PyObject *
claim_callback_of(FastPath *self)
{
    return get_attribute((PyObject *)self, "_after_claim");
}
