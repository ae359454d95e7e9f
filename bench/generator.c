// A RESP2 load generator that needs one write and usually one read per pipeline:
//
//     generator HOST PORT DATABASE CLIENTS keep|reconnect KEYS COMMANDS PIPELINE
//
// PIPELINE holds COMMANDS encoded commands, and must fit into a socket buffer. Each client sends it
// again as soon as the last reply has arrived. Every `__rand_int__` becomes a random number below
// KEYS, and so does `__rand_1st__`, which has the same value throughout a pipeline.
//
// Each input line starts a turn of that many seconds, on the same connections. Once all replies are
// in, the program prints the number of pipelines, the elapsed seconds, the median and p99 latency in
// milliseconds, and the number of null replies. An error reply is fatal.

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

enum { DIGITS = 12, EVENTS_MAX = 256, REPLY_MS_MAX = 60000 };

struct client {
    int socket;
    double started;
    long values_left;     // including the elements of the arrays seen so far
    long bulk_bytes_left; // including the line ending
    size_t line_length;
    char line[256]; // a longer line is truncated
};

struct placeholder {
    char *digits;
    bool is_shared;
};

static struct sockaddr_in address = {.sin_family = AF_INET};
static int epoll, database;
static bool reconnects;
static long keys, commands, nulls;
static char *pipeline;
static struct placeholder *placeholders; // ends with an empty entry
static double *latencies;
static size_t latency_count, latency_capacity;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void *allocated(void *memory) {
    if (!memory) err(1, "allocate");
    return memory;
}

static void find_placeholders(void) {
    placeholders = allocated(calloc(strlen(pipeline) / DIGITS + 1, sizeof *placeholders));
    struct placeholder *next = placeholders;
    for (char *at = pipeline; (at = strstr(at, "__rand_")); at += DIGITS) {
        bool is_shared = !strncmp(at, "__rand_1st__", DIGITS);
        if (!is_shared && strncmp(at, "__rand_int__", DIGITS)) errx(2, "unknown placeholder: %.12s", at);
        *next++ = (struct placeholder){at, is_shared};
    }
}

static void fill_placeholders(void) {
    unsigned shared = lrand48() % keys;
    for (struct placeholder *each = placeholders; each->digits; each++) {
        unsigned number = each->is_shared ? shared : lrand48() % keys;
        memset(each->digits, '0', DIGITS);
        for (char *end = each->digits + DIGITS; number; number /= 10) *--end += number % 10;
    }
}

static void parse_line(struct client *client) {
    client->line[client->line_length] = 0;
    client->line_length = 0;
    if (client->line[0] == '-' || client->values_left == 0) errx(1, "unexpected reply: %s", client->line);
    client->values_left--;
    if (client->line[0] != '$' && client->line[0] != '*') return;
    long length = atol(client->line + 1);
    if (length < 0) nulls++;
    else if (client->line[0] == '$') client->bulk_bytes_left = length + 2;
    else client->values_left += length;
}

// Reads once, and returns whether all replies are complete.
static bool receive(struct client *client) {
    static char buffer[1 << 18];
    long length = recv(client->socket, buffer, sizeof buffer, 0);
    if (length < 0) err(1, "recv");
    if (length == 0) errx(1, "the server has closed a connection");
    for (long at = 0; at < length;) {
        if (client->bulk_bytes_left) {
            long skipped = length - at < client->bulk_bytes_left ? length - at : client->bulk_bytes_left;
            client->bulk_bytes_left -= skipped;
            at += skipped;
            continue;
        }
        char byte = buffer[at++];
        if (byte == '\n') parse_line(client);
        else if (client->line_length < sizeof client->line - 1) client->line[client->line_length++] = byte;
    }
    return client->values_left == 0 && client->bulk_bytes_left == 0;
}

static void open_connection(struct client *client) {
    client->socket = socket(AF_INET, SOCK_STREAM, 0);
    if (client->socket < 0) err(1, "socket");
    setsockopt(client->socket, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    if (connect(client->socket, (struct sockaddr *)&address, sizeof address)) err(1, "connect");
    struct epoll_event event = {EPOLLIN, {.ptr = client}};
    if (epoll_ctl(epoll, EPOLL_CTL_ADD, client->socket, &event)) err(1, "epoll_ctl");
    if (database == 0) return;
    dprintf(client->socket, "SELECT %d\r\n", database);
    client->values_left = 1;
    while (!receive(client)) continue;
}

static void send_pipeline(struct client *client) {
    fill_placeholders();
    client->started = now();
    if (reconnects) {
        close(client->socket);
        open_connection(client);
    }
    client->values_left = commands;
    long length = strlen(pipeline);
    if (send(client->socket, pipeline, length, MSG_NOSIGNAL) != length) err(1, "send");
}

static void record(double latency) {
    if (latency_count == latency_capacity) {
        latency_capacity = 2 * latency_capacity + 1024;
        latencies = allocated(realloc(latencies, latency_capacity * sizeof *latencies));
    }
    latencies[latency_count++] = latency;
}

static int ascending(const void *one, const void *other) {
    double difference = *(const double *)one - *(const double *)other;
    return (difference > 0) - (difference < 0);
}

static void report(double seconds) {
    qsort(latencies, latency_count, sizeof *latencies, ascending);
    double median = latencies[latency_count / 2], p99 = latencies[latency_count * 99 / 100];
    printf("%zu %f %f %f %ld\n", latency_count, seconds, 1000 * median, 1000 * p99, nulls);
    fflush(stdout);
    latency_count = 0;
    nulls = 0;
}

static void take_turn(struct client *clients, int count, double seconds) {
    double started = now();
    for (int i = 0; i < count; i++) send_pipeline(&clients[i]);
    for (int busy = count; busy > 0;) {
        struct epoll_event events[EVENTS_MAX];
        int ready = epoll_wait(epoll, events, EVENTS_MAX, REPLY_MS_MAX);
        if (ready < 0 && errno != EINTR) err(1, "epoll_wait");
        if (ready == 0) errx(1, "the server is not responding");
        for (int i = 0; i < ready; i++) {
            struct client *client = events[i].data.ptr;
            if (!receive(client)) continue;
            double finished = now();
            record(finished - client->started);
            if (finished - started < seconds) send_pipeline(client);
            else busy--;
        }
    }
    report(now() - started);
}

int main(int argc, char **argv) {
    if (argc != 9 || !inet_pton(AF_INET, argv[1], &address.sin_addr))
        errx(2, "usage: generator HOST PORT DATABASE CLIENTS keep|reconnect KEYS COMMANDS PIPELINE");
    address.sin_port = htons(atoi(argv[2]));
    database = atoi(argv[3]);
    int count = atoi(argv[4]);
    reconnects = !strcmp(argv[5], "reconnect");
    keys = atol(argv[6]);
    commands = atol(argv[7]);
    pipeline = argv[8];
    if (count < 1 || keys < 1 || commands < 1) errx(2, "CLIENTS, KEYS and COMMANDS must be positive");
    find_placeholders();
    srand48(getpid());

    epoll = epoll_create1(0);
    struct client *clients = allocated(calloc(count, sizeof *clients));
    for (int i = 0; i < count; i++) open_connection(&clients[i]);
    for (double seconds; scanf("%lf", &seconds) == 1;) take_turn(clients, count, seconds);
}
