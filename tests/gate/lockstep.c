/* Preloaded into the processes of the gate, to give them a virtual clock; see `lockstep.py`.
 *
 * A thread that would block tells the gate what it waits for, and continues when it gets its turn.
 * LOCKSTEP_CLOCK names the file with the clock, and LOCKSTEP_SOCKET the gate's abstract socket.
 * LOCKSTEP_SEED determines Python's random numbers, and with them the phases of its timers.
 */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

#define NEVER INT64_MAX
#define NS_PER_S 1000000000LL

/* Each reading moves the clock, so that no duration is zero and no loop waits for it in vain. */
#define READING_NS 10

/* The clocks of CPU time run this many times slower than the others. */
#define CPU_DIVISOR 4

static struct {
    _Atomic int64_t monotonic_ns;
    int64_t wall_ahead_ns;
} *shared;

static struct sockaddr_un gate = {.sun_family = AF_UNIX};
static socklen_t gate_size;
static uint64_t seed;
static int (*real_sem_post)(sem_t *);

static void
fail(const char *what)
{
    perror(what);
    _exit(1);
}

__attribute__((constructor)) static void
set_up(void)
{
    int fd = open(getenv("LOCKSTEP_CLOCK"), O_RDWR);
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (shared == MAP_FAILED)
        fail("cannot map the gate's clock");
    close(fd);
    gate_size = stpcpy(gate.sun_path + 1, getenv("LOCKSTEP_SOCKET")) - (char *)&gate;
    seed = atol(getenv("LOCKSTEP_SEED"));
    real_sem_post = dlsym(RTLD_NEXT, "sem_post");
}

/* Blocks until the gate finds that `fd`, unless it is -1, is readable, or the deadline has come. */
static void
wait_for_turn(int fd, int64_t deadline_ns)
{
    int64_t words[] = {getpid(), gettid(), deadline_ns};
    struct iovec data = {words, sizeof words};
    struct msghdr message = {
        .msg_name = &gate, .msg_namelen = gate_size, .msg_iov = &data, .msg_iovlen = 1};
    union {
        struct cmsghdr head;
        char room[CMSG_SPACE(sizeof fd)];
    } rights = {{CMSG_LEN(sizeof fd), SOL_SOCKET, SCM_RIGHTS}};
    if (fd >= 0) {
        memcpy(CMSG_DATA(&rights.head), &fd, sizeof fd);
        message.msg_control = &rights, message.msg_controllen = sizeof rights;
    }
    int own = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    if (bind(own, (struct sockaddr *)&gate, sizeof(sa_family_t))) /* The kernel picks a name. */
        fail("cannot bind a socket for the gate");
    for (char command = 0; command != 'r';) {
        if (TEMP_FAILURE_RETRY(sendmsg(own, &message, 0)) < 0 ||
            TEMP_FAILURE_RETRY(read(own, &command, 1)) < 0)
            fail("cannot reach the gate");
        if (command == 'i')
            CALLGRIND_START_INSTRUMENTATION;
        if (command == 'd')
            CALLGRIND_DUMP_STATS;
    }
    close(own);
}

static int64_t
ahead_ns(clockid_t clock)
{
    return clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE ? shared->wall_ahead_ns : 0;
}

static int64_t
nanoseconds(const struct timespec *time)
{
    return time->tv_sec * NS_PER_S + time->tv_nsec;
}

int
clock_gettime(clockid_t clock, struct timespec *time)
{
    if (!shared) /* The constructor of another library may come first. */
        set_up();
    int64_t ns = (shared->monotonic_ns += READING_NS) + ahead_ns(clock);
    if (clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID)
        ns /= CPU_DIVISOR;
    *time = (struct timespec){ns / NS_PER_S, ns % NS_PER_S};
    return 0;
}

int
clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left)
{
    int64_t from_ns = flags & TIMER_ABSTIME ? -ahead_ns(clock) : shared->monotonic_ns;
    wait_for_turn(-1, from_ns + nanoseconds(time));
    return 0;
}

int
epoll_wait(int fd, struct epoll_event *events, int size, int timeout_ms)
{
    int ready = epoll_pwait(fd, events, size, 0, NULL);
    if (ready || !timeout_ms)
        return ready;
    wait_for_turn(fd, timeout_ms < 0 ? NEVER : shared->monotonic_ns + timeout_ms * 1000000LL);
    return epoll_pwait(fd, events, size, 0, NULL);
}

int
eventfd_read(int fd, eventfd_t *value)
{
    if (!(fcntl(fd, F_GETFL) & O_NONBLOCK))
        wait_for_turn(fd, NEVER);
    return read(fd, value, sizeof *value) < 0 ? -1 : 0;
}

/* Hides how long a client has waited by the kernel's clock, which a node takes for overload. */
int
getsockopt(int fd, int level, int name, void *value, socklen_t *size)
{
    int result = syscall(SYS_getsockopt, fd, level, name, value, size);
    if (!result && level == IPPROTO_TCP && name == TCP_INFO &&
        *size >= offsetof(struct tcp_info, tcpi_pmtu)) {
        struct tcp_info *info = value;
        info->tcpi_last_data_sent = info->tcpi_last_data_recv = info->tcpi_last_ack_recv = 0;
    }
    return result;
}

/* This is SplitMix64. Each size has its own sequence, so that a new call shifts few others. */
ssize_t
getrandom(void *buffer, size_t size, unsigned flags)
{
    enum { SEQUENCES = 251 };
    static _Atomic uint32_t drawn[SEQUENCES];
    size_t sequence = size % SEQUENCES;
    for (size_t at = 0; at < size; at += sizeof(uint64_t)) {
        uint64_t word = (seed << 40 | sequence << 32 | ++drawn[sequence]) * 0x9e3779b97f4a7c15;
        word = (word ^ word >> 30) * 0xbf58476d1ce4e5b9;
        word = (word ^ word >> 27) * 0x94d049bb133111eb;
        word ^= word >> 31;
        memcpy((char *)buffer + at, &word, size - at < sizeof word ? size - at : sizeof word);
    }
    return size;
}

/* Python's locks are semaphores. The gate cannot poll those, so each waiter has an eventfd. */

typedef struct Waiter {
    sem_t *semaphore;
    int fd;
    struct Waiter *next;
} Waiter;

static Waiter *waiters;
static pthread_mutex_t waiters_lock = PTHREAD_MUTEX_INITIALIZER;

static int
wait_for_post(sem_t *semaphore, int64_t deadline_ns)
{
    int result;
    pthread_mutex_lock(&waiters_lock);
    while ((result = sem_trywait(semaphore)) && shared->monotonic_ns < deadline_ns) {
        Waiter own = {semaphore, eventfd(0, EFD_CLOEXEC), waiters}, **link = &waiters;
        waiters = &own;
        pthread_mutex_unlock(&waiters_lock);
        wait_for_turn(own.fd, deadline_ns);
        pthread_mutex_lock(&waiters_lock);
        while (*link != &own)
            link = &(*link)->next;
        *link = own.next;
        close(own.fd);
    }
    pthread_mutex_unlock(&waiters_lock);
    if (result)
        errno = ETIMEDOUT;
    return result;
}

int
sem_wait(sem_t *semaphore)
{
    return wait_for_post(semaphore, NEVER);
}

int
sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *deadline)
{
    return wait_for_post(semaphore, nanoseconds(deadline) - ahead_ns(clock));
}

int
sem_timedwait(sem_t *semaphore, const struct timespec *deadline)
{
    return sem_clockwait(semaphore, CLOCK_REALTIME, deadline);
}

int
sem_post(sem_t *semaphore)
{
    pthread_mutex_lock(&waiters_lock);
    int result = real_sem_post(semaphore);
    for (Waiter *each = waiters; each; each = each->next)
        if (each->semaphore == semaphore)
            eventfd_write(each->fd, 1);
    pthread_mutex_unlock(&waiters_lock);
    return result;
}
