// The life of an NCCL communicator: connecting, splitting, errors and aborts.
#include "communicator.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <fstream>

using namespace stub;

namespace {

struct UniqueId {
  char name[128];
};

struct Config {  // the beginning of ncclConfig_t
  size_t size;
  unsigned magic, version;
  int blocking;  // negative if not set
};

bool has_ended(pid_t pid) {
  std::string status;
  std::getline(std::ifstream("/proc/" + std::to_string(pid) + "/stat"), status);
  return status.empty() || status[status.rfind(')') + 2] == 'Z';
}

bool is_blocking(const Config* config, bool by_default) {
  return config && config->blocking >= 0 ? config->blocking : by_default;
}

NcclResult connect(Communicator* communicator) {
  return defer_to_group_end(communicator) ? NCCL_SUCCESS : communicator->finish_connecting();
}

// A real communicator is freed memory by then. Tests look for this line in the log.
bool is_used_after_free(Communicator* communicator, const char* function) {
  if (communicator->is_freed) log("USE AFTER FREE of the communicator %s in %s", communicator->name.c_str(), function);
  return communicator->is_freed;
}

}  // namespace

Communicator::Communicator(std::string name, int rank, int size, bool is_blocking)
    : name(name), rank(rank), size(size), is_blocking(is_blocking) {
  std::string path = std::string(getenv("STUB_DIR")) + "/" + name;
  int fd = open(path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  if (size > MAX_RANKS || ftruncate(fd, sizeof(Shared))) abort();
  shared = static_cast<Shared*>(mmap(nullptr, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0));
  close(fd);
  shared->pids[rank] = getpid();
  if (++shared->joined == size) unlink(path.c_str());
}

bool Communicator::have_all_reached(const Counters& counters, long value) const {
  return std::all_of(counters, counters + size, [&](long count) { return count >= value; });
}

bool Communicator::poll_until(const std::function<bool()>& condition) {
  bool notices_dead_peers = getenv("NCCL_SHM_DISABLE");  // NCCL does that only over a network
  for (int polls = 1; !condition(); polls++) {
    if (is_aborted) return false;
    usleep(polls < 50 ? 50 : 1000);
    if (!notices_dead_peers || polls % 100) continue;
    if (std::any_of(shared->pids, shared->pids + size, [](pid_t pid) { return pid && has_ended(pid); })) {
      async_error = NCCL_REMOTE_ERROR;
    }
  }
  return true;
}

NcclResult Communicator::finish_connecting() {
  if (!is_blocking) return is_connected() ? NCCL_SUCCESS : NCCL_IN_PROGRESS;
  return poll_until([&] { return is_connected(); }) ? NCCL_SUCCESS : NCCL_INTERNAL_ERROR;
}

NcclResult Communicator::enqueue(cudaStream_t stream, Operation operation) {
  if (is_used_after_free(this, "a launch") || !is_connected()) return NCCL_INVALID_ARGUMENT;
  if (is_capturing(stream)) return launch(stream, operation) ? NCCL_CUDA_ERROR : NCCL_SUCCESS;
  launch(stream, [this, operation, turn = launched++] {  // in the order of the launches, whatever their streams
    poll_until([&] { return finished == turn; });
    operation();
    finished++;
  });
  if (is_broken("collectives_block")) wait_for_stream(stream);
  return NCCL_SUCCESS;
}

API NcclResult ncclGetUniqueId(UniqueId* id) {
  *id = {};
  snprintf(id->name, sizeof id->name, "nccl-%d-%.6f", getpid(), now_s());
  return NCCL_SUCCESS;
}

API NcclResult ncclCommInitRankConfig(Communicator** created, int size, UniqueId id, int rank, Config* config) {
  return connect(*created = new Communicator(id.name, rank, size, is_blocking(config, true)));
}

API NcclResult ncclCommInitRank(Communicator** created, int size, UniqueId id, int rank) {
  return ncclCommInitRankConfig(created, size, id, rank, nullptr);
}

API NcclResult ncclCommInitRankScalable(Communicator** created, int size, int rank, int, UniqueId* ids,
                                        Config* config) {
  return ncclCommInitRankConfig(created, size, ids[0], rank, config);
}

API NcclResult ncclCommSplit(Communicator* parent, int color, int key, Communicator** created, Config* config) {
  *created = nullptr;
  long number = ++parent->splits;
  auto& requests = parent->shared->split_requests[number % SPLITS_KEPT];
  requests[parent->rank] = {color, key};
  parent->shared->splits[parent->rank] = number;
  if (!parent->poll_until([&] { return parent->have_all_reached(parent->shared->splits, number); })) {
    return NCCL_INTERNAL_ERROR;
  }
  if (color < 0) return NCCL_SUCCESS;

  int size = 0, rank = 0;
  for (int other = 0; other < parent->size; other++) {
    if (requests[other].color != color) continue;
    size++;
    rank += std::pair(requests[other].key, other) < std::pair(key, parent->rank);
  }
  std::string name = parent->name + "." + std::to_string(number) + "." + std::to_string(color);
  return connect(*created = new Communicator(name, rank, size, is_blocking(config, parent->is_blocking)));
}

API NcclResult ncclCommGetAsyncError(Communicator* communicator, NcclResult* error) {
  if (is_used_after_free(communicator, __func__)) return NCCL_INVALID_ARGUMENT;
  *error = communicator->async_error;
  if (!*error && !communicator->is_connected()) *error = NCCL_IN_PROGRESS;
  return NCCL_SUCCESS;
}

API NcclResult ncclCommFinalize(Communicator* communicator) {
  while (communicator->finished < communicator->launched && !sticky_error) usleep(500);
  return NCCL_SUCCESS;
}

API NcclResult ncclCommDestroy(Communicator* communicator) {
  if (!communicator) return NCCL_SUCCESS;
  if (is_used_after_free(communicator, __func__)) return NCCL_INVALID_ARGUMENT;
  ncclCommFinalize(communicator);
  communicator->is_freed = true;
  return NCCL_SUCCESS;
}

API NcclResult ncclCommRevoke(Communicator* communicator, int) {
  communicator->is_aborted = true;
  return ncclCommFinalize(communicator);
}

API NcclResult ncclCommAbort(Communicator* communicator) {
  if (communicator) communicator->is_aborted = true;
  return ncclCommDestroy(communicator);
}

API NcclResult ncclCommCount(Communicator* communicator, int* size) {
  *size = communicator->size;
  return NCCL_SUCCESS;
}

API NcclResult ncclCommUserRank(Communicator* communicator, int* rank) {
  *rank = communicator->rank;
  return NCCL_SUCCESS;
}

API NcclResult ncclCommCuDevice(Communicator* communicator, int* device) {
  *device = communicator->device;
  return NCCL_SUCCESS;
}

API NcclResult ncclCommRegister(Communicator*, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return NCCL_SUCCESS;
}

API const char* ncclGetLastError(Communicator*) { return ""; }
