/* Finds the decisions that Python has made for the same facts, and asks it for those that it has
 * not; see `decision_cache/decisions.py` and `fast_path/questions.py`.
 *
 * Functions that return an object return a new reference, or NULL with an exception.
 */

#pragma once

#include "../in_flight.h"
#include "../python_objects.h"
#include "../span.h"
#include "facts.h"
#include "steps.h"

/* The arguments with which all functions of `questions` begin, for `Py_BuildValue`. */
#define ASKING "OOy#OO"
#define ASKING_OF(facts) \
    (facts)->context, (facts)->route, (facts)->head.at, (Py_ssize_t)(facts)->head.size, \
        (facts)->peer, boolean((facts)->is_peer_secure)

/* Those that follow if Python has to fill in placeholders. */
#define VARIABLES "y#y#"
#define VARIABLES_OF(facts) \
    (facts)->request_id, (Py_ssize_t)(facts)->request_id_bytes, user_of(facts).at, \
        (Py_ssize_t)user_of(facts).size

static inline Decisions *
decisions_of(const Facts *facts)
{
    return AS(Decisions, cache_of(facts->context)->decisions);
}

static inline uint64_t *
numbers_of(PyObject *view)
{
    return PyMemoryView_GET_BUFFER(view)->buf;
}

static inline SessionMeter *
meter_of(PyObject *session)
{
    return AS(SessionMeter, PyTuple_GET_ITEM(session, METER));
}

/* Does as `SessionMeter.count`. */
static inline void
count_session(PyObject *session)
{
    long counted = integer_at(session, COUNTED);
    if (counted == COUNT_PINS_HIT)
        meter_of(session)->known++;
    else if (counted == COUNT_UNPINNED)
        meter_of(session)->keyless++;
    else
        meter_of(session)->begun++;
}

/* Counts a request; returns 0, which says that it is for Python if `what` is a reason. */
int count(const Facts *facts, Count what);

/* Returns the key that `template` makes of `facts`; None if there is no template, or if only Python
 * can tell a fact. `has_value` is as in `Filled`, and set without a key. */
PyObject *make_key(FastPath *self, Facts *facts, PyObject *template, int *has_value);

/* Returns the decision on `question`, from memory or from Python. */
PyObject *decide(FastPath *self, Facts *facts, PyObject *question);

/* Lets `facts` have `route`, and returns its plan, which the route owns; NULL with an exception. */
PyObject *use_route(Facts *facts, PyObject *route);

/* Does as `RouteTable.answering`, and returns as `use_route`. */
PyObject *find_plan(FastPath *self, Facts *facts, Span authority);

/* Does as `Decisions.recall`, for a client without HTTP; the result is borrowed, or NULL. */
PyObject *recall_session(FastPath *self, PyObject *context, PyObject *key);

/* Does as `Decisions.recall`, for a session that has been found. */
int session_holds(FastPath *self, const Facts *facts, PyObject *session);

/* Does as `which_session`, from memory or by asking Python. */
PyObject *find_session(FastPath *self, Facts *facts, PyObject *key, int has_id, int is_last);

/* Returns the last of the decisions that `picks` has prepared, where it stays; or None. */
PyObject *next_pick(FastPath *self, const Facts *facts, PyObject *picks);
