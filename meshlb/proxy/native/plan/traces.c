#include "traces.h"

#include "../python_objects.h"
#include "../span.h"
#include "text_syntax.h"

/* Where the parts of `00-TRACE-SPAN-FLAGS` begin, and how many random bytes the ids have. */
enum { TRACE_ID_AT = 3, SPAN_ID_AT = 36, FLAGS_AT = 53, TRACE_ID_BYTES = 16, SPAN_ID_BYTES = 8 };
static_assert(SPAN_ID_AT == TRACE_ID_AT + 2 * TRACE_ID_BYTES + 1 &&
                  FLAGS_AT == SPAN_ID_AT + 2 * SPAN_ID_BYTES + 1 &&
                  TRACEPARENT_BYTES == FLAGS_AT + 2,
              "the parts must fill a traceparent");

/* The fields of `tracers.Sampling`. */
enum { SAMPLING_SHARE, SAMPLING_FOLLOWS_PROXIES, SAMPLING_FOLLOWS_OTHERS };

static inline int
lower_digit(char digit)
{
    return digit >= '0' && digit <= '9'   ? digit - '0'
           : digit >= 'a' && digit <= 'f' ? digit - 'a' + 10
                                          : -1;
}

/* Does as `TraceParent.parse`; returns whether `value` is valid. */
static int
is_traceparent(Span value)
{
    if (value.size < TRACEPARENT_BYTES || begins_with(value, TEXT("ff")))
        return 0;
    int has_trace_id = 0, has_span_id = 0;
    for (int i = 0; i < TRACEPARENT_BYTES; i++) {
        int is_dash = i + 1 == TRACE_ID_AT || i + 1 == SPAN_ID_AT || i + 1 == FLAGS_AT;
        int digit = lower_digit(value.at[i]);
        if (is_dash ? value.at[i] != '-' : digit < 0)
            return 0;
        has_trace_id |= digit > 0 && i >= TRACE_ID_AT && i < SPAN_ID_AT;
        has_span_id |= digit > 0 && i >= SPAN_ID_AT && i < FLAGS_AT;
    }
    Span rest = without_first(value, TRACEPARENT_BYTES);
    return has_trace_id && has_span_id &&
           (!rest.size ||
            (!begins_with(value, TEXT("00")) && rest.at[0] == '-' && !contains(rest, TEXT(","))));
}

int
begin_trace(Scratch *scratch, Facts *facts, PyObject *sampling)
{
    uint32_t lot;
    Span drawn = draw(scratch, sizeof(lot) + SPAN_ID_BYTES + TRACE_ID_BYTES);
    if (drawn.at == NULL)
        return 0;
    memcpy(&lot, drawn.at, sizeof(lot));
    double share = PyFloat_AsDouble(PyTuple_GET_ITEM(sampling, SAMPLING_SHARE));
    long flags = lot < share * 0x1p32 ? SAMPLED : 0;
    Trace *trace = &facts->trace;
    Writer room = writer_of(scratch->value), own = ARRAY_WRITER(trace->own);
    Span caller = field_value(facts->head, span_at(PARENT_FIELD_OBJECT, 0), &room);
    APPEND(&own, "00-");
    if ((trace->is_continued = is_traceparent(caller))) {
        int follows = is_relayed(facts) ? SAMPLING_FOLLOWS_PROXIES : SAMPLING_FOLLOWS_OTHERS;
        long given = lower_digit(caller.at[FLAGS_AT + 1]);
        if (PyTuple_GET_ITEM(sampling, follows) == Py_True)
            flags = given & SAMPLED;
        flags |= given & RANDOM_ID;
        append(&own, (Span){caller.at + TRACE_ID_AT, 2 * (size_t)TRACE_ID_BYTES});
    }
    else
        in_hex(without_first(drawn, sizeof(lot) + SPAN_ID_BYTES), &own);
    APPEND(&own, "-");
    in_hex((Span){drawn.at + sizeof(lot), SPAN_ID_BYTES}, &own);
    APPEND(&own, "-0");
    append_byte(&own, LOWER_DIGITS[flags]);
    if (room.has_overflowed || own.has_overflowed)
        return 0;
    trace->is_sampled = (flags & SAMPLED) != 0;
    trace->own_bytes = TRACEPARENT_BYTES;
    return 1;
}

void
write_parent(Head *head, const Trace *trace)
{
    remove_fields(head, trace->is_continued ? PARENT_FIELD_OBJECT : TRACE_FIELDS_OBJECT);
    APPEND(&head->text, PARENT_LINE_START);
    append(&head->text, (Span){trace->own, TRACEPARENT_BYTES});
    APPEND(&head->text, "\r\n");
}
