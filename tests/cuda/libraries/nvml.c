// NVML. Like the real one, it ignores CUDA_VISIBLE_DEVICES, survives a fork, and works although cuInit fails.
#include <stdint.h>

#include "simulation.h"

#define NVML_SUCCESS 0
#define NVML_ERROR_NOT_SUPPORTED 3

// A GPU's index plus one, so that no handle is NULL.
typedef uintptr_t Handle;

int nvmlInit(void) { return NVML_SUCCESS; }
int nvmlInit_v2(void) { return NVML_SUCCESS; }
int nvmlInitWithFlags(unsigned flags) { return NVML_SUCCESS; }
int nvmlShutdown(void) { return NVML_SUCCESS; }
const char *nvmlErrorString(int error) { return "simulated error"; }

int nvmlDeviceGetCount_v2(unsigned *count) {
    *count = installed_gpus();
    return NVML_SUCCESS;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned gpu, Handle *handle) {
    *handle = gpu + 1;
    return NVML_SUCCESS;
}

int nvmlDeviceGetName(Handle handle, char *name, unsigned size) {
    snprintf(name, size, GPU_NAME);
    return NVML_SUCCESS;
}

int nvmlDeviceGetUUID(Handle handle, char *uuid, unsigned size) {
    format_uuid(handle - 1, uuid);
    return NVML_SUCCESS;
}

// With these, torch would list a GPU's processes in its message about a lack of memory.
int nvmlDeviceGetHandleByPciBusId_v2(const char *id, Handle *handle) { return NVML_ERROR_NOT_SUPPORTED; }
int nvmlDeviceGetComputeRunningProcesses(void) { return NVML_ERROR_NOT_SUPPORTED; }
int nvmlDeviceGetNvLinkRemoteDeviceType(void) { return NVML_ERROR_NOT_SUPPORTED; }
int nvmlDeviceGetNvLinkRemotePciInfo_v2(void) { return NVML_ERROR_NOT_SUPPORTED; }
int nvmlSystemGetCudaDriverVersion_v2(void) { return NVML_ERROR_NOT_SUPPORTED; }
