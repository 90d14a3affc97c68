// An NCCL communicator whose ranks share a file in STUB_DIR. Its operations poll until the peers arrive or it aborts.
#pragma once

#include <sys/types.h>

#include "stub.h"

namespace stub {

enum NcclResult {
  NCCL_SUCCESS = 0,
  NCCL_CUDA_ERROR = 1,
  NCCL_INTERNAL_ERROR = 3,
  NCCL_INVALID_ARGUMENT = 4,
  NCCL_REMOTE_ERROR = 6,
  NCCL_IN_PROGRESS = 7,
};

constexpr int MAX_RANKS = 8;
constexpr int SPLITS_KEPT = 64;
using Counters = std::atomic<long>[MAX_RANKS];

// The file. It is sparse, so only the pages that are used take memory.
struct Shared {
  std::atomic<int> joined;
  std::atomic<pid_t> pids[MAX_RANKS];
  Counters arrived, departed, splits;          // how many collectives and splits each rank has reached
  Counters sent[MAX_RANKS], taken[MAX_RANKS];  // messages, by sender and receiver
  struct {
    int color, key;
  } split_requests[SPLITS_KEPT][MAX_RANKS];
  alignas(64) char inputs[MAX_RANKS][256 << 20];
  char mailboxes[MAX_RANKS][MAX_RANKS][16 << 20];
};

struct Communicator {
  Communicator(std::string name, int rank, int size, bool is_blocking);

  bool is_connected() const { return shared->joined == size; }
  bool have_all_reached(const Counters& counters, long value) const;
  bool poll_until(const std::function<bool()>& condition);  // Returns false after an abort.
  NcclResult finish_connecting();
  NcclResult enqueue(cudaStream_t stream, Operation operation);

  const std::string name;
  const int rank, size;
  const bool is_blocking;
  const int device = current_device();
  Shared* shared;
  long collectives = 0, splits = 0;
  std::atomic<long> launched{0}, finished{0};
  std::atomic<bool> is_aborted{false}, is_freed{false};
  std::atomic<NcclResult> async_error{NCCL_SUCCESS};
};

// Between ncclGroupStart and ncclGroupEnd, remembers a new communicator and returns true.
bool defer_to_group_end(Communicator* communicator);

}  // namespace stub
