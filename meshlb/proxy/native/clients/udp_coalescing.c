/* Saves wake-ups at a busy one-way UDP listener: after a read, epoll ignores the socket for a short
 * pause, and a timer then triggers the next read.
 */
#include "udp_coalescing.h"

#include "udp_sockets.h"

#include <sys/timerfd.h>

/* The rate of datagrams is measured over this time. */
static const double WINDOW_S = 0.1;

/* A timer is closed after this time, so that a quiet listener has none. */
static const double TIMER_LIFE_S = 5.0;

/* A timerfd that ends the pauses of one listener. It is a `Native`, the base of the clients that C
 * serves, so that it gets events and a deadline. At that deadline `to_python` is called, which
 * closes it.
 */
typedef struct {
    Native native;
    UdpPlan *udp;
    ReadDatagrams receive;
    int fd;
    int is_paused; /* Epoll ignores the listening socket at present. */
} ReadTimer;

/* Pauses the listener for `pause_s`, which is less than a second; 0 ends the pause. */
static void
set_pause(FastPath *self, ReadTimer *timer, double pause_s)
{
    if (!timer->is_paused && pause_s == 0)
        return;
    /* Setting the timer also clears its pending event, so the timerfd is never read. */
    struct itimerspec setting = {.it_value.tv_nsec = (long)ceil(pause_s * 1e9)};
    int is_paused = timerfd_settime(timer->fd, 0, &setting, NULL) == 0 && pause_s > 0;
    if (is_paused == timer->is_paused)
        return;
    timer->is_paused = is_paused;
    struct epoll_event event = {is_paused ? 0 : EPOLLIN, {.u64 = 0}};
    event.data.fd = (int)timer->udp->fd;
    /* This fails only if the reactor has dropped the socket, which the listener registers again. */
    epoll_ctl(self->epoll_fd, EPOLL_CTL_MOD, event.data.fd, &event);
}

static int
read_after_pause(FastPath *self, Native *native, int Py_UNUSED(fd), uint32_t Py_UNUSED(mask))
{
    const ReadTimer *timer = (ReadTimer *)native;
    return timer->receive(self, (PyObject *)timer->udp);
}

static int
close_timer(FastPath *self, Native *native)
{
    ReadTimer *timer = (ReadTimer *)native;
    int fd = timer->fd;
    set_pause(self, timer, 0);
    release_native(native);
    return unwatch_and_close(self, fd);
}

static void
clear_timer(Native *timer)
{
    Py_CLEAR(((ReadTimer *)timer)->udp);
}

static const NativeKind READ_TIMER = {.size_bytes = sizeof(ReadTimer),
                                      .on_event = read_after_pause,
                                      .to_python = close_timer,
                                      .abort = close_timer,
                                      .clear = clear_timer};

/* Gives the listener a timer, unless the kernel refuses. Returns 0, or -1 with an exception set. */
static int
open_timer(FastPath *self, UdpPlan *udp, ReadDatagrams receive)
{
    int fd = timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK | TFD_CLOEXEC);
    if (fd < 0)
        return 0;
    ReadTimer *timer = (ReadTimer *)new_native((NativeClients *)udp->pause_timers, &READ_TIMER,
                                               self->now_s + TIMER_LIFE_S);
    if (timer == NULL) {
        close(fd);
        return -1;
    }
    Py_INCREF(udp);
    timer->udp = udp;
    timer->receive = receive;
    timer->fd = fd;
    if (watch_native(self, &timer->native, fd, EPOLLIN) == 0)
        return 0;
    release_native(&timer->native);
    close(fd);
    return -1;
}

/* Updates the measured rate with the `datagram_count` datagrams that were just read, and returns
 * how long to pause; 0 means not at all.
 */
static double
next_pause_s(UdpPlan *udp, long datagram_count, double now_s)
{
    if (!udp->may_pause_reads)
        return 0;
    udp->window_reads += datagram_count;
    if (now_s >= udp->window_at + WINDOW_S) {
        udp->reads_per_s = (double)udp->window_reads / (now_s - udp->window_at);
        udp->window_at = now_s;
        udp->window_reads = 0;
    }

    /* Pause only if the queue is empty now, and the longest pause would collect two datagrams. */
    int has_more = datagram_count >= DATAGRAMS_PER_EVENT_MAX;
    int saves_wake_ups = udp->reads_per_s * PAUSE_S_MAX >= 2;
    if (!datagram_count || has_more || !saves_wake_ups)
        return 0;
    return Py_MIN(PAUSE_S_MAX, DATAGRAMS_PER_PAUSE / udp->reads_per_s);
}

int
coalesce_reads(FastPath *self, UdpPlan *udp, long datagram_count, ReadDatagrams receive)
{
    /* This set has at most one timer. */
    const NativeClients *timers = (NativeClients *)udp->pause_timers;
    double pause_s = next_pause_s(udp, datagram_count, self->now_s);
    if (pause_s > 0 && !timers->count && open_timer(self, udp, receive) < 0)
        return -1;
    if (timers->count)
        set_pause(self, (ReadTimer *)timers->heap[0], pause_s);
    return 0;
}
