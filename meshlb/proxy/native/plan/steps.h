/* The closed sets that plans are made of, and the fields of Python's tuples that hold them.
 *
 * `plans/steps.py` and `plans/facts.py` say what each means. `check_enums` compares them.
 */

#pragma once

#include "../prelude.h"

/* clang-format off */
#define STEPS(X) \
    X(LEAVE) X(TRACE) X(LIMIT_BODY) X(LEAVE_UNLESS_WHOLE) X(LOG_IN) X(LEAVE_UNLESS) \
    X(LOOK_FOR_FILE) X(LEAVE_IF_LINE_HAS) X(READ_SOAP) \
    X(SET_TARGET) X(REMOVE) X(PREPEND) X(ADD) X(ADD_IF_MISSING) X(ADD_IF_CERTIFICATE) \
    X(CUT_COOKIE_PREFIX) X(BY_STATUS) \
    X(ASK) X(ASK_IF_FIELD) X(ASK_IF_COOKIES_REPEAT) X(ASK_IF_COOKIE_SET) X(ASK_IF_LOGIN) \
    X(COMPRESS) X(WATCH_EVENTS) X(LEAVE_IF_STREAM) \
    X(LEARN_IF_FIELD) X(LEARN_IF_COOKIE_SET) X(LEARN_IF_TARGET_HAS) X(LEARN_IF_CREATED) \
    X(LEARN_IF_POST) X(LEARN_IF_SOAP) \
    X(LIMIT_RATE) X(LOOK_FOR_ID) X(CHECK_WITHIN) X(SPLIT) X(SEND) X(ANSWER)

#define FACTS(X) \
    X(TEXT) X(ADDRESS) X(SCHEME) X(USER) X(CERTIFICATE) X(SERVER_NAME) \
    X(REQUEST_ID) X(METHOD) X(HOST) X(TARGET) X(QUERY) X(PROTOCOL) X(FIELD) X(FIELDS_FROM) \
    X(COOKIE) X(LB_COOKIES) X(PARAMETER) X(ESCAPED_PARAMETERS) X(PATH_PARAMETER) X(PATH) \
    X(RULE_KEY) X(PATH_BELOW) X(STAR) X(PLACE) X(SOAP_ELEMENTS) \
    X(BACKEND) X(SESSION_KEY) X(STATUS) X(SENT_BYTES) X(FIRST_BYTE_MS) X(TOTAL_MS) X(SECOND) \
    X(MILLISECOND) X(PIN_MS) X(QUEUE_MS) X(CONNECT_MS) X(PIN)

#define ESCAPES(X) X(NONE) X(KEY) X(JSON) X(COMBINED)

#define COUNTS(X) \
    X(UNPINNED) X(PINS_HIT) X(PINS_NEW) X(PINS_CLAIMED) \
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

/* The fields of `Step`, `Piece`, `Question`, `questions.Answer`, `ClientFacts` and
 * `RepeatedAnswer`. */
enum { STEP_DO, STEP_FIRST, STEP_SECOND };
enum { PIECE_FACT, PIECE_ARGUMENT, PIECE_ESCAPE, PIECE_DEFAULT };
enum { QUESTION_KEY, QUESTION_DECIDE };
enum { ANSWER_UNTIL, ANSWER_DECISION };
enum { CLIENT_ADDRESS, CLIENT_SECURE, CLIENT_LINES, CLIENT_IS_RELAYED };
enum { REPEATED_TEXT, REPEATED_STATUS, REPEATED_BODY_BYTES, REPEATED_TIMES };

/* The fields of `IdPlaces`. */
enum { ID_FIELDS, ID_PARAMETERS, ID_IS_IN_LINE };

/* The fields of `decisions.KnownSession`. */
enum {
    BACKEND,
    CONNECTOR,
    METER,
    DECISION,
    SESSION_KEY,
    COUNTED,
    COOKIE_LINES,
    CHECK_LOGINS_FROM,
    UNTIL,
    PLACE,
    CHANGE_COUNT,
    HAS_MANY_ENDPOINTS,
    OTHER_PLACE,
    PINNED_NAME
};

/* Checks that Python's enums have the same members as those above; -1 with an exception. */
int check_enums(void);
