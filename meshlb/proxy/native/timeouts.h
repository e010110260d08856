/* Checks the exchanges that last, in place of `exchange/timeouts.py`.
 *
 * An exchange stays here until one of its time-outs is due. Python then decides what that means.
 */

#pragma once

#include "in_flight.h"

/* Checks the exchanges of the client at `fd`, and brings `*next_at` forward to when those that stay
 * have to be checked again; -1 with an exception. */
int check_exchanges(FastPath *self, int fd, double now, double *next_at);

/* `FastPath.check`; see `net/reactor.py`. */
PyObject *FastPath_check(FastPath *self, PyObject *args);
