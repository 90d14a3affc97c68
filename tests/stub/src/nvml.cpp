// NVML, for healthy GPUs. The handle of a device is its index plus one.
#include <cstdio>

#include "stub.h"

enum Result { SUCCESS = 0, TIMEOUT = 10 };

template <class T>
static Result give(T* target, T value) {
  *target = value;
  return SUCCESS;
}

API Result nvmlDeviceGetCount_v2(int* count) { return give(count, stub::installed_devices()); }
API Result nvmlDeviceGetHandleByIndex_v2(unsigned index, size_t* device) { return give(device, index + size_t{1}); }
API Result nvmlDeviceGetHandleByPciBusId_v2(const char*, size_t* device) { return give(device, size_t{1}); }
API Result nvmlDeviceGetComputeRunningProcesses_v3(size_t, int* count) { return give(count, 0); }
API Result nvmlDeviceGetTemperature(size_t, int, int* celsius) { return give(celsius, 40); }
API Result nvmlDeviceGetClockInfo(size_t, int, int* mhz) { return give(mhz, 1500); }
API Result nvmlDeviceGetMaxClockInfo(size_t, int, int* mhz) { return give(mhz, 2000); }
API Result nvmlDeviceGetNvLinkState(size_t, int link, int* is_up) { return give(is_up, int{link < 12}); }
API Result nvmlEventSetWait_v2() { return TIMEOUT; }
API const char* nvmlErrorString(int) { return "Not Supported"; }

API Result nvmlDeviceGetCurrentClocksEventReasons(size_t, unsigned long long* reasons) {
  return give(reasons, 0x4ull);  // the power cap
}

API Result nvmlDeviceGetName(size_t, char* name, unsigned size) {
  snprintf(name, size, "Stub A100");
  return SUCCESS;
}

API Result nvmlDeviceGetUUID(size_t device, char* uuid, unsigned size) {
  snprintf(uuid, size, "GPU-00000000-0000-0000-0000-%012zx", device - 1);
  return SUCCESS;
}
