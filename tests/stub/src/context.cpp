// Devices, contexts and errors, in the runtime's API and in the driver's.
#include <dlfcn.h>
#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstdarg>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include "stub.h"

namespace stub {

std::atomic<cudaError_t> sticky_error{cudaSuccess};

static std::atomic<pid_t> initialized_pid{0};
static std::atomic<int> devices_with_context{0};  // a bit for each
static int visible_devices;
static thread_local int thread_device;
static thread_local bool thread_has_context;
static thread_local cudaError_t last_error;

double now_s() { return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count(); }

void log(const char* format, ...) {
  const char* path = getenv("STUB_LOG");
  if (!path) return;
  char text[2000];
  va_list arguments;
  va_start(arguments, format);
  vsnprintf(text, sizeof text, format, arguments);
  va_end(arguments);
  int fd = open(path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
  dprintf(fd, "%.3f pid %d %s\n", now_s(), getpid(), text);
  close(fd);
}

bool is_broken(const char* behavior) {
  static const std::string broken = getenv("STUB_BROKEN") ? getenv("STUB_BROKEN") : "";
  return broken == behavior;
}

int installed_devices() { return getenv("STUB_DEVICES") ? atoi(getenv("STUB_DEVICES")) : 2; }

int current_device() { return thread_device; }

static int count_visible_devices() {
  const char* list = getenv("CUDA_VISIBLE_DEVICES");
  if (!list) return installed_devices();
  if (!*list || *list == '-') return 0;
  return 1 + std::count(list, list + strlen(list), ',');
}

cudaError_t init_driver() {
  if (!initialized_pid) {
    visible_devices = count_visible_devices();
    initialized_pid = getpid();
  }
  if (initialized_pid != getpid()) return cudaErrorInitializationError;  // forked after the initialization
  return visible_devices ? cudaSuccess : cudaErrorNoDevice;
}

cudaError_t use_context() {
  if (cudaError_t error = init_driver()) return error;
  thread_has_context = true;
  devices_with_context |= 1 << thread_device;
  return sticky_error;
}

cudaError_t record(cudaError_t error, const char* function) {
  if (error) last_error = error;
  if (error && error != cudaErrorNotReady) log("error %d in %s", error, function);
  return error;
}

static cudaDeviceProp properties_of(int device) {
  cudaDeviceProp properties{};
  strcpy(properties.name, "Stub A100");
  properties.uuid.bytes[15] = device;
  properties.pciBusID = device + 1;
  properties.major = 8;
  properties.totalGlobalMem = DEVICE_BYTES;
  properties.l2CacheSize = 40 << 20;
  properties.multiProcessorCount = 108;
  properties.warpSize = 32;
  properties.maxThreadsPerBlock = properties.maxThreadsDim[0] = properties.maxThreadsDim[1] = 1024;
  properties.maxThreadsDim[2] = 64;
  properties.maxThreadsPerMultiProcessor = 2048;
  properties.maxBlocksPerMultiProcessor = 32;
  properties.maxGridSize[0] = INT32_MAX;
  properties.maxGridSize[1] = properties.maxGridSize[2] = 65535;
  properties.sharedMemPerBlock = 48 << 10;
  properties.sharedMemPerBlockOptin = properties.sharedMemPerMultiprocessor = 163 << 10;
  properties.regsPerBlock = properties.regsPerMultiprocessor = 65536;
  properties.unifiedAddressing = properties.canMapHostMemory = properties.hostRegisterSupported = 1;
  return properties;
}

static int attribute_of(int device, cudaDeviceAttr attribute) {
  cudaDeviceProp properties = properties_of(device);
  switch (attribute) {
    case cudaDevAttrClockRate: return 2'000'000;
    case cudaDevAttrComputeCapabilityMajor: return properties.major;
    case cudaDevAttrMultiProcessorCount: return properties.multiProcessorCount;
    case cudaDevAttrWarpSize: return properties.warpSize;
    case cudaDevAttrMaxThreadsPerBlock: return properties.maxThreadsPerBlock;
    case cudaDevAttrMaxThreadsPerMultiProcessor: return properties.maxThreadsPerMultiProcessor;
    case cudaDevAttrMaxSharedMemoryPerBlock: return properties.sharedMemPerBlock;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: return properties.sharedMemPerBlockOptin;
    case cudaDevAttrMaxGridDimX: return properties.maxGridSize[0];
    case cudaDevAttrMaxGridDimY: return properties.maxGridSize[1];
    case cudaDevAttrMaxGridDimZ: return properties.maxGridSize[2];
    default: return 0;
  }
}

}  // namespace stub

using namespace stub;

// The build makes every function that torch imports, and that the stub lacks, call this one.
API void stub_missing(const char* function) { log("MISSING %s", function); }

// -- the runtime

API cudaError_t cudaGetLastError() {
  cudaError_t error = last_error;
  if (!is_broken("errors_stay") || error == cudaErrorNotReady) last_error = cudaSuccess;
  return sticky_error ? sticky_error.load() : error;
}

API cudaError_t cudaPeekAtLastError() { return sticky_error ? sticky_error.load() : last_error; }

API cudaError_t cudaDriverGetVersion(int* version) {
  *version = 13020;
  return cudaSuccess;
}

API cudaError_t cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }

API cudaError_t cudaGetDeviceCount(int* count) {
  *count = 0;
  TRY(init_driver());
  *count = visible_devices;
  return cudaSuccess;
}

API cudaError_t cudaGetDevice(int* device) {
  TRY(init_driver());
  *device = thread_device;
  return cudaSuccess;
}

API cudaError_t cudaSetDevice(int device) {
  TRY(init_driver());
  if (device < 0 || device >= visible_devices) TRY(cudaErrorInvalidDevice);
  thread_device = device;
  use_context();
  return cudaSuccess;
}

API cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  TRY(init_driver());
  *properties = properties_of(device);
  return cudaSuccess;
}

API cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  TRY(init_driver());
  *value = attribute_of(device, attribute);
  return cudaSuccess;
}

API cudaError_t cudaDeviceGetPCIBusId(char* text, int size, int device) {
  snprintf(text, size, "0000:%02x:00.0", device + 1);
  return cudaSuccess;
}

API cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
  *can_access = 0;
  return cudaSuccess;
}

static cudaError_t missing_driver_function() {
  stub_missing("a function of the driver");
  return cudaErrorNotSupported;
}

API cudaError_t cudaGetDriverEntryPoint(const char* name, void** function, unsigned long long, int* status) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (!*function) *function = reinterpret_cast<void*>(missing_driver_function);
  if (status) *status = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

API cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long flags,
                                                 int* status) {
  return cudaGetDriverEntryPoint(name, function, flags, status);
}

// -- the driver. Its error codes are the runtime's, and the handle of a context is its device's index plus one.

API cudaError_t cuInit(unsigned) { return init_driver(); }

API cudaError_t cuDriverGetVersion(int* version) { return cudaDriverGetVersion(version); }

API cudaError_t cuGetErrorString(int, const char** text) {
  *text = "an error of the stub driver";
  return cudaSuccess;
}

API cudaError_t cuDeviceGetCount(int* count) {
  if (initialized_pid != getpid()) return cudaErrorInitializationError;
  *count = visible_devices;
  return cudaSuccess;
}

API cudaError_t cuDeviceGet(int* device, int index) {
  *device = index;
  return cudaSuccess;
}

API cudaError_t cuDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  return cudaDeviceGetAttribute(value, attribute, device);
}

API cudaError_t cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = devices_with_context >> device & 1;
  return cudaSuccess;
}

API cudaError_t cuDevicePrimaryCtxRetain(size_t* context, int device) {
  *context = device + 1;
  return cudaSuccess;
}

API cudaError_t cuCtxGetCurrent(size_t* context) {
  if (initialized_pid != getpid()) return cudaErrorInitializationError;
  *context = thread_has_context ? thread_device + 1 : 0;
  return cudaSuccess;
}

API cudaError_t cuCtxSetCurrent(size_t context) { return context ? cudaSetDevice(context - 1) : cudaSuccess; }
