// Forwards packets between two TUN devices after a delay: delay DESCRIPTOR DESCRIPTOR
//
// Each native 64-bit integer on standard input sets the one-way delay, in nanoseconds. The program
// exits at the end of its input. Python's threads are too slow for delays below a millisecond.

#define _GNU_SOURCE
#include <err.h>
#include <poll.h>
#include <sched.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/queue.h>
#include <time.h>
#include <unistd.h>

enum { SECOND_NS = 1000000000, PACKET_BYTES_MAX = 2048 };

struct packet {
    STAILQ_ENTRY(packet) link;
    int64_t arrived_ns;
    int target;
    ssize_t length;
    char bytes[PACKET_BYTES_MAX];
};

static STAILQ_HEAD(, packet) packets = STAILQ_HEAD_INITIALIZER(packets);

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * SECOND_NS + now.tv_nsec;
}

static void receive(int source, int target) {
    struct packet *packet = malloc(sizeof *packet);
    if (!packet) err(1, "malloc");
    packet->arrived_ns = now_ns();
    packet->target = target;
    packet->length = read(source, packet->bytes, sizeof packet->bytes);
    if (packet->length < 0) err(1, "read");
    STAILQ_INSERT_TAIL(&packets, packet, link);
}

// Delivers the packets that are due. Returns the time until the next one, or 0 if none is left.
static int64_t deliver(int64_t delay_ns) {
    while (!STAILQ_EMPTY(&packets)) {
        struct packet *packet = STAILQ_FIRST(&packets);
        int64_t wait_ns = packet->arrived_ns + delay_ns - now_ns();
        if (wait_ns > 0) return wait_ns;
        if (write(packet->target, packet->bytes, packet->length) < 0) err(1, "write");
        STAILQ_REMOVE_HEAD(&packets, link);
        free(packet);
    }
    return 0;
}

int main(int argc, char **argv) {
    if (argc != 3) errx(2, "usage: delay DESCRIPTOR DESCRIPTOR");
    int here = atoi(argv[1]), there = atoi(argv[2]);
    // By default, timers fire up to 50 µs late, and a packet would also wait for a free core.
    // A container may refuse real-time scheduling, which only costs accuracy.
    prctl(PR_SET_TIMERSLACK, 1L);
    sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1});
    struct pollfd inputs[] = {{STDIN_FILENO, POLLIN, 0}, {here, POLLIN, 0}, {there, POLLIN, 0}};
    for (int64_t delay_ns = 0;;) {
        int64_t wait_ns = deliver(delay_ns);
        struct timespec timeout = {wait_ns / SECOND_NS, wait_ns % SECOND_NS};
        if (ppoll(inputs, 3, wait_ns ? &timeout : NULL, NULL) < 0) err(1, "ppoll");
        if (inputs[0].revents && read(STDIN_FILENO, &delay_ns, sizeof delay_ns) <= 0) return 0;
        if (inputs[1].revents) receive(here, there);
        if (inputs[2].revents) receive(there, here);
    }
}
