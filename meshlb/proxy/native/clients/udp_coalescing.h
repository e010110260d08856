/* Reads a busy one-way UDP listener by a timer, as a network card coalesces interrupts.
 *
 * Waking up for a datagram costs more than forwarding it. So a listener that has never sent a reply
 * *pauses* after a read: epoll ignores its socket until a few more datagrams are expected. The
 * limits are in `listeners/udp_plan.py`.
 */

#pragma once

#include "clients.h"

/* Reads the listener of a `UdpPlan` when its pause is over. */
typedef int (*ReadDatagrams)(FastPath *self, PyObject *plan);

/* Begins, renews or ends a pause, after `reads` datagrams have been read; -1 with an exception. */
int coalesce_reads(FastPath *self, UdpPlan *udp, long reads, ReadDatagrams receive);
