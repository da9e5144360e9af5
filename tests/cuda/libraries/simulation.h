// Simulated GPUs for torch's real CUDA build. ../simulated_gpus.py compiles three libraries:
//
//   libnvidia-ml.so.1   nvml.c              NVML, with which torch and Ray count GPUs
//   libcuda.so.1        driver.c            the driver: CUDA_VISIBLE_DEVICES, contexts, forks
//   libpreload.so       runtime.c, nccl.c,  replaces the calls of libcudart and libnccl by LD_PRELOAD
//                       copies.c
//
// By default, the GPUs compute: simulated_kernels.py replaces torch's kernels, and the host waits for each kernel.
// A test can make them asynchronous instead. The host then runs ahead, but kernels and collectives compute nothing.
//
// The real libcudart can't run on driver.c, because it needs undocumented tables (cuGetExportTable).
//
// A call that isn't replaced goes to the real library, and usually fails or crashes. To support another operation of
// torch, add the calls that it makes: `nm -D -u` on libc10_cuda.so and libtorch_cuda.so lists the candidates.
#pragma once

#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>

// The GPUs of the simulated machine. Each Ray node gets some of them by its CUDA_VISIBLE_DEVICES.
#define GPU_COUNT 16
#define GPU_NAME "NVIDIA H100 80GB HBM3"
#define CUDA_DRIVER_VERSION 13000
#define UUID_SIZE 41

// Returns how many GPUs a process without CUDA_VISIBLE_DEVICES sees.
static inline int installed_gpus(void) {
    const char *count = getenv("SIMULATED_GPU_COUNT");
    return count ? atoi(count) : GPU_COUNT;
}

// Writes a GPU's UUID. As on a real machine, the UUIDs don't sort in the order of the GPUs.
static inline void format_uuid(int gpu, char uuid[UUID_SIZE]) {
    snprintf(uuid, UUID_SIZE, "GPU-%08x-0000-0000-0000-%012x", 0xaaaa00ffu - gpu, (unsigned)gpu);
}

// Returns the error code that a test has injected for this call on this node, or 0.
static inline int injected_error(const char *call) {
    char path[4096];
    int code = 0;
    snprintf(path, sizeof path, "%s/%s", getenv("SIMULATED_GPU_FAULTS"), call);
    FILE *file = fopen(path, "re");
    if (file == NULL) return 0;
    if (fscanf(file, "%d", &code) != 1) code = 0;
    fclose(file);
    return code;
}

// driver.c: the machine's index of a device, whose number is an index into CUDA_VISIBLE_DEVICES.
int physical_gpu(int device);

// runtime.c: starts the driver, and creates the context of the thread's device. Returns an error code.
int use_context(void);

// runtime.c: whether the GPUs compute, or are asynchronous. The first call decides for the life of the process.
int gpus_compute(void);

// A position in the copies of one stream.
typedef struct {
    void *stream;
    long number;
} Mark;

// copies.c: the mark after a stream's copies; let a stream's later copies wait for a mark; make the pending copies.
Mark end_of(void *stream);
void copy_after(void *stream, Mark mark);
void copy_until(Mark mark);
void copy_all(void);

// A position in the collectives that a process has enqueued. For them, all streams are one. Nothing else takes time.
typedef struct {
    struct ncclComm *comm;  // NULL: before the first collective
    long collectives;       // how many have been enqueued on `comm`
} Position;

// nccl.c: the position after everything that this process has enqueued, and whether the GPU has reached a position.
Position current_position(void);
bool is_reached(Position position);

// nccl.c: on GPUs that compute, waits for the last collective, and writes its result.
void finish_collective(void);
