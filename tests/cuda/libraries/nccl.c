// The calls of NCCL that torch makes.
//
// Creating or splitting a communicator blocks until all its ranks have done so. A collective is complete when all ranks
// have enqueued as many collectives, which they count in a shared file. The call returns at once. On GPUs that compute,
// the data moves through files, and the next kernel, copy or collective waits for the result. On asynchronous GPUs,
// no data moves.
#include <fcntl.h>
#include <nccl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdint.h>
#include <string.h>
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
    char gpus[MAX_RANKS][128];  // the host and the index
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

// Writes the line with which NCCL names its network, if the log is directed to a file.
static void log_network(void) {
    FILE *file = getenv("NCCL_DEBUG") && getenv("NCCL_DEBUG_FILE") ? fopen(getenv("NCCL_DEBUG_FILE"), "we") : NULL;
    if (file == NULL) return;
    fputs("host:1:1 [0] NCCL INFO Using network Socket\n", file);
    fclose(file);
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t *comm, int size, ncclUniqueId id, int rank, ncclConfig_t *config) {
    int device;
    Shared *shared = map_shared(&id);
    if (shared == MAP_FAILED || size > MAX_RANKS) return ncclInternalError;
    if (cudaGetDevice(&device)) return ncclUnhandledCudaError;
    ncclResult_t error = injected_error("ncclCommInitRankConfig");
    if (error) return error;
    log_network();
    char name[65];
    gethostname(name, sizeof name);
    const char *host = getenv("NCCL_HOSTID") ?: name;
    snprintf(shared->gpus[rank], sizeof shared->gpus[rank], "%.100s:%d", host, physical_gpu(device));
    wait_for_all(&shared->arrived, size);
    for (int one = 0; one < size; one++) {
        for (int other = 0; other < one; other++) {
            if (!strcmp(shared->gpus[one], shared->gpus[other])) return ncclInvalidUsage;  // "Duplicate GPU detected"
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

// A system error during the initialization stands for a full /dev/shm.
const char *ncclGetLastError(ncclComm_t comm) {
    if (injected_error("ncclCommInitRankConfig") != ncclSystemError) return "";
    return "Error while creating shared memory segment /dev/shm/nccl-a1B2c3 (size 9637888), error: "
           "No space left on device (28)";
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

// The number of collectives that this process has enqueued. Tests read it with ctypes.
long simulated_collectives;

static const size_t SIZES[ncclNumTypes] = {
    [ncclInt8] = 1,   [ncclUint8] = 1,   [ncclInt32] = 4,   [ncclUint32] = 4,  [ncclInt64] = 8,
    [ncclUint64] = 8, [ncclFloat16] = 2, [ncclFloat32] = 4, [ncclFloat64] = 8, [ncclBfloat16] = 2,
};

// Opens a rank's input to a collective. Two files alternate, because a rank is at most one collective ahead.
static int open_input(ncclComm_t comm, int rank, long collective) {
    char path[4096];
    const char *folder = getenv("SIMULATED_GPU_COMMUNICATORS");
    snprintf(path, sizeof path, "%s/%s.%d.%ld", folder, comm->id.internal, rank, collective % 2);
    return open(path, O_RDWR | O_CREAT, 0600);
}

static void read_input(ncclComm_t comm, int rank, void *out, size_t size, size_t offset) {
    int file = open_input(comm, rank, comm->shared->collectives[comm->rank]);
    if (pread(file, out, size, offset) != size) abort();
    close(file);
}

#define COMBINE(Type) \
    for (size_t i = 0; i < count; i++) { \
        Type a = ((Type *)out)[i], b = ((Type *)in)[i]; \
        if (op == ncclMax) a = a > b ? a : b; \
        else if (op == ncclMin) a = a < b ? a : b; \
        else if (op == ncclProd) a *= b; \
        else a += b; \
        ((Type *)out)[i] = a / divisor; \
    } \
    return ncclSuccess

static ncclResult_t combine(void *out, void *in, size_t count, ncclDataType_t type, ncclRedOp_t op, int divisor) {
    switch (type) {
        case ncclInt8: COMBINE(int8_t);
        case ncclUint8: COMBINE(uint8_t);
        case ncclInt32: COMBINE(int32_t);
        case ncclInt64: COMBINE(int64_t);
        case ncclFloat32: COMBINE(float);
        case ncclFloat64: COMBINE(double);
        case ncclBfloat16:  // the upper half of a float
            for (size_t i = 0; i < count; i++) {
                uint16_t a[] = {0, ((uint16_t *)out)[i]}, b[] = {0, ((uint16_t *)in)[i]};
                combine(a, b, 1, ncclFloat32, op, divisor);
                ((uint16_t *)out)[i] = a[1];
            }
            return ncclSuccess;
        default: return ncclInvalidArgument;
    }
}

// Reduces one part of the inputs, in the order of the ranks. Each part has `count` elements.
static ncclResult_t reduce(ncclComm_t comm, void *out, size_t count, int part, ncclDataType_t type, ncclRedOp_t op) {
    size_t size = count * SIZES[type];
    void *in = malloc(size);
    ncclResult_t error = ncclSuccess;
    read_input(comm, 0, out, size, part * size);
    for (int rank = 1; rank < comm->size; rank++) {
        bool divides = op == ncclAvg && rank == comm->size - 1;
        read_input(comm, rank, in, size, part * size);
        error = combine(out, in, count, type, op, divides ? comm->size : 1);
    }
    free(in);
    return error;
}

typedef struct {
    enum { REDUCE, GATHER, BROADCAST } kind;
    ncclComm_t comm;
    void *out;
    size_t count;
    ncclDataType_t type;
    ncclRedOp_t op;
    int part, root;
} Collective;

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static Collective pending;  // Its `comm` is NULL if all results have been written.

static void write_result(Collective call) {
    size_t size = call.count * SIZES[call.type];
    if (call.kind == REDUCE) {
        if (reduce(call.comm, call.out, call.count, call.part, call.type, call.op)) abort();
    } else if (call.kind == BROADCAST) {
        read_input(call.comm, call.root, call.out, size, 0);
    } else {
        for (int rank = 0; rank < call.comm->size; rank++) read_input(call.comm, rank, call.out + rank * size, size, 0);
    }
}

static void finish_pending(void) {
    if (pending.comm == NULL) return;
    while (!is_reached(position)) usleep(POLL_MICROSECONDS);
    if (!pending.comm->aborted) write_result(pending);
    pending.comm = NULL;
}

void finish_collective(void) {
    pthread_mutex_lock(&lock);
    finish_pending();
    pthread_mutex_unlock(&lock);
}

// As on a real GPU, the call waits for the peers only with CUDA_LAUNCH_BLOCKING.
static ncclResult_t enqueue(const void *in, size_t count, Collective call) {
    atomic_long *enqueued = &call.comm->shared->collectives[call.comm->rank];
    if (gpus_compute()) copy_all();
    pthread_mutex_lock(&lock);
    if (gpus_compute()) {
        finish_pending();
        size_t size = count * SIZES[call.type];
        int file = open_input(call.comm, call.comm->rank, *enqueued + 1);
        if (write(file, in, size) != size) abort();
        close(file);
        pending = call;
    }
    simulated_collectives++;
    position = (Position){call.comm, ++*enqueued};
    if (getenv("CUDA_LAUNCH_BLOCKING")) finish_pending();
    pthread_mutex_unlock(&lock);
    return ncclSuccess;
}

ncclResult_t ncclGroupStart(void) { return ncclSuccess; }
ncclResult_t ncclGroupEnd(void) { return ncclSuccess; }

ncclResult_t ncclAllReduce(
    const void *in, void *out, size_t count, ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream
) {
    return enqueue(in, count, (Collective){REDUCE, comm, out, count, type, op});
}

ncclResult_t ncclReduceScatter(
    const void *in, void *out, size_t count, ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream
) {
    return enqueue(in, count * comm->size, (Collective){REDUCE, comm, out, count, type, op, .part = comm->rank});
}

ncclResult_t ncclAllGather(
    const void *in, void *out, size_t count, ncclDataType_t type, ncclComm_t comm, cudaStream_t stream
) {
    return enqueue(in, count, (Collective){GATHER, comm, out, count, type});
}

ncclResult_t ncclBroadcast(
    const void *in, void *out, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream
) {
    return enqueue(in, root == comm->rank ? count : 0, (Collective){BROADCAST, comm, out, count, type, .root = root});
}

ncclResult_t ncclBcast(void *data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
    return ncclBroadcast(data, data, count, type, root, comm, stream);
}
