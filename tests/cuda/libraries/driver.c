// The CUDA driver. Like the real one, it reads CUDA_VISIBLE_DEVICES only once, in cuInit. Before that, and in a child
// that is forked afterwards, its calls return CUDA_ERROR_NOT_INITIALIZED.
#define _GNU_SOURCE
#include <ctype.h>
#include <cuda.h>
#include <dlfcn.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "simulation.h"

#define REQUIRE_INIT() \
    if (initialized_by != getpid()) return CUDA_ERROR_NOT_INITIALIZED

static pid_t initialized_by;
static int device_count;
static int physical_gpus[GPU_COUNT];
static bool has_context[GPU_COUNT];
static _Thread_local CUcontext current_context;

int physical_gpu(int device) { return physical_gpus[device]; }

// Returns the GPU that an entry of CUDA_VISIBLE_DEVICES names by its index or by a prefix of its UUID, or -1.
static int find_gpu(const char *entry) {
    if (isdigit(entry[0])) return atoi(entry) < GPU_COUNT ? atoi(entry) : -1;
    for (int gpu = 0; gpu < GPU_COUNT; gpu++) {
        char uuid[UUID_SIZE];
        format_uuid(gpu, uuid);
        if (strncmp(uuid, entry, strlen(entry)) == 0) return gpu;
    }
    return -1;
}

static void read_visible_devices(void) {
    const char *mask = getenv("CUDA_VISIBLE_DEVICES");
    if (mask == NULL) {
        for (; device_count < installed_gpus(); device_count++) physical_gpus[device_count] = device_count;
        return;
    }
    char *entries = strdup(mask), *rest = entries, *entry;
    // The first invalid entry ends the list.
    while (device_count < GPU_COUNT && (entry = strtok_r(rest, ",", &rest)) != NULL && find_gpu(entry) >= 0) {
        physical_gpus[device_count++] = find_gpu(entry);
    }
    free(entries);
}

CUresult cuInit(unsigned flags) {
    if (!initialized_by) {
        CUresult error = injected_error("cuInit");
        if (error) return error;
        read_visible_devices();
        // Like the real driver, this one keeps a device file open, which shows other processes that CUDA has started.
        memfd_create("simulated-nvidiactl", MFD_CLOEXEC);
        initialized_by = getpid();
    }
    REQUIRE_INIT();
    return device_count ? CUDA_SUCCESS : CUDA_ERROR_NO_DEVICE;
}

// -- devices and contexts --------------------------------------------------------------------------------------------

CUresult cuDeviceGetCount(int *count) {
    REQUIRE_INIT();
    *count = device_count;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGet(CUdevice *device, int index) {
    REQUIRE_INIT();
    *device = index;
    return index < device_count ? CUDA_SUCCESS : CUDA_ERROR_INVALID_DEVICE;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext *context, CUdevice device) {
    REQUIRE_INIT();
    has_context[device] = true;
    *context = (CUcontext)&has_context[device];
    return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned *flags, int *active) {
    REQUIRE_INIT();
    *flags = 0;
    *active = has_context[device];
    return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext *context) {
    REQUIRE_INIT();
    *context = current_context;
    return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext context) {
    current_context = context;
    return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRelease_v2(CUdevice device) { return CUDA_SUCCESS; }

// -- events ----------------------------------------------------------------------------------------------------------

// Only collectives take time, so an event is a position among them. Waiting for it makes no pending copy.
CUresult cuEventCreate(CUevent *event, unsigned flags) {
    *event = calloc(1, sizeof(Position));
    return CUDA_SUCCESS;
}

CUresult cuEventRecord(CUevent event, CUstream stream) {
    typeof(&current_position) read_position = dlsym(RTLD_DEFAULT, "current_position");
    *(Position *)event = read_position();
    return CUDA_SUCCESS;
}

CUresult cuEventSynchronize(CUevent event) {
    typeof(&is_reached) is_complete = dlsym(RTLD_DEFAULT, "is_reached");
    while (!is_complete(*(Position *)event)) usleep(10000);
    return CUDA_SUCCESS;
}

CUresult cuEventDestroy_v2(CUevent event) {
    free(event);
    return CUDA_SUCCESS;
}

// No stream is ever captured into a CUDA graph.
CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode *mode) { return CUDA_SUCCESS; }
CUresult cuStreamIsCapturing(CUstream stream, CUstreamCaptureStatus *status) { return CUDA_SUCCESS; }

// -- what libraries ask when they load the driver --------------------------------------------------------------------

CUresult cuDriverGetVersion(int *version) {
    *version = injected_error("driver-version") ?: CUDA_DRIVER_VERSION;
    return CUDA_SUCCESS;
}

CUresult cuGetErrorString(CUresult error, const char **text) {
    *text = "simulated error";
    return CUDA_SUCCESS;
}

CUresult cuGetExportTable(const void **table, const CUuuid *id) { return CUDA_ERROR_NOT_SUPPORTED; }

CUresult cuGetProcAddress_v2(
    const char *name, void **function, int version, cuuint64_t flags, CUdriverProcAddressQueryResult *status
) {
    const char *symbol = strcmp(name, "cuGetProcAddress") == 0 ? "cuGetProcAddress_v2" : name;
    *function = dlsym(dlopen("libcuda.so.1", RTLD_NOW), symbol);
    if (status != NULL) *status = *function ? CU_GET_PROC_ADDRESS_SUCCESS : CU_GET_PROC_ADDRESS_SYMBOL_NOT_FOUND;
    return CUDA_SUCCESS;
}
