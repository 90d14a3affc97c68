// Streams, events and graphs. A stream is a thread that runs a bounded queue of operations.
#include <signal.h>

#include <condition_variable>
#include <deque>
#include <map>
#include <set>
#include <thread>
#include <vector>

#include "stub.h"

using namespace stub;

namespace {

constexpr size_t QUEUE_LENGTH = 1024;

// A point in a stream's queue.
class Mark {
 public:
  bool is_reached() const { return is_reached_; }
  double reached_s() const { return reached_s_; }

  void reach() {
    Lock lock(mutex_);
    reached_s_ = now_s();
    is_reached_ = true;
    changed_.notify_all();
  }

  void wait() {
    Lock lock(mutex_);
    changed_.wait(lock, [&] { return is_reached(); });
  }

 private:
  std::mutex mutex_;
  std::condition_variable changed_;
  std::atomic<bool> is_reached_{false};
  double reached_s_ = 0;
};

std::atomic<int> blocked_launches;

}  // namespace

// A graph, also while it is being captured. It replays its operations in the order of their capture.
struct CUgraph_st {
  unsigned long long id;
  cudaStreamCaptureMode mode;
  std::thread::id thread;
  bool is_invalid = false;
  std::vector<Operation> operations;
  std::set<cudaStream_t> streams;
};

struct CUevent_st {
  int device;
  unsigned flags;
  std::shared_ptr<Mark> last_mark;  // Other threads read it, so access is atomic.
  unsigned long long capture_id = 0;

  std::shared_ptr<Mark> mark() const { return std::atomic_load(&last_mark); }
};

struct CUstream_st {
  const int device = current_device();
  cudaGraph_t capture = nullptr;

  bool is_idle() {
    Lock lock(mutex_);
    return queue_.empty();
  }

  void enqueue(Operation operation) {
    Lock lock(mutex_);
    if (!operation && queue_.empty()) return;
    std::call_once(has_thread_, [&] { std::thread(&CUstream_st::serve, this).detach(); });
    if (queue_.size() >= QUEUE_LENGTH) {
      blocked_launches++;
      changed_.wait(lock, [&] { return queue_.size() < QUEUE_LENGTH; });
      blocked_launches--;
    }
    queue_.push_back(std::move(operation));
    changed_.notify_all();
  }

  std::shared_ptr<Mark> add_mark() {
    auto mark = std::make_shared<Mark>();
    if (is_idle()) {
      mark->reach();
    } else {
      enqueue([mark] { mark->reach(); });
    }
    return mark;
  }

 private:
  void serve() {
    sigset_t all;
    sigfillset(&all);
    pthread_sigmask(SIG_BLOCK, &all, nullptr);
    for (Lock lock(mutex_);; changed_.notify_all()) {
      changed_.wait(lock, [&] { return !queue_.empty(); });
      Operation operation = std::move(queue_.front());
      lock.unlock();
      if (operation) operation();
      lock.lock();
      queue_.pop_front();  // only now, so that the stream is not idle during its last operation
    }
  }

  std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<Operation> queue_;
  std::once_flag has_thread_;
};

namespace {

struct Registry {
  std::mutex mutex;
  std::vector<cudaStream_t> streams;
  std::map<int, cudaStream_t> default_streams;
  std::map<unsigned long long, cudaGraph_t> captures;  // those in progress
};

Registry& registry() {
  static auto* registry = new Registry;  // never destroyed, because torch calls CUDA during the exit
  return *registry;
}

thread_local cudaStreamCaptureMode thread_capture_mode = cudaStreamCaptureModeGlobal;

cudaStream_t resolve(cudaStream_t stream) {
  if (stream && stream != cudaStreamLegacy && stream != cudaStreamPerThread) return stream;
  Lock lock(registry().mutex);
  cudaStream_t& default_stream = registry().default_streams[current_device()];
  if (!default_stream) registry().streams.push_back(default_stream = new CUstream_st);
  return default_stream;
}

cudaError_t invalidate(cudaGraph_t capture, cudaError_t error) {
  capture->is_invalid = true;
  return error;
}

cudaError_t check_observable(cudaStream_t stream) {
  if (cudaGraph_t capture = resolve(stream)->capture) return invalidate(capture, cudaErrorStreamCaptureUnsupported);
  return check_unsafe_call();
}

cudaError_t check_observable(cudaEvent_t event) {
  if (!event->capture_id) return check_unsafe_call();
  Lock lock(registry().mutex);
  auto found = registry().captures.find(event->capture_id);
  return found == registry().captures.end() ? cudaErrorInvalidValue : invalidate(found->second, cudaErrorCapturedEvent);
}

}  // namespace

cudaError_t stub::launch(cudaStream_t stream, Operation operation) {
  stream = resolve(stream);
  if (!stream->capture) {
    stream->enqueue(std::move(operation));
    return cudaSuccess;
  }
  if (stream->capture->is_invalid) return cudaErrorStreamCaptureInvalidated;
  Lock lock(registry().mutex);
  if (operation) stream->capture->operations.push_back(std::move(operation));
  return cudaSuccess;
}

bool stub::is_capturing(cudaStream_t stream) { return resolve(stream)->capture; }

bool stub::is_on_current_device(cudaStream_t stream) { return resolve(stream)->device == current_device(); }

void stub::wait_for_stream(cudaStream_t stream) { resolve(stream)->add_mark()->wait(); }

void stub::wait_for_device() {
  Lock lock(registry().mutex);
  std::vector<cudaStream_t> streams = registry().streams;
  lock.unlock();
  for (cudaStream_t stream : streams) {
    if (is_on_current_device(stream) && !stream->capture) wait_for_stream(stream);
  }
}

cudaError_t stub::check_unsafe_call() {
  if (thread_capture_mode == cudaStreamCaptureModeRelaxed) return cudaSuccess;
  Lock lock(registry().mutex);
  for (auto& [id, capture] : registry().captures) {
    bool is_own = capture->thread == std::this_thread::get_id() && capture->mode != cudaStreamCaptureModeRelaxed;
    bool is_global = capture->mode == cudaStreamCaptureModeGlobal && thread_capture_mode == cudaStreamCaptureModeGlobal;
    if (is_own || is_global) return invalidate(capture, cudaErrorStreamCaptureUnsupported);
  }
  return cudaSuccess;
}

// -- streams

API cudaError_t cudaStreamCreate(cudaStream_t* stream) {
  TRY(use_context());
  Lock lock(registry().mutex);
  registry().streams.push_back(*stream = new CUstream_st);
  return cudaSuccess;
}

API cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned) { return cudaStreamCreate(stream); }

API cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) { return cudaStreamCreate(stream); }

API cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) {
  *priority = 0;
  return cudaSuccess;
}

API cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  TRY(use_context());
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

API cudaError_t cudaStreamQuery(cudaStream_t stream) {
  if (!is_broken("stream_query_hides_errors")) TRY(use_context());
  TRY(check_observable(stream));
  if (!resolve(stream)->is_idle()) TRY(cudaErrorNotReady);
  return cudaSuccess;
}

API cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  TRY(use_context());
  TRY(check_observable(stream));
  wait_for_stream(stream);
  return record(sticky_error, __func__);
}

API cudaError_t cudaDeviceSynchronize() {
  TRY(use_context());
  {
    Lock lock(registry().mutex);
    for (auto& [id, capture] : registry().captures) TRY(invalidate(capture, cudaErrorStreamCaptureUnsupported));
  }
  wait_for_device();
  return record(sticky_error, __func__);
}

API cudaError_t cudaLaunchHostFunc(cudaStream_t stream, void (*function)(void*), void* argument) {
  TRY(use_context());
  return record(launch(stream, [=] { function(argument); }), __func__);
}

// -- events

API cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  TRY(use_context());
  *event = new CUevent_st{current_device(), flags};
  return cudaSuccess;
}

API cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }

API cudaError_t cudaEventDestroy(cudaEvent_t event) {
  TRY(init_driver());
  delete event;
  return record(sticky_error, __func__);
}

API cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  TRY(use_context());
  stream = resolve(stream);
  if (stream->device != event->device) TRY(cudaErrorInvalidResourceHandle);
  event->capture_id = stream->capture ? stream->capture->id : 0;
  if (!stream->capture) std::atomic_store(&event->last_mark, stream->add_mark());
  return cudaSuccess;
}

API cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}

API cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  TRY(init_driver());
  TRY(check_observable(event));
  if (auto mark = event->mark()) mark->wait();
  return record(sticky_error, __func__);
}

API cudaError_t cudaEventQuery(cudaEvent_t event) {
  if (is_broken("event_query_blocks")) return cudaEventSynchronize(event);
  if (is_broken("launch_blocks_queries") && blocked_launches) return cudaEventSynchronize(event);
  TRY(init_driver());
  TRY(sticky_error);
  TRY(check_observable(event));
  auto mark = event->mark();
  if (mark && !mark->is_reached()) TRY(cudaErrorNotReady);
  return cudaSuccess;
}

API cudaError_t cudaEventElapsedTime(float* elapsed_ms, cudaEvent_t start, cudaEvent_t end) {
  TRY(init_driver());
  TRY(sticky_error);
  auto first = start->mark(), last = end->mark();
  if (!first || !last || (start->flags | end->flags) & cudaEventDisableTiming) TRY(cudaErrorInvalidResourceHandle);
  if (!first->is_reached() || !last->is_reached()) TRY(cudaErrorNotReady);
  *elapsed_ms = 1000 * (last->reached_s() - first->reached_s());
  return cudaSuccess;
}

API cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  TRY(use_context());
  stream = resolve(stream);
  if (event->capture_id) {  // the stream joins that capture
    Lock lock(registry().mutex);
    auto found = registry().captures.find(event->capture_id);
    if (found != registry().captures.end()) (stream->capture = found->second)->streams.insert(stream);
    return cudaSuccess;
  }
  auto mark = event->mark();
  if (mark && stream->capture) TRY(invalidate(stream->capture, cudaErrorStreamCaptureIsolation));
  if (mark && !mark->is_reached()) stream->enqueue([mark] { mark->wait(); });
  return cudaSuccess;
}

// -- graphs. An executable graph is the graph itself.

API cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(*mode, thread_capture_mode);
  return cudaSuccess;
}

API cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  static std::atomic<unsigned long long> last_id;
  TRY(use_context());
  stream = resolve(stream);
  auto capture = new CUgraph_st{++last_id, mode, std::this_thread::get_id()};
  capture->streams.insert(stream);
  Lock lock(registry().mutex);
  registry().captures[capture->id] = stream->capture = capture;
  return cudaSuccess;
}

API cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) {
  TRY(use_context());
  cudaGraph_t capture = resolve(stream)->capture;
  if (!capture) TRY(cudaErrorIllegalState);
  Lock lock(registry().mutex);
  for (cudaStream_t member : capture->streams) member->capture = nullptr;
  registry().captures.erase(capture->id);
  *graph = capture->is_invalid ? nullptr : capture;
  if (capture->is_invalid) TRY(cudaErrorStreamCaptureInvalidated);
  return cudaSuccess;
}

API cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  TRY(use_context());
  cudaGraph_t capture = resolve(stream)->capture;
  *status = cudaStreamCaptureStatusNone;
  if (capture) *status = capture->is_invalid ? cudaStreamCaptureStatusInvalidated : cudaStreamCaptureStatusActive;
  return cudaSuccess;
}

API cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long* id,
                                         cudaGraph_t* graph, void** dependencies, void** edges, size_t* count) {
  TRY(cudaStreamIsCapturing(stream, status));
  cudaGraph_t capture = resolve(stream)->capture;
  if (id) *id = capture ? capture->id : 0;
  if (graph) *graph = capture;
  if (dependencies) *dependencies = nullptr;
  if (edges) *edges = nullptr;
  if (count) *count = 0;
  return cudaSuccess;
}

API cudaError_t cudaGraphGetNodes(cudaGraph_t graph, void*, size_t* count) {
  *count = graph->operations.size() + 1;  // torch warns about an empty graph
  return cudaSuccess;
}

API cudaError_t cudaGraphInstantiate(cudaGraph_t* executable, cudaGraph_t graph, unsigned long long) {
  *executable = graph;
  return cudaSuccess;
}

API cudaError_t cudaGraphInstantiateWithFlags(cudaGraph_t* executable, cudaGraph_t graph, unsigned long long flags) {
  return cudaGraphInstantiate(executable, graph, flags);
}

API cudaError_t cudaGraphLaunch(cudaGraph_t graph, cudaStream_t stream) {
  TRY(use_context());
  auto replay = [graph] {
    for (const Operation& operation : graph->operations) operation();
  };
  return record(launch(stream, replay), __func__);
}

API cudaError_t cudaUserObjectCreate(void** object, void* data, void*, unsigned, unsigned) {
  *object = data;
  return cudaSuccess;
}
