/* Checks the flights that last, in place of `exchange/timeouts.py`.
 *
 * A flight stays here until one of its time-outs is due. Python then decides what that means.
 */

#pragma once

#include "flights.h"

/* Checks the flights of the client at `fd`, and brings `*next_at` forward to when those that stay
 * have to be checked again; -1 with an exception. */
int check_flights(FastPath *self, int fd, double now, double *next_at);

/* `FastPath.check`; see `net/reactor.py`. */
PyObject *FastPath_check(FastPath *self, PyObject *args);
