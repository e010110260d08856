/* Back-pressure: lets an exchange wait for a client or a backend that accepts bytes slowly.
 *
 * A stalled exchange keeps the unsent part of one read, and reads no more until that is sent.
 * Meanwhile its sockets are watched for other events than their Python `ReactorStream` has asked
 * for; `end_stall` undoes that.
 */

#pragma once

#include "in_flight.h"

/* Stalls `exchange`: keeps a copy of `unsent` for its backend or, once the response has started,
 * for its client. If it cannot stall, Python continues it. Returns 0, or -1 with an exception set.
 */
int begin_stall(FastPath *self, Exchange *exchange, Span unsent);

/* Tells Python if the send to the backend that has just failed has met a reset or a time-out, which
 * the kernel reports only once. Returns 0, or -1 with an exception set.
 */
int report_upload_error(FastPath *self, Exchange *exchange);

/* Handles an event of either socket of a stalled exchange. Returns 1, or -1 with an exception set.
 */
int on_stalled_event(FastPath *self, Exchange *exchange, int fd, uint32_t mask);
