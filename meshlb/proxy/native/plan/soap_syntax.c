#include "soap_syntax.h"

/* The most open elements, and the most attributes of all of them; a signed Header has a third of
 * each. The depth must not exceed `soap.DEPTH_MAX`. */
#define XML_DEPTH_MAX 24
#define XML_ATTRIBUTES_MAX 64

typedef struct {
    Span prefix, local; /* The prefix is empty if there is none. */
} XmlName;

typedef struct {
    Span rest;
    int depth, attribute_count;
    struct {
        XmlName name;
        int first_attribute;
    } open[XML_DEPTH_MAX];
    struct {
        XmlName name;
        Span value;
    } attributes[XML_ATTRIBUTES_MAX];
} XmlReader;

static inline int
is_xml_space(char c)
{
    return c == ' ' || c == '\n' || c == '\t' || c == '\r';
}

static inline int
is_in_xml_name(char c)
{
    return (lower_case(c) >= 'a' && lower_case(c) <= 'z') || (c >= '0' && c <= '9') || c == '_' ||
           c == '-' || c == '.';
}

/* Returns whether `c` stands for itself in a text and in a value. `]` may end a CDATA section. */
static inline int
is_xml_literal(char c)
{
    return c >= ' ' && c <= '~' && c != '<' && c != '&' && c != ']';
}

static inline int
is_in_xml_text(char c)
{
    return is_xml_literal(c) || is_xml_space(c);
}

/* Takes the bytes of a kind off the start of `*rest`. */
static inline Span
take_all(Span *rest, int (*is_of_kind)(char))
{
    Span taken = {rest->at, 0};
    while (taken.size < rest->size && is_of_kind(rest->at[taken.size]))
        taken.size++;
    *rest = without_first(*rest, taken.size);
    return taken;
}

/* Takes `text` off `*rest`, if that begins with it. */
static inline int
take_exactly(Span *rest, Span text)
{
    if (!begins_with(*rest, text))
        return 0;
    *rest = without_first(*rest, text.size);
    return 1;
}

static int
take_xml_name(Span *rest, XmlName *name)
{
    *name = (XmlName){TEXT(""), take_all(rest, is_in_xml_name)};
    if (!name->local.size || name->local.at[0] <= '9')
        return 0;
    if (take_exactly(rest, TEXT(":"))) {
        name->prefix = name->local;
        name->local = take_all(rest, is_in_xml_name);
    }
    return name->local.size > 0;
}

static inline int
is_same_xml_name(XmlName one, XmlName other)
{
    return equals(one.local, other.local) && equals(one.prefix, other.prefix);
}

/* Takes an equals sign and a value in quotes. */
static int
take_xml_value(Span *rest, Span *value)
{
    if (!take_exactly(rest, TEXT("=\"")) && !take_exactly(rest, TEXT("='")))
        return 0;
    Span quote = {rest->at - 1, 1}, quoted = before(*rest, *quote.at);
    *value = take_all(&quoted, is_xml_literal);
    *rest = without_first(*rest, value->size);
    return take_exactly(rest, quote);
}

/* Takes the XML declaration, if there is one. */
static int
take_xml_declaration(Span *rest)
{
    Span value;
    if (!take_exactly(rest, TEXT("<?xml version")))
        return 1;
    if (!take_xml_value(rest, &value) || !IS(value, "1.0"))
        return 0;
    if (take_exactly(rest, TEXT(" encoding")) &&
        !(take_xml_value(rest, &value) && (equals_in_lower_case(value, TEXT("utf-8")) ||
                                           equals_in_lower_case(value, TEXT("iso-8859-1")))))
        return 0;
    if (take_exactly(rest, TEXT(" standalone")) &&
        !(take_xml_value(rest, &value) && (IS(value, "yes") || IS(value, "no"))))
        return 0;
    take_all(rest, is_xml_space);
    return take_exactly(rest, TEXT("?>"));
}

/* Finds the namespace that `prefix` stands for; 0 if it is not declared. */
static int
find_namespace(const XmlReader *reader, Span prefix, Span *space)
{
    XmlName declaring =
        prefix.size ? (XmlName){TEXT("xmlns"), prefix} : (XmlName){TEXT(""), TEXT("xmlns")};
    for (int i = reader->attribute_count; i--;)
        if (is_same_xml_name(reader->attributes[i].name, declaring)) {
            *space = reader->attributes[i].value;
            return 1;
        }
    *space = TEXT("");
    return !prefix.size;
}

static int
take_xml_attributes(XmlReader *reader)
{
    Span *rest = &reader->rest, value;
    int first = reader->attribute_count;
    while (take_all(rest, is_xml_space).size && rest->size && is_in_xml_name(*rest->at)) {
        XmlName name;
        if (reader->attribute_count == XML_ATTRIBUTES_MAX || !take_xml_name(rest, &name) ||
            !take_xml_value(rest, &value))
            return 0;
        for (int i = first; i < reader->attribute_count; i++)
            if (is_same_xml_name(reader->attributes[i].name, name))
                return 0;
        reader->attributes[reader->attribute_count].name = name;
        reader->attributes[reader->attribute_count++].value = value;
    }
    return 1;
}

typedef struct {
    Span space, local;
    int is_empty; /* The tag ends its element as well. */
} StartTag;

static int
take_start_tag(XmlReader *reader, StartTag *tag)
{
    XmlName name;
    int first = reader->attribute_count;
    if (reader->depth == XML_DEPTH_MAX || !take_exactly(&reader->rest, TEXT("<")) ||
        !take_xml_name(&reader->rest, &name) || !take_xml_attributes(reader) ||
        !find_namespace(reader, name.prefix, &tag->space))
        return 0;
    tag->local = name.local;
    tag->is_empty = take_exactly(&reader->rest, TEXT("/"));
    if (tag->is_empty)
        reader->attribute_count = first;
    else {
        reader->open[reader->depth].name = name;
        reader->open[reader->depth++].first_attribute = first;
    }
    return take_exactly(&reader->rest, TEXT(">"));
}

static int
take_end_tag(XmlReader *reader)
{
    XmlName name;
    assert(reader->depth > 0);
    reader->attribute_count = reader->open[--reader->depth].first_attribute;
    return take_exactly(&reader->rest, TEXT("</")) && take_xml_name(&reader->rest, &name) &&
           is_same_xml_name(name, reader->open[reader->depth].name) &&
           take_exactly(&reader->rest, TEXT(">"));
}

static int
has_clark_name(const StartTag *tag, Span name)
{
    return take_exactly(&name, TEXT("{")) && take_exactly(&name, tag->space) &&
           take_exactly(&name, TEXT("}")) && equals(name, tag->local);
}

/* Takes the content of an element that has one line of text and no children, and its end. */
static int
take_element_text(XmlReader *reader, Span *text)
{
    take_all(&reader->rest, is_xml_space);
    *text = take_all(&reader->rest, is_xml_literal);
    while (text->size && text->at[text->size - 1] == ' ')
        text->size--;
    take_all(&reader->rest, is_xml_space);
    return take_end_tag(reader);
}

static int
search_soap_header(XmlReader *reader, Span name, Span *text)
{
    while (reader->depth > 1 && !text->size) {
        StartTag tag;
        take_all(&reader->rest, is_in_xml_text);
        if (begins_with(reader->rest, TEXT("</"))) {
            if (!take_end_tag(reader))
                return 0;
        }
        else if (!take_start_tag(reader, &tag) ||
                 (!tag.is_empty && has_clark_name(&tag, name) && !take_element_text(reader, text)))
            return 0;
    }
    return 1;
}

int
find_soap_element(Span xml, Span name, Span *text)
{
    XmlReader reader;
    StartTag envelope, header;
    *text = TEXT("");
    if (!take_xml_declaration(&xml))
        return 0;
    take_all(&xml, is_xml_space);
    reader.rest = xml;
    reader.depth = reader.attribute_count = 0;
    if (!take_start_tag(&reader, &envelope) || envelope.is_empty)
        return 0;
    if (!IS(envelope.local, "Envelope") ||
        !(IS(envelope.space, "http://schemas.xmlsoap.org/soap/envelope/") ||
          IS(envelope.space, "http://www.w3.org/2003/05/soap-envelope")))
        return 1;
    take_all(&reader.rest, is_xml_space);
    if (!take_start_tag(&reader, &header) || has_clark_name(&header, name))
        return 0;
    return !IS(header.local, "Header") || !equals(header.space, envelope.space) ||
           search_soap_header(&reader, name, text);
}
