/* A small XML reader that finds an element in the Header of a SOAP envelope.
 *
 * Each `take_` function consumes a construct from the start of the unread input. Unless it says
 * otherwise, it returns 1, or 0 if the input is incomplete, invalid or outside the supported
 * subset. Python's full parser then reads the body.
 */
#include "soap_syntax.h"

/* The most open elements, and the most attributes of all open elements together. A Header with a
 * signature needs about a third of each. The depth must not exceed Python's `soap.DEPTH_MAX`.
 */
#define XML_DEPTH_MAX 24
#define XML_ATTRIBUTES_MAX 64

typedef struct {
    Span prefix, local; /* The prefix is empty if there is none. */
} XmlName;

typedef struct {
    Span unread; /* The input that has not been read yet. */
    int depth, attribute_count;
    /* The stack of open elements; it has `depth` entries. */
    struct {
        XmlName name;
        int first_attribute; /* The index at which its attributes begin. */
    } open[XML_DEPTH_MAX];
    /* The attributes of the open elements, which include the namespace declarations in scope. */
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
is_xml_name_char(char c)
{
    return (lower_case(c) >= 'a' && lower_case(c) <= 'z') || (c >= '0' && c <= '9') || c == '_' ||
           c == '-' || c == '.';
}

/* Returns whether `c` has no special meaning in text or in an attribute value. `]` is excluded,
 * because it may end a CDATA section.
 */
static inline int
is_ordinary_xml_char(char c)
{
    return c >= ' ' && c <= '~' && c != '<' && c != '&' && c != ']';
}

static inline int
is_xml_text_char(char c)
{
    return is_ordinary_xml_char(c) || is_xml_space(c);
}

/* Consumes and returns the leading bytes of `*input` for which `predicate` is true. */
static inline Span
take_while(Span *input, int (*predicate)(char))
{
    Span taken = {input->at, 0};
    while (taken.size < input->size && predicate(input->at[taken.size]))
        taken.size++;
    *input = without_first(*input, taken.size);
    return taken;
}

/* Consumes `text` if `*input` begins with it, and returns whether it did. */
static inline int
take_string(Span *input, Span text)
{
    if (!begins_with(*input, text))
        return 0;
    *input = without_first(*input, text.size);
    return 1;
}

static int
take_xml_name(Span *input, XmlName *name)
{
    *name = (XmlName){TEXT(""), take_while(input, is_xml_name_char)};
    /* A name cannot begin with a digit, `-` or `.`, which all come before the letters in ASCII. */
    if (!name->local.size || name->local.at[0] <= '9')
        return 0;
    if (take_string(input, TEXT(":"))) {
        name->prefix = name->local;
        name->local = take_while(input, is_xml_name_char);
    }
    return name->local.size > 0;
}

static inline int
is_same_xml_name(XmlName left, XmlName right)
{
    return equals(left.local, right.local) && equals(left.prefix, right.prefix);
}

/* Consumes an equals sign and a quoted attribute value. */
static int
take_xml_value(Span *input, Span *value)
{
    if (!take_string(input, TEXT("=\"")) && !take_string(input, TEXT("='")))
        return 0;
    Span quote = {input->at - 1, 1}, quoted = before_first(*input, *quote.at);
    *value = take_while(&quoted, is_ordinary_xml_char);
    *input = without_first(*input, value->size);
    /* This fails if the value has a special character, or lacks its closing quote. */
    return take_string(input, quote);
}

/* Consumes the XML declaration, if there is one. Only XML 1.0 in UTF-8 or Latin-1 is accepted. */
static int
take_xml_declaration(Span *input)
{
    Span value;
    if (!take_string(input, TEXT("<?xml version")))
        return 1;
    if (!take_xml_value(input, &value) || !EQUALS_TEXT(value, "1.0"))
        return 0;
    if (take_string(input, TEXT(" encoding")) &&
        !(take_xml_value(input, &value) && (equals_in_lower_case(value, TEXT("utf-8")) ||
                                            equals_in_lower_case(value, TEXT("iso-8859-1")))))
        return 0;
    if (take_string(input, TEXT(" standalone")) &&
        !(take_xml_value(input, &value) && (EQUALS_TEXT(value, "yes") || EQUALS_TEXT(value, "no"))))
        return 0;
    take_while(input, is_xml_space);
    return take_string(input, TEXT("?>"));
}

/* Finds the namespace that `prefix` stands for, by the innermost declaration. An empty prefix means
 * the default namespace, which may be empty. Returns 0 if any other prefix is not declared.
 */
static int
find_namespace(const XmlReader *reader, Span prefix, Span *namespace_uri)
{
    XmlName declaration_name =
        prefix.size ? (XmlName){TEXT("xmlns"), prefix} : (XmlName){TEXT(""), TEXT("xmlns")};
    for (int i = reader->attribute_count; i--;)
        if (is_same_xml_name(reader->attributes[i].name, declaration_name)) {
            *namespace_uri = reader->attributes[i].value;
            return 1;
        }
    *namespace_uri = TEXT("");
    return !prefix.size;
}

/* Consumes the attributes of a start tag, and pushes them onto the reader's stack. */
static int
take_xml_attributes(XmlReader *reader)
{
    Span *input = &reader->unread, value;
    int first_index = reader->attribute_count;
    while (take_while(input, is_xml_space).size && input->size && is_xml_name_char(*input->at)) {
        XmlName name;
        if (reader->attribute_count == XML_ATTRIBUTES_MAX || !take_xml_name(input, &name) ||
            !take_xml_value(input, &value))
            return 0;
        /* XML forbids two attributes with the same name in one tag. */
        for (int i = first_index; i < reader->attribute_count; i++)
            if (is_same_xml_name(reader->attributes[i].name, name))
                return 0;
        reader->attributes[reader->attribute_count].name = name;
        reader->attributes[reader->attribute_count++].value = value;
    }
    return 1;
}

typedef struct {
    Span namespace_uri, local; /* The two parts of the element's expanded name. */
    int is_empty;              /* The tag closes itself, as in `<a/>`. */
} StartTag;

static int
take_start_tag(XmlReader *reader, StartTag *tag)
{
    XmlName name;
    int first_index = reader->attribute_count;
    if (reader->depth == XML_DEPTH_MAX || !take_string(&reader->unread, TEXT("<")) ||
        !take_xml_name(&reader->unread, &name) || !take_xml_attributes(reader) ||
        !find_namespace(reader, name.prefix, &tag->namespace_uri))
        return 0;
    tag->local = name.local;
    tag->is_empty = take_string(&reader->unread, TEXT("/"));
    if (tag->is_empty)
        reader->attribute_count = first_index;
    else {
        reader->open[reader->depth].name = name;
        reader->open[reader->depth++].first_attribute = first_index;
    }
    return take_string(&reader->unread, TEXT(">"));
}

static int
take_end_tag(XmlReader *reader)
{
    XmlName name;
    assert(reader->depth > 0);
    reader->attribute_count = reader->open[--reader->depth].first_attribute;
    return take_string(&reader->unread, TEXT("</")) && take_xml_name(&reader->unread, &name) &&
           is_same_xml_name(name, reader->open[reader->depth].name) &&
           take_string(&reader->unread, TEXT(">"));
}

/* Returns whether `tag` is called `name`, which is in Clark notation: `{namespace}local`. */
static int
has_clark_name(const StartTag *tag, Span name)
{
    return take_string(&name, TEXT("{")) && take_string(&name, tag->namespace_uri) &&
           take_string(&name, TEXT("}")) && equals(name, tag->local);
}

/* Consumes the content and the end tag of an element that has one line of text and no children.
 * `*text` gets that text without the white space around it.
 */
static int
take_element_text(XmlReader *reader, Span *text)
{
    take_while(&reader->unread, is_xml_space);
    *text = take_while(&reader->unread, is_ordinary_xml_char);
    while (text->size && text->at[text->size - 1] == ' ')
        text->size--;
    take_while(&reader->unread, is_xml_space);
    return take_end_tag(reader);
}

/* Reads on inside the Header until an element called `name` has text, or until the Header ends,
 * which leaves only the Envelope open. Returns 1, or 0 if Python has to read the body.
 */
static int
search_soap_header(XmlReader *reader, Span name, Span *text)
{
    while (reader->depth > 1 && !text->size) {
        StartTag tag;
        take_while(&reader->unread, is_xml_text_char);
        if (begins_with(reader->unread, TEXT("</"))) {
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
    take_while(&xml, is_xml_space);

    reader.unread = xml;
    reader.depth = reader.attribute_count = 0;
    if (!take_start_tag(&reader, &envelope) || envelope.is_empty)
        return 0;
    /* A document that is not a SOAP 1.1 or 1.2 envelope has no such element. */
    if (!EQUALS_TEXT(envelope.local, "Envelope") ||
        !(EQUALS_TEXT(envelope.namespace_uri, "http://schemas.xmlsoap.org/soap/envelope/") ||
          EQUALS_TEXT(envelope.namespace_uri, "http://www.w3.org/2003/05/soap-envelope")))
        return 1;

    /* The Header is optional; if there is one, it is the first child of the Envelope. */
    take_while(&reader.unread, is_xml_space);
    if (!take_start_tag(&reader, &header) || has_clark_name(&header, name))
        return 0;
    return !EQUALS_TEXT(header.local, "Header") ||
           !equals(header.namespace_uri, envelope.namespace_uri) ||
           search_soap_header(&reader, name, text);
}
