/* The Python type `FastPath`: the C event loop, which waits in epoll on behalf of a reactor and
 * dispatches its events. `net/reactor.py` describes its methods.
 */

#pragma once

#include "prelude.h"

extern PyTypeObject FastPath_Type;
