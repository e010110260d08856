/* Finds an element in the Header of an ordinary SOAP envelope.
 *
 * This file knows bytes alone, and nothing of Python. It reads a part of XML: ASCII, without
 * references, comments or CDATA up to the element. `SoapHeaderReader` reads everything else.
 */

#pragma once

#include "../span.h"

/* Finds the `text` of the element called `name`, as `{namespace}local`, in the start of a body. It
 * is empty if there is no such element. 0: for Python, also if more of the body is needed. */
int find_soap_element(Span xml, Span name, Span *text);
