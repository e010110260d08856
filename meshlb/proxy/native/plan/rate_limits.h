/* The request limits of routes; see `core/load/rate_limits.py`. */

#pragma once

#include "../prelude.h"

/* Does as `Limit.admit`, for a client that is counted already, is admitted, and need not be
 * reported to other nodes. 1: done; 0: nothing has changed, and Python has to decide unless the
 * client `is_beyond` its limit; -1 with an exception. */
int admit(PyObject *limit, PyObject *key, PyObject *now, int *is_beyond);

/* Calls a method of `limit` with `key`, and with `now` unless that is NULL. Returns 1 unless that
 * returns False; -1 with an exception. */
int call_limit(PyObject *limit, PyObject *method, PyObject *key, PyObject *now);
