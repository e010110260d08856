/* Looks up routing decisions in a listener's cache, and calls Python on a miss.
 *
 * C makes no policy decision itself. For example, Python resolves a cookie to its backend once, and
 * caches the result under a key made of the facts (request properties) that it has read. Later
 * requests with the same key stay in C. See `decision_cache/decisions.py` and
 * `fast_path/callbacks.py`.
 *
 * A `callback` is a `PlanCallback`: a Python function, and the template for its cache key. A
 * `session` is a `KnownSession`, the decision on the backend of a request. Unless they say
 * otherwise, functions that return an object return a new reference, or NULL with an exception set.
 */

#pragma once

#include "../in_flight.h"
#include "../python_objects.h"
#include "../span.h"
#include "facts.h"
#include "steps.h"

/* The `Py_BuildValue` format and the values of the arguments with which most callbacks in
 * `fast_path/callbacks.py` begin.
 */
#define REQUEST_FORMAT "OOy#OO"
#define REQUEST_ARGS(facts) \
    (facts)->context, (facts)->route, (facts)->head.at, (Py_ssize_t)(facts)->head.size, \
        (facts)->peer, boolean((facts)->is_peer_secure)

/* The arguments that follow those if Python has to fill in placeholders such as the user. */
#define VARIABLES_FORMAT "y#y#"
#define VARIABLES_ARGS(facts) \
    (facts)->request_id, (Py_ssize_t)(facts)->request_id_bytes, user_of(facts).at, \
        (Py_ssize_t)user_of(facts).size

static inline Decisions *
decisions_of(const Facts *facts)
{
    return AS(Decisions, cache_of(facts->context)->decisions);
}

/* Returns the array of 64-bit counters behind a Python `memoryview`. */
static inline uint64_t *
counters_in(PyObject *view)
{
    return PyMemoryView_GET_BUFFER(view)->buf;
}

/* Returns the session counters of the pool of `session`. */
static inline SessionMeter *
meter_of(PyObject *session)
{
    return AS(SessionMeter, PyTuple_GET_ITEM(session, METER));
}

/* Counts a request in its pool's session counters: as one that has followed its session's
 * stick-table entry (pin), as one without a session key, or as the start of a session. Python's
 * version is `SessionMeter.count`.
 */
static inline void
count_session(PyObject *session)
{
    long counter = integer_at(session, COUNTED);
    if (counter == COUNT_PINS_HIT)
        meter_of(session)->known++;
    else if (counter == COUNT_UNPINNED)
        meter_of(session)->keyless++;
    else
        meter_of(session)->new_sessions++;
}

/* Adds a request to the counter `counter`. It always returns 0, the result for "leave this to
 * Python", so that a caller can count its reason for leaving and return in one statement.
 */
int count_request(const Facts *facts, Count counter);

/* Returns the cache key that `template` makes of `facts`, as bytes. Returns None if `template` is
 * None, or if only Python can determine one of its facts.
 *
 * `*has_value` becomes 0 only if a key was made and all of its facts are empty.
 */
PyObject *make_cache_key(FastPath *self, Facts *facts, PyObject *template, int *has_value);

/* Returns the cached result of `callback`, or else calls Python for it. */
PyObject *get_decision(FastPath *self, Facts *facts, PyObject *callback);

/* Makes `route` the route of `facts`, and returns its plan (its compiled steps) as a borrowed
 * reference; or NULL with an exception set.
 */
PyObject *use_route(Facts *facts, PyObject *route);

/* Finds the route of a request for the host `authority`, as `RouteTable.select_route` does in
 * Python, and passes it to `use_route`, whose result it returns.
 */
PyObject *find_plan(FastPath *self, Facts *facts, Span authority);

/* Returns the cached session for `key` as a borrowed reference, or NULL if there is no valid one.
 * This is for TCP and UDP clients; Python's version is `Decisions.look_up_session`.
 */
PyObject *find_cached_session(FastPath *self, PyObject *context, PyObject *key);

/* Returns whether a cached `session` is still valid: for example, it has not expired or moved, and
 * its backend accepts it. Python's version is `Decisions.look_up_session`.
 */
int is_session_valid(FastPath *self, const Facts *facts, PyObject *session);

/* Returns the cached session for `key`, or else the result of Python's `resolve_session`: a
 * session, None if Python has to take the request, or False if it counts as one without a session
 * key.
 *
 * `has_id` says that `key` includes an id that a backend may have issued. `is_last_request` says
 * that the session is unlikely to send more requests, so the decision is not cached.
 */
PyObject *find_session(FastPath *self, Facts *facts, PyObject *key, int has_id,
                       int is_last_request);

/* Returns the next decision that the balancer has prepared for requests without a session key,
 * without removing it from `picks`. Returns None if Python has to take the request.
 */
PyObject *peek_next_pick(FastPath *self, const Facts *facts, PyObject *picks);
