/* Edits the head of a request or a response, for the steps of a route's plan that add or remove
 * fields, or rewrite the target. If C cannot make a change, Python writes the whole head instead.
 */

#pragma once

#include "../http1_syntax.h"
#include "../span.h"
#include "facts.h"

/* The space for a Content-Length or Transfer-Encoding line, or for making an ETag weak. */
#define SHORT_LINE_BYTES 48

/* A head that is being edited. It does not have its final empty line yet. */
typedef struct {
    Writer text;
    size_t reserved_bytes; /* The space to keep free for what is appended after the steps. */
    int is_request;
    /* The field lines as the first step that adds a missing field has found them; absent until
     * then.
     */
    Span searched_lines;
    int needs_python; /* Python will write the head, so the remaining edits are skipped. */
    PyObject *coding; /* A reference to the `ResponseCoding` that says how to compress; or NULL. */
} EditedHead;

/* Returns the head so far. The steps write whole lines, so it is valid even after an overflow. */
static inline Span
text_of(const EditedHead *head)
{
    return (Span){head->text.begin, head->text.end - head->text.begin};
}

static inline Span
lines_of(const EditedHead *head)
{
    return field_lines(text_of(head));
}

/* Returns whether the steps may add `added_bytes` to `head` in place of `removed_bytes`. */
static inline int
may_grow(const EditedHead *head, size_t added_bytes, size_t removed_bytes)
{
    return added_bytes + head->reserved_bytes <= free_bytes_of(&head->text) + removed_bytes;
}

/* Returns whether `lines` have a field with one of the lower-case `names`. If `matches_lookalikes`
 * is set, a name with other punctuation also matches, such as `X_User` for `x-user`.
 */
int has_field(Span lines, PyObject *names, int matches_lookalikes);

/* Removes the fields that have one of `names`; in a request, also their lookalikes. `prefixes` is
 * None, or has the starts of further names.
 */
void remove_fields(EditedHead *head, PyObject *names, PyObject *prefixes);

/* Replaces the line `Transfer-Encoding: chunked` by `text`, which must not be longer. Returns 1, or
 * 0 if there is no such line.
 */
int replace_chunked_line(EditedHead *head, Span text);

/* Carries out a step that edits the head, of a request or a response. Returns 0, or -1 with an
 * exception set.
 */
int run_head_step(Scratch *scratch, Facts *facts, EditedHead *head, PyObject *step);

/* Replaces all of `head` by `text`, which Python has written. Returns 0 if it does not fit. */
int replace_whole_head(EditedHead *head, Span text);
