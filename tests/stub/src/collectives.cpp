// NCCL's collectives, sends and receives.
#include <cstring>
#include <map>
#include <set>
#include <utility>
#include <vector>

#include "communicator.h"

using namespace stub;

namespace {

enum Type { INT8, UINT8, INT32, UINT32, INT64, UINT64, FLOAT16, FLOAT32, FLOAT64, BFLOAT16 };
constexpr size_t SIZE_OF[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};

enum Reduction : int { SUM, PRODUCT, MAX, MIN, AVERAGE, FIRST_SCALED_SUM = 16 };
constexpr int SCALES_KEPT = 1024;
float scales[SCALES_KEPT];

enum class Link { UP, SILENT, FAILED };
std::atomic<Link> link_state{Link::UP};

// Each rank publishes its input, if it has one. When all have arrived, each collects its result.
NcclResult collective(Communicator* comm, cudaStream_t stream, const void* input, size_t size, Operation collect) {
  if (size > sizeof comm->shared->inputs[0]) return NCCL_INVALID_ARGUMENT;
  return comm->enqueue(stream, [=] {
    long number = ++comm->collectives;
    auto meet = [&](Counters& counters) {
      counters[comm->rank] = number;
      return comm->poll_until([&] { return comm->have_all_reached(counters, number); });
    };
    if (link_state == Link::FAILED) comm->async_error = NCCL_REMOTE_ERROR;
    if (comm->is_aborted || !comm->poll_until([] { return link_state == Link::UP; })) return;
    if (input) memcpy(comm->shared->inputs[comm->rank], input, size);
    if (!meet(comm->shared->arrived)) return;
    collect();
    meet(comm->shared->departed);
  });
}

template <class T>
T combine(T left, T right, Reduction reduction) {
  switch (reduction) {
    case PRODUCT: return left * right;
    case MAX: return std::max(left, right);
    case MIN: return std::min(left, right);
    default: return left + right;
  }
}

template <class T>
void reduce_as(Communicator* comm, void* output, size_t first, size_t count, Reduction reduction) {
  for (size_t i = 0; i < count; i++) {
    auto input_of = [&](int rank) { return reinterpret_cast<T*>(comm->shared->inputs[rank])[first + i]; };
    T value = input_of(0);
    for (int rank = 1; rank < comm->size; rank++) value = combine(value, input_of(rank), reduction);
    if (reduction == AVERAGE) value /= comm->size;
    if (reduction >= FIRST_SCALED_SUM) value *= scales[reduction - FIRST_SCALED_SUM];
    static_cast<T*>(output)[i] = value;
  }
}

// For floats with fewer than 32 bits, the result is the input of rank 0.
void reduce(Communicator* comm, void* output, size_t first, size_t count, Type type, Reduction reduction) {
  switch (type) {
    case INT8: return reduce_as<int8_t>(comm, output, first, count, reduction);
    case UINT8: return reduce_as<uint8_t>(comm, output, first, count, reduction);
    case INT32: return reduce_as<int32_t>(comm, output, first, count, reduction);
    case UINT32: return reduce_as<uint32_t>(comm, output, first, count, reduction);
    case INT64: return reduce_as<int64_t>(comm, output, first, count, reduction);
    case UINT64: return reduce_as<uint64_t>(comm, output, first, count, reduction);
    case FLOAT32: return reduce_as<float>(comm, output, first, count, reduction);
    case FLOAT64: return reduce_as<double>(comm, output, first, count, reduction);
    default: memcpy(output, comm->shared->inputs[0] + first * SIZE_OF[type], count * SIZE_OF[type]);
  }
}

void gather(Communicator* comm, char* output, size_t offset, size_t size) {
  for (int rank = 0; rank < comm->size; rank++) memcpy(output + rank * size, comm->shared->inputs[rank] + offset, size);
}

// A send or a receive. It passes through the mailbox of its pair, one piece at a time.
struct Transfer {
  int sender, receiver;
  char* data;
  size_t remaining;
  cudaStream_t stream;

  // Moves at most one piece. Returns whether the transfer is complete.
  bool advance(Communicator* comm) {
    auto& mailbox = comm->shared->mailboxes[sender][receiver];
    auto& sent = comm->shared->sent[sender][receiver];
    auto& taken = comm->shared->taken[sender][receiver];
    bool is_send = sender == comm->rank;
    if (!remaining) return !is_send || sent == taken;
    if (is_send != (sent == taken)) return false;
    size_t size = std::min(sizeof mailbox, remaining);
    memcpy(is_send ? mailbox : data, is_send ? data : mailbox, size);
    data += size;
    remaining -= size;
    (is_send ? sent : taken)++;
    return false;
  }
};

// The transfers of a group run at the same time, except that each pair keeps its order.
void run_transfers(Communicator* comm, std::vector<Transfer> transfers) {
  comm->poll_until([&] {
    if (link_state == Link::FAILED) comm->async_error = NCCL_REMOTE_ERROR;
    if (link_state != Link::UP) return false;
    std::set<std::pair<int, int>> busy_pairs;
    for (auto transfer = transfers.begin(); transfer != transfers.end();) {
      bool is_first = busy_pairs.insert({transfer->sender, transfer->receiver}).second;
      transfer = is_first && transfer->advance(comm) ? transfers.erase(transfer) : transfer + 1;
    }
    return transfers.empty();
  });
}

struct Group {
  int depth = 0;
  std::vector<Communicator*> connecting;
  std::map<Communicator*, std::vector<Transfer>> transfers;
};
thread_local Group group;

}  // namespace

bool stub::defer_to_group_end(Communicator* comm) {
  if (group.depth) group.connecting.push_back(comm);
  return group.depth;
}

// From now on, all traffic of this process is lost. With ``is_reported``, its communicators also get an error.
API void stub_cut_link(int is_reported) { link_state = is_reported ? Link::FAILED : Link::SILENT; }

API NcclResult ncclRedOpCreatePreMulSum(int* reduction, void* scale, Type type, int) {
  static std::atomic<int> created;
  int index = created++ % SCALES_KEPT;
  scales[index] = type == FLOAT32 ? *static_cast<float*>(scale) : 1;
  *reduction = FIRST_SCALED_SUM + index;
  return NCCL_SUCCESS;
}

API NcclResult ncclAllReduce(void* input, void* output, size_t count, Type type, Reduction reduction,
                             Communicator* comm, cudaStream_t stream) {
  return collective(comm, stream, input, count * SIZE_OF[type],
                    [=] { reduce(comm, output, 0, count, type, reduction); });
}

API NcclResult ncclReduce(void* input, void* output, size_t count, Type type, Reduction reduction, int root,
                          Communicator* comm, cudaStream_t stream) {
  return collective(comm, stream, input, count * SIZE_OF[type], [=] {
    if (comm->rank == root) reduce(comm, output, 0, count, type, reduction);
  });
}

API NcclResult ncclReduceScatter(void* input, void* output, size_t count, Type type, Reduction reduction,
                                 Communicator* comm, cudaStream_t stream) {
  return collective(comm, stream, input, comm->size * count * SIZE_OF[type],
                    [=] { reduce(comm, output, comm->rank * count, count, type, reduction); });
}

API NcclResult ncclBroadcast(void* input, void* output, size_t count, Type type, int root, Communicator* comm,
                             cudaStream_t stream) {
  size_t size = count * SIZE_OF[type];
  return collective(comm, stream, comm->rank == root ? input : nullptr, size,
                    [=] { memcpy(output, comm->shared->inputs[root], size); });
}

API NcclResult ncclBcast(void* buffer, size_t count, Type type, int root, Communicator* comm, cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

API NcclResult ncclAllGather(void* input, char* output, size_t count, Type type, Communicator* comm,
                             cudaStream_t stream) {
  size_t size = count * SIZE_OF[type];
  return collective(comm, stream, input, size, [=] { gather(comm, output, 0, size); });
}

API NcclResult ncclAlltoAll(void* input, char* output, size_t count, Type type, Communicator* comm,
                            cudaStream_t stream) {
  size_t size = count * SIZE_OF[type];
  return collective(comm, stream, input, comm->size * size, [=] { gather(comm, output, comm->rank * size, size); });
}

// Newer releases of torch call variants with a further argument, which the stub ignores.
#define WITH_CONFIG(name) API decltype(name) name##Config __attribute__((alias(#name)))
WITH_CONFIG(ncclAllReduce);
WITH_CONFIG(ncclReduce);
WITH_CONFIG(ncclReduceScatter);
WITH_CONFIG(ncclBroadcast);
WITH_CONFIG(ncclAllGather);
WITH_CONFIG(ncclAlltoAll);

API NcclResult ncclGroupStart() {
  group.depth++;
  return NCCL_SUCCESS;
}

API NcclResult ncclGroupEnd() {
  if (--group.depth) return NCCL_SUCCESS;
  Group ended = std::exchange(group, {});
  NcclResult result = NCCL_SUCCESS;
  for (Communicator* comm : ended.connecting) {
    if (NcclResult error = comm->finish_connecting()) result = error;
  }
  for (auto& entry : ended.transfers) {
    auto run = [entry] { run_transfers(entry.first, entry.second); };
    if (NcclResult error = entry.first->enqueue(entry.second[0].stream, run)) result = error;
  }
  return result;
}

API NcclResult ncclSend(char* data, size_t count, Type type, int peer, Communicator* comm, cudaStream_t stream) {
  ncclGroupStart();
  group.transfers[comm].push_back({comm->rank, peer, data, count * SIZE_OF[type], stream});
  return ncclGroupEnd();
}

API NcclResult ncclRecv(char* data, size_t count, Type type, int peer, Communicator* comm, cudaStream_t stream) {
  ncclGroupStart();
  group.transfers[comm].push_back({peer, comm->rank, data, count * SIZE_OF[type], stream});
  return ncclGroupEnd();
}
