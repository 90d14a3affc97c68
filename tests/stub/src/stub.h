// What the parts of the stub share. Device memory is host memory, and a stream is a thread.
#pragma once

#include <driver_types.h>
#include <vector_types.h>

#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <string>

#define API extern "C"

// Return an error from an API function, and keep it for cudaGetLastError.
#define TRY(call)                                                         \
  do {                                                                    \
    if (cudaError_t error = (call)) return stub::record(error, __func__); \
  } while (0)

namespace stub {

using Lock = std::unique_lock<std::mutex>;
using Operation = std::function<void()>;  // An empty one is a kernel that computes nothing.

// -- context.cpp

constexpr size_t DEVICE_BYTES = size_t{16} << 30;
extern std::atomic<cudaError_t> sticky_error;

double now_s();
void log(const char* format, ...);     // Appends a line to the file STUB_LOG.
bool is_broken(const char* behavior);  // Whether STUB_BROKEN names it.
int installed_devices();
int current_device();
cudaError_t init_driver();
cudaError_t use_context();  // Creates the current device's context, and returns its sticky error.
cudaError_t record(cudaError_t error, const char* function);

// -- streams.cpp

cudaError_t launch(cudaStream_t stream, Operation operation);
bool is_capturing(cudaStream_t stream);
bool is_on_current_device(cudaStream_t stream);
void wait_for_stream(cudaStream_t stream);
void wait_for_device();
cudaError_t check_unsafe_call();  // Fails, and invalidates the capture, if a capture forbids such calls now.

// -- memory.cpp

bool is_device_memory(const void* address);

// -- kernels.cpp

struct KernelLaunch {
  dim3 grid;
  void** arguments;

  template <class T>
  const T& argument(int index) const {
    return *static_cast<const T*>(arguments[index]);
  }
};

// Copies what it needs from the arguments, which are valid only during the launch.
using Emulator = std::function<Operation(const KernelLaunch&)>;
Emulator emulator_for(const std::string& kernel_name);

}  // namespace stub
