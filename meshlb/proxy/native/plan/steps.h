/* The instruction set of the fast path, and the layout of the Python tuples that hold it.
 *
 * Python compiles each route into a plan, a short list of steps that C carries out. Steps read
 * facts, which are properties of a request such as its host or a cookie. `plans/steps.py` and
 * `plans/facts.py` document each member; `check_enums` verifies at import that the lists agree.
 */

#pragma once

#include "../prelude.h"

/* clang-format off */
/* The steps. To LEAVE is to hand the exchange over to Python. To ASK is to have Python write the
 * message head, and then to continue in C. */
#define STEPS(X) \
    /* Admit a request. */ \
    X(LEAVE) X(TRACE) X(LIMIT_BODY) X(LEAVE_UNLESS_WHOLE) X(LOG_IN) X(LEAVE_UNLESS) \
    X(LOOK_FOR_FILE) X(LEAVE_IF_LINE_HAS) X(LEAVE_IF_FIELD) X(READ_SOAP) \
    /* Change the head of a request or a response. */ \
    X(SET_TARGET) X(REMOVE) X(PREPEND) X(ADD) X(ADD_IF_MISSING) X(ADD_IF_CERTIFICATE) \
    X(CUT_COOKIE_PREFIX) X(BY_STATUS) \
    /* Have Python write the head instead. */ \
    X(ASK) X(ASK_IF_FIELD) X(ASK_IF_COOKIES_REPEAT) X(ASK_IF_COOKIE_SET) X(ASK_IF_LOGIN) \
    /* Handle the body of a response. */ \
    X(COMPRESS) X(WATCH_EVENTS) X(LEAVE_IF_STREAM) \
    /* Detect a response that may begin a sticky session. */ \
    X(LEARN_IF_FIELD) X(LEARN_IF_COOKIE_SET) X(LEARN_IF_HANDSHAKE) X(LEARN_IF_CREATED) \
    X(LEARN_IF_POST) X(LEARN_IF_SOAP) \
    /* Send a request to its backend, or respond to it locally. */ \
    X(LIMIT_RATE) X(LOOK_FOR_ID) X(EXPECT_ID) X(CHECK_WITHIN) X(SPLIT) X(SEND) X(ANSWER)

/* The facts that a template can contain. */
#define FACTS(X) \
    /* Literal text, and the client. */ \
    X(TEXT) X(ADDRESS) X(SCHEME) X(USER) X(CERTIFICATE) X(SERVER_NAME) \
    /* The request. */ \
    X(REQUEST_ID) X(METHOD) X(HOST) X(TARGET) X(QUERY) X(PROTOCOL) X(FIELD) X(FIELDS_FROM) \
    X(FORWARDING_FIELDS) X(COOKIE) X(LB_COOKIES) X(PARAMETER) X(ESCAPED_PARAMETERS) \
    X(PATH_PARAMETER) X(PATH) X(RULE_KEY) X(PATH_BELOW) X(STAR) X(PLACE) X(SOAP_ELEMENTS) \
    /* The finished exchange, for the access log. */ \
    X(BACKEND) X(SESSION_KEY) X(STATUS) X(SENT_BYTES) X(FIRST_BYTE_MS) X(TOTAL_MS) X(SECOND) \
    X(MILLISECOND) X(PIN_MS) X(QUEUE_MS) X(CONNECT_MS) X(PIN)

/* How the value of a fact is written: as it is, for a cache key, or for an access-log format. */
#define ESCAPES(X) X(NONE) X(KEY) X(JSON) X(COMBINED)

/* The request counters. A pin is the stick-table entry that binds a session to its backend. */
#define COUNTS(X) \
    /* How a request that C has forwarded got its backend. */ \
    X(UNPINNED) X(PINS_HIT) X(PINS_NEW) X(PINS_CLAIMED) \
    /* Why a request was left to Python. */ \
    X(OPTION) X(OWN_ANSWER) X(LOGIN) X(FILE) X(LIMIT) \
    X(BUFFER) X(ISSUED_ID) X(NEW_PIN) X(BACKEND) X(RESPONSE)
/* clang-format on */

#define AS_STEP(name) DO_##name,
#define AS_FACT(name) FACT_##name,
#define AS_ESCAPE(name) ESCAPE_##name,
#define AS_COUNT(name) COUNT_##name,
typedef enum { STEPS(AS_STEP) } Do;
typedef enum { FACTS(AS_FACT) } Fact;
typedef enum { ESCAPES(AS_ESCAPE) } Escape;
typedef enum { COUNTS(AS_COUNT) } Count;

/* The indexes of the fields in Python's named tuples. In this order, the tuples are `Step`, `Piece`
 * (a part of a template), `PlanCallback` (a function with its cache key), a cached result of such a
 * callback, `ClientFacts`, and `PrerenderedResponse` (a response of this node's own).
 */
enum { STEP_DO, STEP_FIRST, STEP_SECOND };
enum { PIECE_FACT, PIECE_ARGUMENT, PIECE_ESCAPE, PIECE_DEFAULT };
enum { QUESTION_KEY, QUESTION_DECIDE };
enum { ANSWER_UNTIL, ANSWER_DECISION };
enum { CLIENT_ADDRESS, CLIENT_SECURE, CLIENT_LINES, CLIENT_IS_RELAYED };
enum { REPEATED_TEXT, REPEATED_STATUS, REPEATED_BODY_BYTES, REPEATED_TIMES };

/* The fields of `IssuedIdLocations`, which says where a request may have an id that a backend has
 * issued.
 */
enum { ID_FIELDS, ID_PARAMETERS, ID_IS_IN_LINE };

/* The fields of `IdRequests`, which says which requests may ask a backend for a new id. */
enum { ID_HANDSHAKES, ID_INCLUDES_POSTS };

/* The fields of `decisions.KnownSession`, the decision on the backend of a request. */
enum {
    BACKEND,
    CONNECTOR, /* The object that opens connections for the backend's pool. */
    METER,     /* The session counters of that pool. */
    DECISION,
    SESSION_KEY,
    COUNTED,            /* The `Count` to which a request with this decision adds. */
    COOKIE_LINES,       /* The lines that set the load-balancer cookie. */
    CHECK_LOGINS_FROM,  /* From this time on, a possible login has to renew that cookie. */
    UNTIL,              /* When the decision expires. */
    PLACE,              /* The index of the counter that changes when the session's pin moves. */
    CHANGE_COUNT,       /* The sum of the change counters when the decision was cached. */
    HAS_MANY_ENDPOINTS, /* Whether the backend's host name had had several addresses by then. */
    OTHER_PLACE,        /* The index of the change counter of a second pin; or 0. */
    PINNED_NAME         /* The field, SOAP element or rule whose key is known to have a pin. */
};

/* Checks that Python's enums have the same members as those above, in the same order. Returns 0, or
 * -1 with an exception set.
 */
int check_enums(void);
