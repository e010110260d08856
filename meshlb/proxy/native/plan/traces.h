/* Continues or begins the trace of a request; see `core/protocols/http/trace_context.py`. */

#pragma once

#include "facts.h"
#include "heads.h"

#define PARENT_LINE_START "traceparent: "
#define PARENT_LINE_BYTES (sizeof(PARENT_LINE_START "\r\n") - 1 + TRACEPARENT_BYTES)

/* Does as `Tracer.begin`; 0 if there are no random bytes, or no room. */
int begin_trace(Scratch *scratch, Facts *facts, PyObject *sampling);

/* Does as `with_parent`. `head` has reserved room for the line. */
void write_parent(Head *head, const Trace *trace);
