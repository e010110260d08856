/* Edits the head of a request or a response. An edit that C cannot make is not an error: it marks
 * the head, and Python then writes all of it.
 */
#include "heads.h"

#include "../http2/syntax.h"
#include "../python_objects.h"
#include "steps.h"
#include "text_syntax.h"

/* Returns whether `name` is one of the lower-case `names`, ignoring case.
 *
 * If `matches_lookalikes` is set, any punctuation also matches a hyphen. That matters in requests,
 * because CGI, WSGI and PHP cannot tell `X_User` from `X-User`.
 */
static inline int
is_name_among(Span name, PyObject *names, int matches_lookalikes)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(names); i++) {
        Span lower_name = span_at(names, i);
        if (name.size == lower_name.size &&
            (equals_in_lower_case(name, lower_name) ||
             (matches_lookalikes && equals_hyphenated(name, lower_name))))
            return 1;
    }
    return 0;
}

int
has_field(Span lines, PyObject *names, int matches_lookalikes)
{
    for (Span line; next_part(&lines, '\n', &line);)
        if (is_name_among(before_first(line, ':'), names, matches_lookalikes))
            return 1;
    return 0;
}

/* Returns whether a header `line` begins with one of the `prefixes`, or with a lookalike. */
static int
has_prefix(Span line, PyObject *prefixes)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(prefixes); i++) {
        Span prefix = span_at(prefixes, i);
        if (line.size > prefix.size && equals_hyphenated((Span){line.at, prefix.size}, prefix))
            return 1;
    }
    return 0;
}

void
remove_fields(EditedHead *head, PyObject *names, PyObject *prefixes)
{
    Span lines = lines_of(head), line;
    /* Move the lines that stay towards the start, in place. */
    char *write_at = head->text.end - lines.size;
    while (next_part(&lines, '\n', &line) && line.size)
        if (!is_name_among(before_first(line, ':'), names, head->is_request) &&
            (prefixes == Py_None || !has_prefix(line, prefixes))) {
            if (write_at != line.at)
                memmove(write_at, line.at, line.size + 1);
            write_at += line.size + 1;
        }
    head->text.end = write_at;
}

int
replace_chunked_line(EditedHead *head, Span text)
{
    Span chunked = before_first(TEXT(CHUNKED_LINE), '\n');
    for (Span lines = lines_of(head), line; next_part(&lines, '\n', &line);)
        if (equals(line, chunked)) {
            replace_text(&head->text, (Span){line.at, line.size + 1}, text);
            return 1;
        }
    return 0;
}

/* Replaces `part` of `head` by the filled-in `template`; an empty `part` is a position to insert
 * at. Returns 0, or -1 with an exception set.
 */
static int
replace_with_template(Scratch *scratch, Facts *facts, EditedHead *head, Span part,
                      PyObject *template)
{
    FilledTemplate replacement;
    int result = fill_template(scratch, facts, NULL, template, &replacement);
    if (result <= 0 || !may_grow(head, replacement.text.size, part.size)) {
        head->needs_python = 1;
        return Py_MIN(result, 0);
    }
    replace_text(&head->text, part, replacement.text);
    return 0;
}

/* Replaces the target of a request. Returns 0, or -1 with an exception set. */
static int
set_target(Scratch *scratch, Facts *facts, EditedHead *head, PyObject *template)
{
    Span target = target_of(text_of(head));
    int result = replace_with_template(scratch, facts, head, target, template);
    Span path = before_first(target_of(text_of(head)), '?');
    /* Python's `Rewrite` repairs a path that lacks its first slash, or may have a `..` segment. */
    head->needs_python |= !begins_with(path, TEXT("/")) || contains(path, TEXT(".."));
    return result;
}

/* Removes the prefix `SERVER~`, which the previous proxy has added, from the value of the cookie
 * `name`. Python does this in `old_proxy.without_prefix`, and takes over if several cookies have
 * such a prefix.
 */
static void
cut_cookie_prefix(EditedHead *head, Span name)
{
    Span prefix = NO_SPAN, line, pair;
    for (Span lines = lines_of(head); next_part(&lines, '\n', &line);) {
        if (!begins_in_lower_case(line, TEXT("cookie:")))
            continue;
        for (Span pairs = after_first(line, ':'); next_part(&pairs, ';', &pair);) {
            Span value = after_first(pair, '=');
            if (value.size && equals(without_blanks(before_first(pair, '=')), name) &&
                contains(value, TEXT("~"))) {
                head->needs_python |= prefix.at != NULL;
                prefix = (Span){value.at, before_first(value, '~').size + 1};
            }
        }
    }
    if (prefix.at != NULL)
        replace_text(&head->text, prefix, TEXT(""));
}

int
run_head_step(Scratch *scratch, Facts *facts, EditedHead *head, PyObject *step)
{
    /* A step is one of a route's instructions: a tuple of an operation and two arguments. */
    PyObject *argument = PyTuple_GET_ITEM(step, STEP_FIRST);
    if (head->needs_python)
        return 0;
    switch ((Do)integer_at(step, STEP_DO)) {
    case DO_SET_TARGET:
        return set_target(scratch, facts, head, argument);
    case DO_REMOVE:
        remove_fields(head, argument, PyTuple_GET_ITEM(step, STEP_SECOND));
        return 0;
    case DO_PREPEND:
        return replace_with_template(scratch, facts, head, (Span){lines_of(head).at, 0}, argument);
    case DO_ADD_IF_MISSING: /* The second argument has the name of the field. */
        /* All of these steps search the lines as the first one has found them. */
        if (head->searched_lines.at == NULL)
            head->searched_lines = lines_of(head);
        if (has_field(head->searched_lines, PyTuple_GET_ITEM(step, STEP_SECOND), head->is_request))
            return 0;
        return replace_with_template(scratch, facts, head, (Span){head->text.end, 0}, argument);
    case DO_ADD_IF_CERTIFICATE: {
        /* The first item of the TLS identity is present if the client has a certificate. */
        Span verified = NO_SPAN;
        if (read_tls_fact(facts, IDENTITY_OBJECT, 0, &verified) < 0)
            return -1;
        return verified.size ? replace_with_template(scratch, facts, head,
                                                     (Span){head->text.end, 0}, argument)
                             : 0;
    }
    case DO_ADD:
        return replace_with_template(scratch, facts, head, (Span){head->text.end, 0}, argument);
    case DO_CUT_COOKIE_PREFIX:
        cut_cookie_prefix(head, span_of(argument));
        return 0;
    case DO_ASK_IF_FIELD: /* To ASK is to have Python write the head. */
        head->needs_python = has_field(lines_of(head), argument, 0);
        return 0;
    default: /* The step ASK, and any step that this function does not implement. */
        head->needs_python = 1;
        return 0;
    }
}

int
replace_whole_head(EditedHead *head, Span text)
{
    if (!may_grow(head, text.size, text_of(head).size))
        return 0;
    replace_text(&head->text, text_of(head), text);
    return 1;
}
