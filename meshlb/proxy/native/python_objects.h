/* Gives C access to meshlb's Python code: to its constants, functions and classes, and to the slots
 * (instance attributes) that `slots.h` lists.
 *
 * Only Python defines these. They are looked up by name when the C module is imported, so that
 * import fails if one of them has been renamed there and not here.
 */

#pragma once

#include "slots.h"
#include "span.h"
#include "structs/all.h"

/* The numbers that Python defines. Each row has the C type, the name, and the module below `meshlb`
 * that defines and documents the number. C gets a global variable of the same name.
 */
/* clang-format off */
#define LIMITS(LIMIT) \
    /* Reading, and the event loop. */ \
    LIMIT(long, READ_BYTES, "net.stream") \
    LIMIT(long, BATCH_EVENTS_MAX, "net.reactor") \
    LIMIT(long, HANG_UPS_PER_BATCH_MAX, "net.reactor") \
    LIMIT(double, TICK_S, "net.deadlines") \
    /* Backend connections, retries and response statuses. */ \
    LIMIT(long, IDLE_CONNECTIONS_MAX, "upstream.connections.reuse") \
    LIMIT(double, ASSUMED_IDLE_TIMEOUT_S, "upstream.connections.reuse") \
    LIMIT(long, SEND_WINDOW_BYTES_MIN, "upstream.connections.http2") \
    LIMIT(long, RETRY_BODY_BYTES_MAX, "proxy.exchange.backends.retries") \
    LIMIT(long, FAILURE_STATUS_MIN, "upstream.backend") \
    LIMIT(double, IDLE_MARGIN_S, "core.protocols.http.response") \
    LIMIT(int, STATUS_CREATED, "core.affinity.keys.room_names") \
    LIMIT(int, STATUS_ACCEPTED, "core.affinity.keys.room_names") \
    LIMIT(int, SWITCHING_PROTOCOLS, "core.protocols.http.response") \
    /* TLS session tickets. */ \
    LIMIT(long, EXTENSIONS_MAX, "core.protocols.tls.names_and_tickets") \
    LIMIT(long, TICKET_NAME_BYTES, "core.protocols.tls.names_and_tickets") \
    /* The counting and sampling of requests. */ \
    LIMIT(long, CANDIDATES_MAX, "proxy.logs.request_counts") \
    LIMIT(long, FINISHED_MAX, "proxy.logs.request_counts") \
    LIMIT(long, SIMPLE_STATUS, "proxy.logs.request_counts") \
    LIMIT(long, ERROR_STATUS_MIN, "proxy.logs.reasons") \
    /* Client connections and their requests. */ \
    LIMIT(long, UNDELIVERED_BYTES_MAX, "proxy.http1.connection") \
    LIMIT(long, PEEK_BYTES, "proxy.listeners.handshakes") \
    LIMIT(long, FIELDS_MAX, "core.protocols.http.fields") \
    LIMIT(long, SESSION_CACHE_KEY_BYTES_MAX, "proxy.decision_cache.decisions") \
    LIMIT(long, SCANNED_BYTES_MAX, "core.protocols.http.body_scanner") \
    LIMIT(long, CONDITION_BYTES_MAX, "proxy.routing.conditions") \
    LIMIT(long, WORK_MAX, "proxy.routing.regex_budget") \
    LIMIT(long, REQUEST_ID_BYTES, "proxy.rewriting.headers") \
    /* The flags of a W3C `traceparent` field. */ \
    LIMIT(long, SAMPLED, "core.protocols.http.trace_context") \
    LIMIT(long, RANDOM_ID, "core.protocols.http.trace_context") \
    /* The sizes of buffers, compressed bodies, TLS records and batches of work. */ \
    LIMIT(long, UNREAD_BYTES_MAX, "proxy.http2.connection") \
    LIMIT(long, BACKLOG_BYTES_MAX, "proxy.http2.stream") \
    LIMIT(long, COMPRESS_BYTES_MIN, "proxy.filters.compression") \
    LIMIT(long, RECORD_BYTES, "net.tls.channel") \
    LIMIT(long, CHECKS_MAX, "net.deadlines") \
    LIMIT(long, LARGE_BATCH_EVENTS_MIN, "net.reactor") \
    /* TCP keepalive. */ \
    LIMIT(int, KEEPALIVE_IDLE_S, "net.sockets.tcp") \
    LIMIT(int, KEEPALIVE_EVERY_S, "net.sockets.tcp") \
    LIMIT(int, KEEPALIVE_PROBES, "net.sockets.tcp") \
    /* How long a client waits before it counts as kept waiting, or as having given up. */ \
    LIMIT(double, STILL_WAITING_AFTER_S, "outcomes") \
    LIMIT(double, GAVE_UP_AFTER_S, "outcomes") \
    /* The longest wait for the first renewal of a tunnel's pin. */ \
    LIMIT(double, RENEWAL_INTERVAL_S_MAX, "tunnel.tunnel") \
    /* The bits that record what has happened in a tunnel, and the codes of WebSocket's Close. */ \
    LIMIT(int, CARRIES_TLS, "tunnel.outcome_flags") \
    LIMIT(int, CLIENT_SENT, "tunnel.outcome_flags") \
    LIMIT(int, CLIENT_SENT_LAST, "tunnel.outcome_flags") \
    LIMIT(int, BACKEND_SENT, "tunnel.outcome_flags") \
    LIMIT(int, CLIENT_ENDED, "tunnel.outcome_flags") \
    LIMIT(int, BACKEND_ENDED, "tunnel.outcome_flags") \
    LIMIT(int, CLIENT_RESET, "tunnel.outcome_flags") \
    LIMIT(int, BACKEND_RESET, "tunnel.outcome_flags") \
    LIMIT(int, CLIENT_SENT_CLOSE, "tunnel.outcome_flags") \
    LIMIT(int, BACKEND_SENT_CLOSE, "tunnel.outcome_flags") \
    LIMIT(int, DROP_DECIDED, "tunnel.outcome_flags") \
    LIMIT(int, CLOSING, "tunnel.outcome_flags") \
    LIMIT(int, CLOSE_FRAME, "tunnel.outcome_flags") \
    LIMIT(int, POLICY_VIOLATION, "tunnel.outcome_flags") \
    LIMIT(int, APPLICATION_CODE_MIN, "tunnel.outcome_flags") \
    LIMIT(int, WAS_BRIEF, "tunnel.outcome_flags") \
    /* Tunnels and UDP flows. */ \
    LIMIT(long, SPLICED_FROM_BYTES, "tunnel.native_tunnels") \
    LIMIT(long, UNLOGGED_MAX, "tunnel.native_tunnels") \
    LIMIT(double, SHORT_OF_PORTS_S, "proxy.listeners.tcp_plan") \
    LIMIT(long, DATAGRAMS_PER_EVENT_MAX, "proxy.listeners.udp") \
    LIMIT(long, REPLIES_PER_EVENT_MAX, "proxy.listeners.udp_flow") \
    LIMIT(long, RESENDABLE_BYTES_MAX, "proxy.listeners.udp_flow") \
    LIMIT(long, PORT_TRIES_MAX, "proxy.listeners.udp_ports") \
    LIMIT(double, PAUSE_S_MAX, "proxy.listeners.udp_plan") \
    LIMIT(long, DATAGRAMS_PER_PAUSE, "proxy.listeners.udp_plan") \
    LIMIT(double, SPARE_SOCKET_S, "proxy.listeners.udp_plan") \
    LIMIT(double, COUNT_SERVED_EVERY_S, "proxy.listeners.udp_flow") \
    LIMIT(long, BULKY_BYTES_MIN, "tunnel.tunnel") \
    /* The limits of HTTP/2. */ \
    LIMIT(double, TIME_SLICE_S_MAX, "proxy.http2.connection") \
    LIMIT(double, QUIET_S, "proxy.http2.graceful_close") \
    LIMIT(long, USELESS_FRAMES_MAX, "proxy.http2.flood_limits") \
    LIMIT(long, ENTRY_BYTES, "core.protocols.http2.hpack") \
    LIMIT(long, FRAME_HEAD_BYTES, "core.protocols.http2.frames") \
    LIMIT(long, FRAME_BYTES_MAX, "core.protocols.http2.frames") \
    LIMIT(long, WINDOW_MAX, "core.protocols.http2.frames") \
    /* The frame types, settings and flags of HTTP/2 (RFC 9113). */ \
    LIMIT(long, DATA, "core.protocols.http2.frames") \
    LIMIT(long, HEADERS, "core.protocols.http2.frames") \
    LIMIT(long, RST_STREAM, "core.protocols.http2.frames") \
    LIMIT(long, SETTINGS, "core.protocols.http2.frames") \
    LIMIT(long, PING, "core.protocols.http2.frames") \
    LIMIT(long, GOAWAY, "core.protocols.http2.frames") \
    LIMIT(long, WINDOW_UPDATE, "core.protocols.http2.frames") \
    LIMIT(long, PRIORITY, "core.protocols.http2.frames") \
    LIMIT(long, CONTINUATION, "core.protocols.http2.frames") \
    LIMIT(long, ENABLE_PUSH, "core.protocols.http2.frames") \
    LIMIT(long, MAX_CONCURRENT_STREAMS, "core.protocols.http2.frames") \
    LIMIT(long, INITIAL_WINDOW_SIZE, "core.protocols.http2.frames") \
    LIMIT(long, MAX_FRAME_SIZE, "core.protocols.http2.frames") \
    LIMIT(long, MAX_HEADER_LIST_SIZE, "core.protocols.http2.frames") \
    LIMIT(long, ENABLE_CONNECT_PROTOCOL, "core.protocols.http2.frames") \
    LIMIT(long, ACK, "core.protocols.http2.frames") \
    LIMIT(long, END_STREAM, "core.protocols.http2.frames") \
    LIMIT(long, END_HEADERS, "core.protocols.http2.frames") \
    LIMIT(long, PADDED, "core.protocols.http2.frames") \
    LIMIT(long, HAS_PRIORITY, "core.protocols.http2.frames")
/* clang-format on */

#define DECLARE_LIMIT(type, name, module) extern type name;
LIMITS(DECLARE_LIMIT)

/* The other objects that Python defines. Each row has the name, and the module below `meshlb`. C
 * gets a global variable whose name is the same, followed by `_OBJECT`.
 */
/* clang-format off */
#define OBJECTS(OBJECT) \
    /* The checks, at import, that the classes are as C expects them. */ \
    OBJECT(check_struct, "native") \
    OBJECT(check_type, "native") \
    /* Plans, which are routes compiled for C, and the enums in them. */ \
    OBJECT(Do, "proxy.plans.steps") \
    OBJECT(Count, "proxy.plans.steps") \
    OBJECT(Fact, "proxy.plans.facts") \
    OBJECT(Escape, "proxy.plans.facts") \
    OBJECT(plan_of, "proxy.fast_path.plan") \
    /* What C calls or uses when it needs Python to decide something about a request. */ \
    OBJECT(run_callback, "proxy.fast_path.callbacks") \
    OBJECT(resolve_session, "proxy.fast_path.session_callbacks") \
    OBJECT(record_pin, "proxy.fast_path.session_callbacks") \
    OBJECT(claim_for_request, "proxy.fast_path.session_callbacks") \
    OBJECT(claim_for_response, "proxy.fast_path.session_callbacks") \
    OBJECT(soap_elements, "proxy.fast_path.session_callbacks") \
    OBJECT(PLAIN_XML, "proxy.fast_path.session_callbacks") \
    OBJECT(request_head, "proxy.fast_path.callbacks") \
    OBJECT(response_head, "proxy.fast_path.callbacks") \
    OBJECT(LOG_DROPPED_UPGRADE, "proxy.fast_path.callbacks") \
    OBJECT(IDENTIFY_CLIENT, "proxy.fast_path.callbacks") \
    OBJECT(CHOOSE_ROUTE, "proxy.fast_path.callbacks") \
    OBJECT(create_request_counters, "proxy.fast_path.callbacks") \
    OBJECT(take_sample, "proxy.fast_path.callbacks") \
    OBJECT(record_traced_exchange, "proxy.fast_path.callbacks") \
    /* Tracing, logging, sessions, rate limits, TLS identities, queues, counts and time-outs. */ \
    OBJECT(PARENT_FIELD, "core.protocols.http.trace_context") \
    OBJECT(TRACE_FIELDS, "core.protocols.http.trace_context") \
    OBJECT(NOTE, "proxy.logs.access_log") \
    OBJECT(EVENT_STREAM, "core.affinity.learning.issued_session_ids") \
    OBJECT(CONTINUE_RESPONSE, "core.protocols.http.soap") \
    OBJECT(may_issue_id, "core.affinity.learning.issued_session_ids") \
    OBJECT(ADMIT, "core.load.rate_limits") \
    OBJECT(TAKE_BACK, "core.load.rate_limits") \
    OBJECT(IDENTITY, "proxy.plans.facts") \
    OBJECT(SERVER_NAME, "proxy.plans.facts") \
    OBJECT(NO_IDENTITY, "core.protocols.tls.client_identity") \
    OBJECT(IS_FULL, "upstream.queueing") \
    OBJECT(SLOT_FREE, "upstream.queueing") \
    OBJECT(abort_after_bug, "net.containment") \
    OBJECT(BackendOutcome, "upstream.outcome") \
    OBJECT(BUCKETS_S, "counters") \
    OBJECT(GRPC_ERRORS, "proxy.logs.reasons") \
    OBJECT(renew_in_flight, "proxy.exchange.timeouts") \
    OBJECT(count_silent_backend, "proxy.exchange.timeouts") \
    /* HPACK, and the translation between HTTP/2 and HTTP/1.1. */ \
    OBJECT(STATIC_TABLE, "core.protocols.http2.hpack") \
    OBJECT(HUFFMAN_BITS, "core.protocols.http2.hpack") \
    OBJECT(NO_TABLE, "core.protocols.http2.hpack") \
    OBJECT(PHRASES, "core.protocols.http2.translation") \
    OBJECT(may_be_response_trailer, "core.protocols.http.framing") \
    /* The classes in which C hands its state off to Python. */ \
    OBJECT(FastPathStream, "upstream.connections.http2") \
    OBJECT(FastPathExchange, "proxy.exchange.fast_path_handoff") \
    OBJECT(FastPathResponse, "upstream.connections.http1") \
    OBJECT(OpenedWebSocket, "proxy.http1.websocket_in_c") \
    /* The scheduler's stages for a TLS handshake, and the phases of an HTTP/1.1 connection. */ \
    OBJECT(FIRST_STEP, "proxy.listeners.http_opening") \
    OBJECT(NEXT_STEP, "proxy.listeners.http_opening") \
    OBJECT(HEAD, "proxy.http1.connection") \
    OBJECT(FAST, "proxy.http1.connection")
/* clang-format on */

#define DECLARE_OBJECT(name, module) extern PyObject *name##_OBJECT;
OBJECTS(DECLARE_OBJECT)

/* Fetches the numbers and objects in the two lists above. Returns 0, or -1 with an exception set.
 */
int import_constants(void);

/* Each class in `slots.h` gets a global variable, such as `stream_class`. */
#define DECLARE_CLASS(owner, name, module) extern PyObject *owner##_class;
CLASSES(DECLARE_CLASS)
extern PyObject *socket_class; /* The class of sockets without TLS. */
extern PyObject *ssl_class;    /* The class of `TlsChannel.tls`. */

/* The byte offset of each slot within its object, in a field such as `stream_fd`. */
#define DECLARE(owner, name, type) Py_ssize_t owner##_##name;
typedef struct {
    SLOTS(DECLARE)
} SlotOffsets;

extern SlotOffsets offsets;

/* Returns the address of the slot at `offset` in `object`. */
static inline PyObject **
slot_at(PyObject *object, Py_ssize_t offset)
{
    assert(offset >= (Py_ssize_t)sizeof(PyObject) && offset < Py_TYPE(object)->tp_basicsize);
    return (PyObject **)((char *)object + offset);
}

/* Returns a borrowed reference to the value of a slot, or NULL if it is unset. */
static inline PyObject *
get_slot(PyObject *object, Py_ssize_t offset)
{
    return *slot_at(object, offset);
}

/* Stores a new reference to `value` in a slot, and releases the old value. */
static inline void
set_slot(PyObject *object, Py_ssize_t offset, PyObject *value)
{
    PyObject **slot = slot_at(object, offset), *old = *slot;
    *slot = Py_NewRef(value);
    Py_XDECREF(old);
}

/* These read and write `object.name`. `owner` is the short name of the object's class in `slots.h`,
 * as in `GET(stream, closed, connection)`. */
#define GET(owner, name, object) get_slot(object, offsets.owner##_##name)
#define SET(owner, name, object, value) set_slot(object, offsets.owner##_##name, value)

/* Fetches the classes, and the offsets of their slots. Returns 0, or -1 with an exception set. */
int find_slots(void);

static inline double
get_number(PyObject *object, Py_ssize_t offset)
{
    return PyFloat_AsDouble(get_slot(object, offset));
}

/* Stores a float in a slot. Returns 0, or -1 with an exception set. */
int set_number(PyObject *object, Py_ssize_t offset, double value);

/* These work like GET and SET, for a slot that holds a float. */
#define NUMBER(owner, name, object) get_number(object, offsets.owner##_##name)
#define SET_NUMBER(owner, name, object, value) set_number(object, offsets.owner##_##name, value)

/* Stores an int in a slot. Returns 0, or -1 with an exception set. */
int set_integer(PyObject *object, Py_ssize_t offset, long long value);

/* These work like GET and SET, for a slot that holds an int. */
#define INTEGER(owner, name, object) PyLong_AsLongLong(GET(owner, name, object))
#define SET_INTEGER(owner, name, object, value) set_integer(object, offsets.owner##_##name, value)
#define ADD_INTEGER(owner, name, object, by) \
    SET_INTEGER(owner, name, object, INTEGER(owner, name, object) + (by))

/* The next three functions return parts of `context`, the `ListenerContext` of a listener: its
 * clients, its cached routing decisions, and its request counters with the access log.
 */
static inline ListenerClients *
clients_of(PyObject *context)
{
    return AS(ListenerClients, GET(context, clients, context));
}

static inline DecisionCache *
cache_of(PyObject *context)
{
    return AS(DecisionCache, GET(context, cache, context));
}

static inline RequestRecorder *
recorder_of(PyObject *context)
{
    return AS(RequestRecorder, GET(context, recorder, context));
}

static inline Span
span_of(PyObject *bytes)
{
    return (Span){PyBytes_AS_STRING(bytes), PyBytes_GET_SIZE(bytes)};
}

/* These work like `PyObject_GetAttrString`, `PyObject_SetAttrString` and `PyObject_CallMethod`, but
 * `name` has to be a string literal. Python's functions make a new string for each call, which
 * misses its attribute cache, and evicts another entry from it.
 */
PyObject *get_attribute(PyObject *object, const char *name);
int set_attribute(PyObject *object, const char *name, PyObject *value);
PyObject *call_method(PyObject *object, const char *name, const char *format, ...);

/* Releases the result of a Python call. Returns 0, or -1 if the call has raised. */
static inline int
discard_result(PyObject *result)
{
    Py_XDECREF(result);
    return result == NULL ? -1 : 0;
}

/* Removes the last item of `list`. Returns 0, or -1 with an exception set. */
static inline int
drop_last(PyObject *list)
{
    assert(PyList_GET_SIZE(list) > 0);
    return PyList_SetSlice(list, PyList_GET_SIZE(list) - 1, PyList_GET_SIZE(list), NULL);
}

/* Looks up the `size` bytes at `key_start` in a dict whose keys are bytes, and returns a borrowed
 * reference. Returns NULL if the key is missing, or with an exception set.
 */
PyObject *look_up(PyObject *dict, const char *key_start, size_t size);

/* Works like `PyLong_AsLong`, but inlines the case of a small int. C reads dozens of those from a
 * route's plan for each request.
 */
static inline Py_ALWAYS_INLINE long
integer_of(PyObject *object)
{
    if (__builtin_expect(PyLong_Check(object), 1)) {
        PyLongObject *integer = (PyLongObject *)object;
        if (PyUnstable_Long_IsCompact(integer))
            return PyUnstable_Long_CompactValue(integer);
    }
    return PyLong_AsLong(object);
}

static inline Py_ALWAYS_INLINE long
integer_at(PyObject *tuple, int index)
{
    assert(index >= 0 && index < PyTuple_GET_SIZE(tuple));
    return integer_of(PyTuple_GET_ITEM(tuple, index));
}

static inline Span
span_at(PyObject *tuple, Py_ssize_t index)
{
    assert(index >= 0 && index < PyTuple_GET_SIZE(tuple));
    return span_of(PyTuple_GET_ITEM(tuple, index));
}

/* Returns a borrowed reference to True or False. */
static inline PyObject *
boolean(int value)
{
    return value ? Py_True : Py_False;
}

static inline PyObject *
or_none(PyObject *object)
{
    return object == NULL ? Py_None : object;
}
