/* Checks the time-outs of the exchanges that C carries, in place of `exchange/timeouts.py`.
 *
 * C keeps an exchange until one of its time-outs is due. It then hands the exchange off to Python,
 * which decides what that means.
 */

#pragma once

#include "in_flight.h"

/* Checks the exchanges of the client at `fd`. Lowers `*next_check_at` to the time at which those
 * that stay in C have to be checked again. Returns 0, or -1 with an exception set.
 */
int check_exchanges(FastPath *self, int fd, double now, double *next_check_at);

/* Implements the Python method `FastPath.check`; see `net/reactor.py`. */
PyObject *FastPath_check(FastPath *self, PyObject *args);
