/* Checks rate limits, which have a leaky bucket for each client; see `core/load/rate_limits.py`. */

#pragma once

#include "../prelude.h"

/* Counts a request of the client `key`, for the common case of `Limit.admit`: the client has a
 * bucket, is within its limit, and need not be queued for a report to other processes.
 *
 * Returns 1 if the request is admitted, or -1 with an exception set. After 0 nothing has changed:
 * the request is refused if `*is_over_limit` is set, and otherwise Python has to decide.
 */
int try_admit(PyObject *limit, PyObject *key, PyObject *now, int *is_over_limit);

/* Calls the Python `method` of `limit` with `key`, and with `now` unless that is NULL. Returns 0 if
 * the method returns False, 1 for any other result, or -1 with an exception set.
 */
int call_limit_method(PyObject *limit, PyObject *method, PyObject *key, PyObject *now);
