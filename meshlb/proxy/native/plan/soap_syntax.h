/* Finds an element in the Header of an ordinary SOAP envelope, where a session key may be.
 *
 * This file handles only bytes, and calls no Python code. It reads a subset of XML: ASCII without
 * entity references, comments or CDATA up to that element. Python's `SoapHeaderReader` reads
 * everything else.
 */

#pragma once

#include "../span.h"

/* Sets `*text` to the text of the Header element `name`, written as `{namespace}local`, in `xml`,
 * the start of a body. The text is empty if there is no such element.
 *
 * Returns 1, or 0 if Python has to read the body; that includes a Header that is still incomplete.
 */
int find_soap_element(Span xml, Span name, Span *text);
