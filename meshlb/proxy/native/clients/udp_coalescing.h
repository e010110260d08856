/* Reads a busy one-way UDP listener on a timer, much as a network card coalesces interrupts.
 *
 * Waking up for a datagram costs more than forwarding it. So a listener that has never sent a reply
 * pauses after a read: epoll ignores its socket until a few more datagrams have probably arrived.
 * The limits are in `listeners/udp_plan.py`.
 */

#pragma once

#include "clients.h"

/* The callback that reads the listening socket of a `UdpPlan` when a pause is over. */
typedef int (*ReadDatagrams)(FastPath *self, PyObject *plan);

/* Begins, renews or ends the listener's pause, after `datagram_count` datagrams have been read.
 * Returns 0, or -1 with an exception set.
 */
int coalesce_reads(FastPath *self, UdpPlan *udp, long datagram_count, ReadDatagrams receive);
