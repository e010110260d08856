/* Carries out the steps that change the head of a request or a response. */

#pragma once

#include "../http1_syntax.h"
#include "../span.h"
#include "facts.h"

/* Room for the line that states the framing of a body, or for the name of the field ETag. */
#define SHORT_LINE_ROOM 48

/* A head that is being changed. It lacks its last line. */
typedef struct {
    Writer text;
    size_t reserved_bytes; /* The steps leave this much room for what follows them. */
    int is_request;
    Span searched;     /* The lines in which ADD_IF_MISSING looks; absent before the first one. */
    int is_for_python; /* Python is asked for the head, so the remaining changes are skipped. */
    PyObject *coding;  /* A reference to the `ResponseCoding` that COMPRESS has found; or NULL. */
} Head;

/* Returns the head so far. The steps write whole lines, so it is valid even after an overflow. */
static inline Span
text_of(const Head *head)
{
    return (Span){head->text.begin, head->text.end - head->text.begin};
}

static inline Span
lines_of(const Head *head)
{
    return field_lines(text_of(head));
}

/* Returns whether the steps may add `added_bytes` to `head` in place of `removed_bytes`. */
static inline int
may_grow(const Head *head, size_t added_bytes, size_t removed_bytes)
{
    return added_bytes + head->reserved_bytes <= room_left(&head->text) + removed_bytes;
}

/* Returns whether `lines` have a field with one of `names`. */
int has_field(Span lines, PyObject *names, int may_be_disguised);

/* Removes the fields that have one of `names`. */
void remove_fields(Head *head, PyObject *names);

/* Replaces the line that announces chunks by `text`, which is no longer; 0 if there is none. */
int replace_chunked_line(Head *head, Span text);

/* Carries out a step that is the same for requests and responses; -1 with an exception. */
int change_head(Scratch *scratch, Facts *facts, Head *head, PyObject *step);

/* Lets `head` be the `text` that Python has written; 0 if there is no room for it. */
int use_text(Head *head, Span text);
