#include "heads.h"

#include "../http2/syntax.h"
#include "../python_objects.h"
#include "steps.h"
#include "text_syntax.h"

/* Returns whether `name` is one of `names`. In a request, any punctuation may stand for a hyphen
 * if `may_be_disguised`. */
static inline int
is_among(Span name, PyObject *names, int may_be_disguised)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(names); i++) {
        Span lower = span_at(names, i);
        if (name.size == lower.size && (equals_in_lower_case(name, lower) ||
                                        (may_be_disguised && equals_hyphenated(name, lower))))
            return 1;
    }
    return 0;
}

int
has_field(Span lines, PyObject *names, int may_be_disguised)
{
    for (Span line; next_part(&lines, '\n', &line);)
        if (is_among(before(line, ':'), names, may_be_disguised))
            return 1;
    return 0;
}

void
remove_fields(Head *head, PyObject *names)
{
    Span lines = lines_of(head), line;
    char *to = head->text.end - lines.size;
    while (next_part(&lines, '\n', &line) && line.size)
        if (!is_among(before(line, ':'), names, head->is_request)) {
            if (to != line.at)
                memmove(to, line.at, line.size + 1);
            to += line.size + 1;
        }
    head->text.end = to;
}

int
replace_chunked_line(Head *head, Span text)
{
    Span chunked = before(TEXT(CHUNKED_LINE), '\n');
    for (Span lines = lines_of(head), line; next_part(&lines, '\n', &line);)
        if (equals(line, chunked)) {
            replace_text(&head->text, (Span){line.at, line.size + 1}, text);
            return 1;
        }
    return 0;
}

/* Replaces `part` of `head` by the filled-in `template`; -1 with an exception. */
static int
replace(Scratch *scratch, Facts *facts, Head *head, Span part, PyObject *template)
{
    Filled with;
    int done = fill(scratch, facts, NULL, template, &with);
    if (done <= 0 || !may_grow(head, with.text.size, part.size)) {
        head->is_for_python = 1;
        return Py_MIN(done, 0);
    }
    replace_text(&head->text, part, with.text);
    return 0;
}

/* Replaces the target of a request; a path that `Rewrite` would mend is for Python. */
static int
set_target(Scratch *scratch, Facts *facts, Head *head, PyObject *template)
{
    Span target = target_of(text_of(head));
    int done = replace(scratch, facts, head, target, template);
    Span path = before(target_of(text_of(head)), '?');
    head->is_for_python |= !begins_with(path, TEXT("/")) || contains(path, TEXT("/.."));
    return done;
}

/* Does as `old_proxy.without_prefix`; several such cookies are for Python. */
static void
cut_cookie_prefix(Head *head, Span name)
{
    Span prefix = NO_SPAN, line, pair;
    for (Span lines = lines_of(head); next_part(&lines, '\n', &line);) {
        if (!begins_in_lower_case(line, TEXT("cookie:")))
            continue;
        for (Span pairs = behind(line, ':'); next_part(&pairs, ';', &pair);) {
            Span value = behind(pair, '=');
            if (value.size && equals(without_blanks(before(pair, '=')), name) &&
                contains(value, TEXT("~"))) {
                head->is_for_python |= prefix.at != NULL;
                prefix = (Span){value.at, before(value, '~').size + 1};
            }
        }
    }
    if (prefix.at != NULL)
        replace_text(&head->text, prefix, TEXT(""));
}

int
change_head(Scratch *scratch, Facts *facts, Head *head, PyObject *step)
{
    PyObject *first = PyTuple_GET_ITEM(step, STEP_FIRST);
    if (head->is_for_python)
        return 0;
    switch ((Do)integer_at(step, STEP_DO)) {
    case DO_SET_TARGET:
        return set_target(scratch, facts, head, first);
    case DO_REMOVE:
        remove_fields(head, first);
        return 0;
    case DO_PREPEND:
        return replace(scratch, facts, head, (Span){lines_of(head).at, 0}, first);
    case DO_ADD_IF_MISSING:
        if (head->searched.at == NULL)
            head->searched = lines_of(head);
        if (has_field(head->searched, PyTuple_GET_ITEM(step, STEP_SECOND), head->is_request))
            return 0;
        return replace(scratch, facts, head, (Span){head->text.end, 0}, first);
    case DO_ADD_IF_CERTIFICATE: {
        Span verified = NO_SPAN;
        if (read_fact_of_tls(facts, IDENTITY_OBJECT, 0, &verified) < 0)
            return -1;
        return verified.size ? replace(scratch, facts, head, (Span){head->text.end, 0}, first) : 0;
    }
    case DO_ADD:
        return replace(scratch, facts, head, (Span){head->text.end, 0}, first);
    case DO_CUT_COOKIE_PREFIX:
        cut_cookie_prefix(head, span_of(first));
        return 0;
    case DO_ASK_IF_FIELD:
        head->is_for_python = has_field(lines_of(head), first, 0);
        return 0;
    default: /* ASK, and whatever else has no meaning here. */
        head->is_for_python = 1;
        return 0;
    }
}

int
use_text(Head *head, Span text)
{
    if (!may_grow(head, text.size, text_of(head).size))
        return 0;
    replace_text(&head->text, text_of(head), text);
    return 1;
}
