// The calls of the CUDA runtime that torch makes, except those in copies.c.
#include <cuda.h>
#include <cuda_runtime_api.h>

#include "simulation.h"

// The runtime starts the driver, and creates a context, at the first call that needs them. Both have the same codes.
#define TRY(call) \
    do { \
        int error = (call); \
        if (error) return error; \
    } while (0)

// Each thread has its own current device.
static _Thread_local int current_device;

int use_context(void) {
    CUcontext context;
    TRY(cuInit(0));
    TRY(cuDevicePrimaryCtxRetain(&context, current_device));
    return cuCtxSetCurrent(context);
}

// Waits at 100 % CPU, as CUDA does by default.
static cudaError_t spin_until(Position position) {
    if (!is_reached(position)) finish_collective();  // On GPUs that compute, this sleeps instead.
    while (!is_reached(position)) {
    }
    return cudaSuccess;
}

// -- devices ---------------------------------------------------------------------------------------------------------

cudaError_t cudaDriverGetVersion(int *version) { return (cudaError_t)cuDriverGetVersion(version); }

static CUresult unsupported(void) { return CUDA_ERROR_NOT_SUPPORTED; }

// Before torch reports a lack of memory, it looks up many functions of the driver, and requires that all of them exist.
cudaError_t cudaGetDriverEntryPointByVersion(
    const char *name, void **function, unsigned version, unsigned long long flags,
    enum cudaDriverEntryPointQueryResult *status
) {
    cuGetProcAddress(name, function, version, flags, NULL);
    if (*function == NULL) *function = unsupported;
    if (status != NULL) *status = cudaDriverEntryPointSuccess;
    return cudaSuccess;
}

cudaError_t cudaGetDeviceCount(int *count) {
    int version;
    cuDriverGetVersion(&version);
    if (version < CUDA_DRIVER_VERSION) return cudaErrorInsufficientDriver;
    TRY(cuInit(0));
    return (cudaError_t)cuDeviceGetCount(count);
}

cudaError_t cudaGetDevice(int *device) {
    TRY(cuInit(0));
    *device = current_device;
    return cudaSuccess;
}

cudaError_t cudaSetDevice(int index) {
    CUdevice device;
    TRY(cuInit(0));
    TRY(cuDeviceGet(&device, index));
    current_device = device;
    return use_context();
}

// pciBusID is the machine's index of the GPU: with it, tests find out which GPU a rank really uses.
cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp *properties, int device) {
    TRY(cuInit(0));
    *properties = (struct cudaDeviceProp){
        .name = GPU_NAME,
        .uuid.bytes[15] = physical_gpu(device),
        .pciBusID = physical_gpu(device),
        .major = 9,
        .totalGlobalMem = 80L << 30,
        .multiProcessorCount = 132,
        .warpSize = 32,
        .maxThreadsPerBlock = 1024,
        .maxThreadsPerMultiProcessor = 2048,
        .maxThreadsDim = {1024, 1024, 1024},
        .maxGridSize = {65535, 65535, 65535},
    };
    return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int *value, enum cudaDeviceAttr attribute, int device) {
    TRY(cuInit(0));
    *value = 0;
    return cudaSuccess;
}

cudaError_t cudaDeviceGetPCIBusId(char *id, int size, int device) {
    snprintf(id, size, "0000:%02x:00.0", physical_gpu(device));
    return cudaSuccess;
}

// -- memory ----------------------------------------------------------------------------------------------------------

// Reports little memory, because a program that fills its GPU would fill the host.
cudaError_t cudaMemGetInfo(size_t *available, size_t *total) {
    *available = *total = 16 << 20;
    return use_context();
}

cudaError_t cudaMalloc(void **pointer, size_t size) {
    TRY(use_context());
    return posix_memalign(pointer, 4096, size) ? cudaErrorMemoryAllocation : cudaSuccess;
}

cudaError_t cudaFree(void *pointer) {
    copy_all();
    free(pointer);
    return use_context();
}

// -- streams ---------------------------------------------------------------------------------------------------------

cudaError_t cudaDeviceGetStreamPriorityRange(int *lowest, int *highest) {
    *lowest = 0;
    *highest = -3;
    return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned flags, int priority) {
    *stream = malloc(1);  // only a unique handle
    return use_context();
}

long simulated_synchronizations;

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
    simulated_synchronizations++;
    copy_until(end_of(stream));
    return spin_until(current_position());
}

cudaError_t cudaDeviceSynchronize(void) {
    simulated_synchronizations++;
    copy_all();
    return spin_until(current_position());
}

// No stream is ever captured into a CUDA graph.
cudaError_t cudaThreadExchangeStreamCaptureMode(enum cudaStreamCaptureMode *mode) { return cudaSuccess; }

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, enum cudaStreamCaptureStatus *status) {
    *status = cudaStreamCaptureStatusNone;
    return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(
    cudaStream_t stream, enum cudaStreamCaptureStatus *status, unsigned long long *id, cudaGraph_t *graph,
    const cudaGraphNode_t **dependencies, const cudaGraphEdgeData **edges, size_t *count
) {
    return cudaStreamIsCapturing(stream, status);
}

// -- events ----------------------------------------------------------------------------------------------------------

struct CUevent_st {
    Position recorded;
    Mark copies;
};

cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned flags) {
    *event = calloc(1, sizeof **event);
    return use_context();
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
    free(event);
    return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
    event->recorded = current_position();
    event->copies = end_of(stream);
    return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags) {
    return cudaEventRecord(event, stream);
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
    copy_after(stream, event->copies);
    return cudaSuccess;
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
    copy_until(event->copies);
    return is_reached(event->recorded) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
    simulated_synchronizations++;
    copy_until(event->copies);
    return spin_until(event->recorded);
}

cudaError_t cudaEventElapsedTime(float *milliseconds, cudaEvent_t start, cudaEvent_t end) {
    *milliseconds = 0;
    return cudaSuccess;
}

// -- kernels ---------------------------------------------------------------------------------------------------------

int gpus_compute(void) {
    static int computes = -1;
    if (computes < 0) computes = !injected_error("asynchronous");
    return computes;
}

// On GPUs that compute, a kernel that simulated_kernels.py hasn't replaced would silently leave its result undefined.
static cudaError_t launch_kernel(void) {
    if (gpus_compute()) {
        fputs("The simulated GPUs can't run this kernel. Does PYTHONPATH still include their folder?\n", stderr);
        abort();
    }
    return use_context();
}

cudaError_t cudaLaunchKernel(
    const void *function, dim3 grid, dim3 block, void **arguments, size_t shared_memory, cudaStream_t stream
) {
    return launch_kernel();
}

// nvcc translates `kernel<<<...>>>(...)` into these four calls. Their other arguments aren't needed.
unsigned __cudaPushCallConfiguration(void) { return 0; }
cudaError_t __cudaPopCallConfiguration(void) { return cudaSuccess; }
cudaError_t __cudaLaunchKernel(void) { return launch_kernel(); }

cudaError_t __cudaGetKernel(const void **kernel, const void *function) {
    *kernel = function;
    return cudaSuccess;
}
