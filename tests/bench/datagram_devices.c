/* Sends log lines by UDP from many addresses, evenly spaced; see `datagrams.py`.
 *
 *     datagram_devices HOST FIRST_PORT PORTS FIRST_DEVICE DEVICES RATE COUNT
 *
 * Prints the rate that it has reached.
 */

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum { LINE_BYTES = 200, BATCH_MAX = 32, SOURCE_PORT = 40000 };

typedef struct {
    struct sockaddr_in to;
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(struct in_pktinfo))];
} Addresses;

static double
now_s(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

static struct msghdr
line_from(in_addr_t device, Addresses *addresses)
{
    static char line[LINE_BYTES] = "<14>a line";
    static struct iovec payload = {line, sizeof(line)};
    struct msghdr message = {.msg_name = &addresses->to,
                             .msg_namelen = sizeof(addresses->to),
                             .msg_iov = &payload,
                             .msg_iovlen = 1,
                             .msg_control = addresses->control,
                             .msg_controllen = sizeof(addresses->control)};
    struct in_pktinfo from = {.ipi_spec_dst = {device}};
    struct cmsghdr *head = CMSG_FIRSTHDR(&message);
    *head = (struct cmsghdr){CMSG_LEN(sizeof(from)), IPPROTO_IP, IP_PKTINFO};
    memcpy(CMSG_DATA(head), &from, sizeof(from));
    return message;
}

int
main(int argc, char **argv)
{
    if (argc != 8)
        errx(2, "expected HOST FIRST_PORT PORTS FIRST_DEVICE DEVICES RATE COUNT");
    in_addr_t host = inet_addr(argv[1]);
    long first_port = atol(argv[2]);
    long ports = atol(argv[3]);
    uint32_t first_device = ntohl(inet_addr(argv[4]));
    long devices = atol(argv[5]);
    double rate = atof(argv[6]);
    long count = atol(argv[7]);

    int fd = socket(AF_INET, SOCK_DGRAM, 0);
    struct sockaddr_in own = {AF_INET, htons(SOURCE_PORT)};
    if (bind(fd, (void *)&own, sizeof(own)) < 0)
        err(1, "bind");
    double began_at = now_s();
    for (long sent = 0; sent < count;) {
        struct mmsghdr batch[BATCH_MAX];
        Addresses addresses[BATCH_MAX];
        long due = (now_s() - began_at) * rate;
        int size = 0;
        for (; size < BATCH_MAX && sent < due && sent < count; size++, sent++) {
            /* Each device sends once, and then they send in a random order. */
            long device = sent < devices ? sent : random() % devices;
            addresses[size].to =
                (struct sockaddr_in){AF_INET, htons(first_port + device % ports), {host}};
            batch[size].msg_hdr = line_from(htonl(first_device + device), &addresses[size]);
        }
        if (size && sendmmsg(fd, batch, size, 0) != size)
            err(1, "sendmmsg");
    }
    printf("%f\n", count / (now_s() - began_at));
}
