// A RESP2 load generator that needs one write and usually one read per pipeline:
//
//     generator HOST PORT DATABASE CLIENTS keep|reconnect KEYS STEP... [workers STEP...]
//
// A STEP is one round trip, given as two arguments: a number of commands, and a pipeline of that
// many encoded commands, which must fit into a socket buffer. An operation consists of all steps,
// and each client starts the next one as soon as the last reply has arrived.
//
// With `workers`, as many more connections repeat the remaining steps, the first of which waits for
// a job. Each of the clients' operations must then add one job, and clients pause while the workers
// are too far behind.
//
// Pipelines may contain these placeholders:
//
//     __rand_int__   a random number below KEYS
//     __rand_1st__   the same, but with one value throughout an operation
//     __client_n__   the connection's number
//     __entry_id__   as a whole argument, the id of the entry that the first step has read from a stream
//
// Each input line starts a turn of that many seconds, on the same connections. Once all operations
// and jobs are done, the program prints the number of operations, the elapsed seconds, the clients'
// median and p99 latency in milliseconds, and the number of null replies. An error reply is fatal.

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

enum { DIGITS = 12, EVENTS_MAX = 256, REPLY_MS_MAX = 60000, JOBS_PER_WORKER_MAX = 8 };

static const char ENTRY_ID[] = "$12\r\n__entry_id__";

struct placeholder {
    char *digits;
    enum { RANDOM, SHARED, CLIENT } kind;
};

// A list of steps ends with an empty one.
struct step {
    long commands;
    char *pipeline;
    char *entry_id;                   // the position of ENTRY_ID, if any
    struct placeholder *placeholders; // ends with an empty entry
};

struct client {
    int socket;
    bool is_worker;
    unsigned number, shared;
    struct step *first_step, *step;
    double started;
    long values_left;     // including the elements of the arrays seen so far
    long bulk_bytes_left; // including the line ending
    long bulks;           // the number of strings in the operation's replies so far
    size_t line_length, id_length;
    char line[256]; // a longer line is truncated
    char id[48];    // the second string, with its line ending
};

static struct sockaddr_in address = {.sin_family = AF_INET};
static int epoll, database;
static bool reconnects, has_workers;
static long keys, nulls;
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

static struct placeholder *find_placeholders(char *pipeline) {
    struct placeholder *all = allocated(calloc(strlen(pipeline) / DIGITS + 1, sizeof *all)), *next = all;
    for (char *at = pipeline; (at = strstr(at, "__")); at += DIGITS) {
        if (!strncmp(at, "__rand_int__", DIGITS)) *next++ = (struct placeholder){at, RANDOM};
        else if (!strncmp(at, "__rand_1st__", DIGITS)) *next++ = (struct placeholder){at, SHARED};
        else if (!strncmp(at, "__client_n__", DIGITS)) *next++ = (struct placeholder){at, CLIENT};
        else if (strncmp(at, "__entry_id__", DIGITS)) errx(2, "unknown placeholder: %.12s", at);
    }
    return all;
}

static struct step *parse_steps(char **words, int count) {
    if (count < 2 || count % 2) errx(2, "each step needs a number of commands and a pipeline");
    struct step *steps = allocated(calloc(count / 2 + 1, sizeof *steps));
    for (int i = 0; i < count / 2; i++) {
        char *pipeline = words[2 * i + 1];
        steps[i] = (struct step){atol(words[2 * i]), pipeline, strstr(pipeline, ENTRY_ID), find_placeholders(pipeline)};
        if (steps[i].commands < 1) errx(2, "a step needs at least one command");
    }
    return steps;
}

static void fill_placeholders(struct client *client) {
    for (struct placeholder *each = client->step->placeholders; each->digits; each++) {
        unsigned number = each->kind == RANDOM ? lrand48() % keys : each->kind == SHARED ? client->shared : client->number;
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
    if (length < 0) {
        nulls++;
    } else if (client->line[0] == '$') {
        client->bulk_bytes_left = length + 2;
        client->bulks++;
    } else {
        client->values_left += length;
    }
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
            // In a reply with stream entries, the first id follows the stream's name.
            if (client->is_worker && client->bulks == 2 && client->id_length + skipped <= sizeof client->id) {
                memcpy(client->id + client->id_length, buffer + at, skipped);
                client->id_length += skipped;
            }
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

static void send_step(struct client *client) {
    struct step *step = client->step;
    fill_placeholders(client);
    client->values_left = step->commands;
    char *text = step->pipeline;
    if (step->entry_id) {
        if (client->id_length < 2) errx(1, "the first step has read no stream entry");
        int before = step->entry_id - text, id_length = client->id_length - 2;
        char *after = step->entry_id + strlen(ENTRY_ID);
        if (asprintf(&text, "%.*s$%d\r\n%.*s%s", before, step->pipeline, id_length, id_length, client->id, after) < 0)
            err(1, "allocate");
    }
    long length = strlen(text);
    if (send(client->socket, text, length, MSG_NOSIGNAL) != length) err(1, "send");
    if (step->entry_id) free(text);
}

static void start_operation(struct client *client) {
    client->started = now();
    if (reconnects) {
        close(client->socket);
        open_connection(client);
    }
    client->step = client->first_step;
    client->shared = lrand48() % keys;
    client->bulks = 0;
    client->id_length = 0;
    send_step(client);
}

// Reads once, sends the next step if one is due, and returns whether the operation is complete.
static bool advance(struct client *client) {
    if (!receive(client)) return false;
    if (!(++client->step)->commands) return true;
    send_step(client);
    return false;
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
    // `jobs` counts those that are being added, waiting, or in progress.
    long busy = count, jobs = has_workers ? count : 0, paused_count = 0;
    struct client **paused = allocated(calloc(count, sizeof *paused));
    for (int i = 0; i < count; i++) start_operation(&clients[i]);
    while (busy > 0 || jobs > 0) {
        struct epoll_event events[EVENTS_MAX];
        int ready = epoll_wait(epoll, events, EVENTS_MAX, REPLY_MS_MAX);
        if (ready < 0 && errno != EINTR) err(1, "epoll_wait");
        if (ready == 0) errx(1, "the server is not responding");
        for (int i = 0; i < ready; i++) {
            struct client *client = events[i].data.ptr;
            if (!advance(client)) continue;
            double finished = now();
            if (client->is_worker) {
                if (--jobs < 0) errx(1, "the workers got more jobs than were added");
                start_operation(client);
            } else {
                record(finished - client->started);
                paused[paused_count++] = client;
                busy--;
            }
            if (paused_count > 0 && finished - started < seconds && jobs < JOBS_PER_WORKER_MAX * count) {
                start_operation(paused[--paused_count]);
                busy++;
                jobs += has_workers;
            }
        }
    }
    free(paused);
    report(now() - started);
}

int main(int argc, char **argv) {
    if (argc < 9 || !inet_pton(AF_INET, argv[1], &address.sin_addr))
        errx(2, "usage: generator HOST PORT DATABASE CLIENTS keep|reconnect KEYS STEP... [workers STEP...]");
    address.sin_port = htons(atoi(argv[2]));
    database = atoi(argv[3]);
    int count = atoi(argv[4]);
    reconnects = !strcmp(argv[5], "reconnect");
    keys = atol(argv[6]);
    if (count < 1 || keys < 1) errx(2, "CLIENTS and KEYS must be positive");
    int end = 7;
    while (end < argc && strcmp(argv[end], "workers")) end++;
    has_workers = end < argc;
    struct step *client_steps = parse_steps(argv + 7, end - 7);
    struct step *worker_steps = has_workers ? parse_steps(argv + end + 1, argc - end - 1) : NULL;
    srand48(getpid());

    epoll = epoll_create1(0);
    int total = has_workers ? 2 * count : count;
    struct client *clients = allocated(calloc(total, sizeof *clients));
    for (int i = 0; i < total; i++) {
        bool is_worker = i >= count;
        clients[i] = (struct client){.is_worker = is_worker, .number = i, .first_step = is_worker ? worker_steps : client_steps};
        open_connection(&clients[i]);
        if (is_worker) start_operation(&clients[i]);
    }
    for (double seconds; scanf("%lf", &seconds) == 1;) take_turn(clients, count, seconds);
}
