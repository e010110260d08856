/* Carries out the steps that change the head of a request or a response. */

#pragma once

#include "../http1_syntax.h"
#include "../span.h"
#include "facts.h"

/* Room for the line that states the framing of a body, or for the name of the field ETag. */
#define SHORT_LINE_ROOM 48

/* A head that is being changed. It lacks its last line. */
typedef struct {
    char *begin, *end;
    const char *limit; /* The head may grow up to here. */
    int is_request;
    Span searched;     /* The lines in which ADD_IF_MISSING looks; absent before the first one. */
    int is_for_python; /* Python is asked for the head, so the remaining changes are skipped. */
    PyObject *coding;  /* A reference to the `ResponseCoding` that COMPRESS has found; or NULL. */
} Head;

static inline Span
lines_of(const Head *head)
{
    return field_lines((Span){head->begin, head->end - head->begin});
}

/* Returns whether `lines` have a field with one of `names`. */
int has_field(Span lines, PyObject *names, int may_be_disguised);

/* Removes the fields that have one of `names`. */
void remove_fields(Head *head, PyObject *names);

/* Replaces `part` of `head` by `text`, for which there is room. */
void replace_text(Head *head, Span part, Span text);

/* Replaces the line that announces chunks by `text`, which is no longer; 0 if there is none. */
int replace_chunked_line(Head *head, Span text);

/* Carries out a step that is the same for requests and responses; -1 with an exception. */
int change_head(Scratch *scratch, Facts *facts, Head *head, PyObject *step);

/* Lets `head` be the `text` that Python has written; 0 if there is no room for it. */
int use_text(Head *head, Span text);
