// The calls of NCCL that torch makes. They model who waits for whom, and move no data.
//
// Creating or splitting a communicator blocks until all its ranks have done so. A collective returns at once, and is
// complete when all ranks have enqueued as many collectives. The ranks count them in a shared file.
#include <fcntl.h>
#include <nccl.h>
#include <stdatomic.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#include "simulation.h"

#define MAX_RANKS 32
#define MAX_SPLITS 32
#define POLL_MICROSECONDS 1000

// One call of ncclCommSplit, with the arguments of each rank.
typedef struct {
    atomic_int arrived;
    int colors[MAX_RANKS], keys[MAX_RANKS];
} Split;

// What the ranks of a communicator share.
typedef struct {
    atomic_int arrived;
    int gpus[MAX_RANKS];
    atomic_long collectives[MAX_RANKS];
    Split splits[MAX_SPLITS];
} Shared;

// Never freed, because events may still refer to it.
struct ncclComm {
    ncclUniqueId id;  // the name of the shared file
    Shared *shared;
    int rank, size, splits;
    atomic_bool aborted;
};

static Position position;

Position current_position(void) { return position; }

bool is_reached(Position wanted) {
    if (wanted.comm == NULL || wanted.comm->aborted) return true;
    for (int rank = 0; rank < wanted.comm->size; rank++) {
        if (wanted.comm->shared->collectives[rank] < wanted.collectives) return false;
    }
    return true;
}

static void wait_for_all(atomic_int *arrived, int size) {
    ++*arrived;
    while (*arrived < size) usleep(POLL_MICROSECONDS);
}

// Returns the shared file of a communicator, or MAP_FAILED.
static Shared *map_shared(const ncclUniqueId *id) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", getenv("SIMULATED_GPU_COMMUNICATORS"), id->internal);
    int file = open(path, O_RDWR | O_CREAT, 0600);
    Shared *shared = MAP_FAILED;
    if (ftruncate(file, sizeof *shared) == 0) {
        shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    }
    close(file);
    return shared;
}

// -- communicators ---------------------------------------------------------------------------------------------------

ncclResult_t ncclGetUniqueId(ncclUniqueId *id) {
    static atomic_int count;
    *id = (ncclUniqueId){0};
    snprintf(id->internal, sizeof id->internal, "%d-%ld-%d", getpid(), time(NULL), count++);
    return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t *comm, int size, ncclUniqueId id, int rank, ncclConfig_t *config) {
    int device;
    Shared *shared = map_shared(&id);
    if (shared == MAP_FAILED || size > MAX_RANKS) return ncclInternalError;
    if (cudaGetDevice(&device)) return ncclUnhandledCudaError;
    shared->gpus[rank] = physical_gpu(device);
    wait_for_all(&shared->arrived, size);
    for (int one = 0; one < size; one++) {
        for (int other = 0; other < one; other++) {
            if (shared->gpus[one] == shared->gpus[other]) return ncclInvalidUsage;  // "Duplicate GPU detected"
        }
    }
    *comm = malloc(sizeof **comm);
    **comm = (struct ncclComm){.id = id, .shared = shared, .rank = rank, .size = size};
    return ncclSuccess;
}

// Ranks with the same color get a new communicator, in the order of their keys.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t *comm, ncclConfig_t *config) {
    if (parent->splits == MAX_SPLITS) return ncclInternalError;
    Split *split = &parent->shared->splits[parent->splits++];
    split->colors[parent->rank] = color;
    split->keys[parent->rank] = key;
    wait_for_all(&split->arrived, parent->size);
    *comm = NULL;
    if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;

    int rank = 0, size = 0;
    for (int other = 0; other < parent->size; other++) {
        if (split->colors[other] != color) continue;
        size++;
        rank += split->keys[other] < key || (split->keys[other] == key && other < parent->rank);
    }
    ncclUniqueId id = {0};
    snprintf(id.internal, sizeof id.internal, "%.100s-%d-%d", parent->id.internal, parent->splits, color);
    return ncclCommInitRankConfig(comm, size, id, rank, config);
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int *rank) {
    *rank = comm->rank;
    return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int *size) {
    *size = comm->size;
    return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t *error) {
    *error = injected_error("ncclCommGetAsyncError");
    return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
    if (comm != NULL) comm->aborted = true;  // torch's watchdog aborts twice, the second time with NULL
    return ncclSuccess;
}

ncclResult_t ncclCommRevoke(ncclComm_t comm, int flags) { return ncclCommAbort(comm); }
ncclResult_t ncclCommFinalize(ncclComm_t comm) { return ncclSuccess; }
ncclResult_t ncclCommDestroy(ncclComm_t comm) { return ncclSuccess; }
ncclResult_t ncclCommDeregister(const ncclComm_t comm, void *handle) { return ncclSuccess; }
ncclResult_t ncclCommMemStats(ncclComm_t comm, ncclCommMemStat_t stat, uint64_t *value) { return ncclInvalidUsage; }

// -- collectives -----------------------------------------------------------------------------------------------------

static ncclResult_t enqueue(ncclComm_t comm) {
    position = (Position){comm, ++comm->shared->collectives[comm->rank]};
    return ncclSuccess;
}

ncclResult_t ncclGroupStart(void) { return ncclSuccess; }
ncclResult_t ncclGroupEnd(void) { return ncclSuccess; }

ncclResult_t ncclAllReduce(
    const void *in, void *out, size_t count, ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream
) {
    return enqueue(comm);
}

ncclResult_t ncclBcast(void *data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
    return enqueue(comm);
}

ncclResult_t ncclBroadcast(
    const void *in, void *out, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream
) {
    return enqueue(comm);
}
