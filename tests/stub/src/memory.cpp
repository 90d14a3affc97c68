// Device memory, pinned host memory, and the copies between them.
#include <sys/mman.h>

#include <cstring>
#include <map>
#include <optional>

#include "stub.h"

using namespace stub;

namespace {

enum class Kind { DEVICE, PINNED, REGISTERED };

struct Block {
  const char* start;
  size_t size;
  Kind kind;
  int device;

  const char* end() const { return start + size; }
};

struct Blocks {
  std::mutex mutex;
  std::map<const void*, Block> by_start;
  std::atomic<size_t> device_bytes{0};
};

Blocks& blocks() {
  static auto* blocks = new Blocks;  // never destroyed, because torch calls CUDA during the exit
  return *blocks;
}

// Returns a block that overlaps the range. Memory outside all blocks is pageable.
std::optional<Block> find_block(const void* address, size_t size = 1) {
  auto start = static_cast<const char*>(address);
  Lock lock(blocks().mutex);
  auto after = blocks().by_start.lower_bound(start + size);
  if (after == blocks().by_start.begin() || std::prev(after)->second.end() <= start) return std::nullopt;
  return std::prev(after)->second;
}

void add_block(void* start, size_t size, Kind kind) {
  Lock lock(blocks().mutex);
  blocks().by_start[start] = {static_cast<char*>(start), size, kind, current_device()};
  if (kind == Kind::DEVICE) blocks().device_bytes += size;
}

cudaError_t allocate(void** address, size_t size, Kind kind) {
  TRY(use_context());
  TRY(check_unsafe_call());
  if (kind == Kind::DEVICE && blocks().device_bytes + size > DEVICE_BYTES) TRY(cudaErrorMemoryAllocation);
  *address = mmap(nullptr, size + 1, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  add_block(*address, size, kind);
  return cudaSuccess;
}

cudaError_t release(void* address, Kind kind) {
  TRY(use_context());
  TRY(check_unsafe_call());
  if (!address) return cudaSuccess;
  wait_for_device();
  Lock lock(blocks().mutex);
  auto found = blocks().by_start.find(address);
  if (found == blocks().by_start.end() || found->second.kind != kind) {
    TRY(kind == Kind::REGISTERED ? cudaErrorHostMemoryNotRegistered : cudaErrorInvalidValue);
  }
  if (kind == Kind::DEVICE) blocks().device_bytes -= found->second.size;
  if (kind != Kind::REGISTERED) munmap(address, found->second.size + 1);
  blocks().by_start.erase(found);
  return cudaSuccess;
}

}  // namespace

bool stub::is_device_memory(const void* address) {
  auto block = find_block(address);
  return block && block->kind == Kind::DEVICE;
}

API cudaError_t cudaMalloc(void** address, size_t size) { return allocate(address, size, Kind::DEVICE); }
API cudaError_t cudaMallocHost(void** address, size_t size) { return allocate(address, size, Kind::PINNED); }
API cudaError_t cudaHostAlloc(void** address, size_t size, unsigned) { return allocate(address, size, Kind::PINNED); }
API cudaError_t cudaFree(void* address) { return release(address, Kind::DEVICE); }
API cudaError_t cudaFreeHost(void* address) { return release(address, Kind::PINNED); }
API cudaError_t cudaHostUnregister(void* address) { return release(address, Kind::REGISTERED); }

API cudaError_t cudaHostRegister(void* address, size_t size, unsigned) {
  TRY(use_context());
  TRY(check_unsafe_call());
  if (!address || !size) TRY(cudaErrorInvalidValue);
  if (find_block(address, size)) TRY(cudaErrorHostMemoryAlreadyRegistered);
  add_block(address, size, Kind::REGISTERED);
  return cudaSuccess;
}

API cudaError_t cudaHostGetDevicePointer(void** on_device, void* on_host, unsigned) {
  *on_device = on_host;
  return cudaSuccess;
}

API cudaError_t cudaMemGetInfo(size_t* free_bytes, size_t* total_bytes) {
  TRY(use_context());
  *free_bytes = DEVICE_BYTES - blocks().device_bytes;
  *total_bytes = DEVICE_BYTES;
  return cudaSuccess;
}

API cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, void* address) {
  TRY(init_driver());
  *attributes = {cudaMemoryTypeUnregistered, cudaInvalidDeviceId};
  if (auto block = find_block(address)) {
    *attributes = {block->kind == Kind::DEVICE ? cudaMemoryTypeDevice : cudaMemoryTypeHost, block->device, address};
  }
  if (attributes->type != cudaMemoryTypeDevice) attributes->hostPointer = address;
  return cudaSuccess;
}

// A pageable source is copied at once. A pageable target makes the host wait. No copy may cross the end of a block.
API cudaError_t cudaMemcpyAsync(char* target, const char* source, size_t size, cudaMemcpyKind, cudaStream_t stream) {
  TRY(use_context());
  if (!size) return cudaSuccess;
  auto to = find_block(target), from = find_block(source);
  if ((to && target + size > to->end()) || (from && source + size > from->end())) TRY(cudaErrorInvalidValue);
  if (to && !from) {
    auto staged = std::make_shared<std::string>(source, size);
    return record(launch(stream, [=] { memcpy(target, staged->data(), size); }), __func__);
  }
  TRY(launch(stream, [=] { memmove(target, source, size); }));
  bool is_pageable = !to || (to->kind == Kind::REGISTERED && is_broken("registered_memory_is_pageable"));
  if (is_pageable && !is_capturing(stream)) wait_for_stream(stream);
  return record(sticky_error, __func__);
}

API cudaError_t cudaMemcpy(char* target, const char* source, size_t size, cudaMemcpyKind kind) {
  TRY(cudaMemcpyAsync(target, source, size, kind, nullptr));
  wait_for_stream(nullptr);
  return cudaSuccess;
}

API cudaError_t cudaMemcpyPeerAsync(char* target, int, const char* source, int, size_t size, cudaStream_t stream) {
  return cudaMemcpyAsync(target, source, size, cudaMemcpyDefault, stream);
}

API cudaError_t cudaMemcpy2DAsync(char* target, size_t target_pitch, const char* source, size_t source_pitch,
                                  size_t width, size_t height, cudaMemcpyKind kind, cudaStream_t stream) {
  for (size_t row = 0; row < height; row++) {
    TRY(cudaMemcpyAsync(target + row * target_pitch, source + row * source_pitch, width, kind, stream));
  }
  return cudaSuccess;
}

API cudaError_t cudaMemcpyBatchAsync(char** targets, const char** sources, const size_t* sizes, size_t count, void*,
                                     size_t*, size_t, cudaStream_t stream) {
  for (size_t i = 0; i < count; i++) TRY(cudaMemcpyAsync(targets[i], sources[i], sizes[i], cudaMemcpyDefault, stream));
  return cudaSuccess;
}

API cudaError_t cudaMemsetAsync(void* target, int value, size_t size, cudaStream_t stream) {
  TRY(use_context());
  return record(launch(stream, [=] { memset(target, value, size); }), __func__);
}

API cudaError_t cudaMemset(void* target, int value, size_t size) {
  return cudaMemsetAsync(target, value, size, nullptr);
}
