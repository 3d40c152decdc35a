/* The clocks and the output of the load generators. */
#ifndef LOADGEN_REPORT_H
#define LOADGEN_REPORT_H

#include <time.h>

#include "loadgen_hist.h"
#include "loadgen_options.h"

static uint64_t clock_ns(clockid_t clock) {
    struct timespec t;
    clock_gettime(clock, &t);
    return (uint64_t)t.tv_sec * 1000000000 + (uint64_t)t.tv_nsec;
}

static double cpu_s(void) { return (double)clock_ns(CLOCK_PROCESS_CPUTIME_ID) / 1e9; }

/* Prints one element of the JSON array, with the fields of Phase in build.py. */
static void print_phase(const struct phase *phase, bool first, const struct hist *h, double seconds, double cpu,
                        uint64_t held, uint64_t pushes) {
    printf("%s{\"kind\": \"%s\", \"connections\": %u, \"in_flight\": %u, \"seconds\": %.6f, \"ops\": %" PRIu64 ", \"ops_per_s\": %.1f, "
           "\"p50_us\": %.2f, \"p99_us\": %.2f, \"max_us\": %.2f, \"client_cpu\": %.3f, \"held\": %" PRIu64 ", \"pushes\": %" PRIu64 "}",
           first ? "[" : ",\n ", KINDS[phase->kind], options.connections, options.in_flight, seconds, h->total,
           seconds > 0 ? (double)h->total / seconds : 0.0, hist_percentile_ns(h, 0.5) / 1e3, hist_percentile_ns(h, 0.99) / 1e3,
           (double)h->max_ns / 1e3, seconds > 0 ? cpu / seconds : 0.0, held, pushes);
}

#endif
