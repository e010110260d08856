/* Continues or begins the W3C trace of a request, with its `traceparent` field; see
 * `core/protocols/http/trace_context.py`.
 */

#pragma once

#include "facts.h"
#include "heads.h"

#define TRACEPARENT_LINE_START "traceparent: "
#define TRACEPARENT_LINE_BYTES (sizeof(TRACEPARENT_LINE_START "\r\n") - 1 + TRACEPARENT_BYTES)

/* Fills in `facts->trace`: makes the `traceparent` for the backend, and decides by the settings in
 * `sampling` whether the request is sampled. Python's version is `Tracer.begin`.
 *
 * Returns 1, or 0 to leave the request to Python, if there are no random bytes or a buffer is too
 * small.
 */
int begin_trace(Scratch *scratch, Facts *facts, PyObject *sampling);

/* Replaces the client's `traceparent` in `head`, which has reserved space for that line. If the
 * trace is new, this also removes `tracestate`. Python's version is `with_parent`.
 */
void write_traceparent(EditedHead *head, const Trace *trace);
