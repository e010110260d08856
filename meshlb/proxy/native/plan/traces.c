/* Continues or begins the W3C trace of a request, with its `traceparent` field. */
#include "traces.h"

#include "../python_objects.h"
#include "../span.h"
#include "text_syntax.h"

/* The offsets of the parts of `00-TRACE-SPAN-FLAGS`, and the sizes of the ids before hex coding. */
enum { TRACE_ID_AT = 3, SPAN_ID_AT = 36, FLAGS_AT = 53, TRACE_ID_BYTES = 16, SPAN_ID_BYTES = 8 };
static_assert(SPAN_ID_AT == TRACE_ID_AT + 2 * TRACE_ID_BYTES + 1 &&
                  FLAGS_AT == SPAN_ID_AT + 2 * SPAN_ID_BYTES + 1 &&
                  TRACEPARENT_BYTES == FLAGS_AT + 2,
              "the parts must fill a traceparent");

/* The fields of `tracers.Sampling`: the share of requests to sample, and whether to adopt the
 * sampling decision of a trusted proxy, and that of any other client.
 */
enum { SAMPLING_SHARE, SAMPLING_FOLLOWS_PROXIES, SAMPLING_FOLLOWS_OTHERS };

/* Returns the value of a lower-case hex digit, or -1 for any other character. */
static inline int
lower_hex_value(char digit)
{
    return digit >= '0' && digit <= '9'   ? digit - '0'
           : digit >= 'a' && digit <= 'f' ? digit - 'a' + 10
                                          : -1;
}

/* Returns whether `value` is a valid `traceparent`, by the rules of `TraceParent.parse`. */
static int
is_traceparent(Span value)
{
    /* The version `ff` is invalid. */
    if (value.size < TRACEPARENT_BYTES || begins_with(value, TEXT("ff")))
        return 0;
    /* An id that consists of zeros is invalid. */
    int has_trace_id = 0, has_span_id = 0;
    for (int i = 0; i < TRACEPARENT_BYTES; i++) {
        int is_dash = i + 1 == TRACE_ID_AT || i + 1 == SPAN_ID_AT || i + 1 == FLAGS_AT;
        int digit = lower_hex_value(value.at[i]);
        if (is_dash ? value.at[i] != '-' : digit < 0)
            return 0;
        has_trace_id |= digit > 0 && i >= TRACE_ID_AT && i < SPAN_ID_AT;
        has_span_id |= digit > 0 && i >= SPAN_ID_AT && i < FLAGS_AT;
    }
    /* A later version than 00 may have further parts. A comma means that the field was repeated. */
    Span rest = without_first(value, TRACEPARENT_BYTES);
    return has_trace_id && has_span_id &&
           (!rest.size ||
            (!begins_with(value, TEXT("00")) && rest.at[0] == '-' && !contains(rest, TEXT(","))));
}

int
begin_trace(Scratch *scratch, Facts *facts, PyObject *sampling)
{
    /* The random bytes are for the sampling decision, the span id and a new trace id. */
    uint32_t dice_roll;
    Span random_bytes =
        draw_random_bytes(scratch, sizeof(dice_roll) + SPAN_ID_BYTES + TRACE_ID_BYTES);
    if (random_bytes.at == NULL)
        return 0;
    memcpy(&dice_roll, random_bytes.at, sizeof(dice_roll));
    double sampled_share = PyFloat_AsDouble(PyTuple_GET_ITEM(sampling, SAMPLING_SHARE));
    /* `dice_roll` is uniform below 2 ** 32. */
    long flags = dice_roll < sampled_share * 0x1p32 ? SAMPLED : 0;

    Trace *trace = &facts->trace;
    Writer field_writer = writer_of(scratch->value), out = ARRAY_WRITER(trace->traceparent);
    Span incoming = field_value(facts->head, span_at(PARENT_FIELD_OBJECT, 0), &field_writer);
    APPEND(&out, "00-");
    if ((trace->is_continued = is_traceparent(incoming))) {
        /* Keep the caller's trace id, and its sampling decision if the settings say so. */
        int setting_index = is_relayed(facts) ? SAMPLING_FOLLOWS_PROXIES : SAMPLING_FOLLOWS_OTHERS;
        long incoming_flags = lower_hex_value(incoming.at[FLAGS_AT + 1]);
        if (PyTuple_GET_ITEM(sampling, setting_index) == Py_True)
            flags = incoming_flags & SAMPLED;
        /* This flag describes the trace id, so it is kept along with it. */
        flags |= incoming_flags & RANDOM_ID;
        append(&out, (Span){incoming.at + TRACE_ID_AT, 2 * (size_t)TRACE_ID_BYTES});
    }
    else
        format_hex(without_first(random_bytes, sizeof(dice_roll) + SPAN_ID_BYTES), &out);
    APPEND(&out, "-");
    format_hex((Span){random_bytes.at + sizeof(dice_roll), SPAN_ID_BYTES}, &out);
    APPEND(&out, "-0");
    append_byte(&out, LOWER_HEX_DIGITS[flags]);
    if (field_writer.has_overflowed || out.has_overflowed)
        return 0;
    trace->is_sampled = (flags & SAMPLED) != 0;
    trace->traceparent_bytes = TRACEPARENT_BYTES;
    return 1;
}

void
write_traceparent(EditedHead *head, const Trace *trace)
{
    /* A new trace also drops the client's `tracestate`. */
    remove_fields(head, trace->is_continued ? PARENT_FIELD_OBJECT : TRACE_FIELDS_OBJECT, Py_None);
    APPEND(&head->text, TRACEPARENT_LINE_START);
    append(&head->text, (Span){trace->traceparent, TRACEPARENT_BYTES});
    APPEND(&head->text, "\r\n");
}
