// The calls that nvcc generates to register and launch kernels, and cuBLAS, whose products compute nothing.
#include <cxxabi.h>

#include <cstdlib>
#include <cstring>
#include <optional>
#include <unordered_map>

#include "stub.h"

using namespace stub;

namespace {

struct Kernel {
  const char* mangled_name = "";
  std::optional<Emulator> emulator;  // looked up at the first launch
};

struct Kernels {
  std::mutex mutex;
  std::unordered_map<const void*, Kernel> by_function;
};

Kernels& kernels() {
  static auto* kernels = new Kernels;  // never destroyed, because torch calls CUDA during the exit
  return *kernels;
}

const Emulator& emulator_of(const void* function) {
  Lock lock(kernels().mutex);
  Kernel& kernel = kernels().by_function[function];
  if (!kernel.emulator) {
    char* demangled = abi::__cxa_demangle(kernel.mangled_name, nullptr, nullptr, nullptr);
    std::string name = demangled ? demangled : kernel.mangled_name;
    free(demangled);
    kernel.emulator = emulator_for(name);
    log("%s kernel %s", *kernel.emulator ? "emulating" : "skipping", name.c_str());
  }
  return *kernel.emulator;
}

thread_local cudaLaunchConfig_t pushed_config;

int create_handle(void** handle) {
  *handle = calloc(1, 512);
  return 0;
}

}  // namespace

API void** __cudaRegisterFatBinary(void*) {
  static void* handle;
  return &handle;
}

API void __cudaRegisterFunction(void**, const void* function, char*, const char* name) {
  Lock lock(kernels().mutex);
  kernels().by_function[function] = {name};
}

API cudaError_t __cudaGetKernel(const void** kernel, const void* function) {
  *kernel = function;
  return cudaSuccess;
}

API cudaError_t __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_bytes, cudaStream_t stream) {
  pushed_config = {grid, block, shared_bytes, stream};
  return cudaSuccess;
}

API cudaError_t __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t* shared_bytes, cudaStream_t* stream) {
  *grid = pushed_config.gridDim;
  *block = pushed_config.blockDim;
  *shared_bytes = pushed_config.dynamicSmemBytes;
  *stream = pushed_config.stream;
  return cudaSuccess;
}

API cudaError_t cudaLaunchKernel(const void* function, dim3 grid, dim3, void** arguments, size_t, cudaStream_t stream) {
  TRY(use_context());
  if (!is_on_current_device(stream)) TRY(cudaErrorInvalidResourceHandle);
  const Emulator& emulator = emulator_of(function);
  return record(launch(stream, emulator ? emulator({grid, arguments}) : Operation()), __func__);
}

API cudaError_t __cudaLaunchKernel(const void* kernel, dim3 grid, dim3 block, void** arguments, size_t shared_bytes,
                                   cudaStream_t stream) {
  return cudaLaunchKernel(kernel, grid, block, arguments, shared_bytes, stream);
}

API cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void* function, void** arguments) {
  return cudaLaunchKernel(function, config->gridDim, config->blockDim, arguments, 0, config->stream);
}

API cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  *attributes = {};
  attributes->maxThreadsPerBlock = 1024;
  attributes->numRegs = 32;
  attributes->ptxVersion = attributes->binaryVersion = 80;
  return cudaSuccess;
}

API cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int* blocks) {
  *blocks = 2;
  return cudaSuccess;
}

API cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks) {
  return cudaOccupancyMaxActiveBlocksPerMultiprocessor(blocks);
}

API int cublasCreate_v2(void** handle) { return create_handle(handle); }
API int cublasLtCreate(void** handle) { return create_handle(handle); }
API int cublasLtMatmulDescCreate(void** handle) { return create_handle(handle); }
API int cublasLtMatrixLayoutCreate(void** handle) { return create_handle(handle); }
API int cublasLtMatmulPreferenceCreate(void** handle) { return create_handle(handle); }

API int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void* result, int* count) {
  constexpr size_t RESULT_BYTES = 96;  // of cublasLtMatmulHeuristicResult_t
  memset(result, 0, RESULT_BYTES);
  *count = 1;
  return 0;
}
