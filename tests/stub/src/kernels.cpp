// The few kernels of torch that compute something, recognized by their names. All others do nothing.
//
// The structs repeat the layouts of torch's private kernel arguments, which a release may change. Keep them few.
#include <array>
#include <cstring>
#include <regex>
#include <thread>
#include <vector>

#include "stub.h"

using namespace stub;
using std::string;

namespace {

bool contains(const string& text, const char* part) { return text.find(part) != string::npos; }

// Returns the first group of a pattern, or an empty string.
string extract(const string& text, const char* pattern) {
  std::smatch match;
  return std::regex_search(text, match, std::regex(pattern)) ? match.str(1) : "";
}

size_t size_of(const string& type) {
  if (type == "double" || type == "long" || type == "unsigned long") return 8;
  if (type == "float" || type == "int" || type == "unsigned int") return 4;
  return contains(type, "16") || contains(type, "Half") || contains(type, "short") ? 2 : 1;
}

// OffsetCalculator: the byte offsets of the element with a linear index, in each of several strided tensors.
template <int TENSORS>
struct Offsets {
  static constexpr unsigned MAX_DIMS = 25;
  unsigned dims;
  struct {
    unsigned size, magic, shift;
  } dividers[MAX_DIMS];
  unsigned strides[MAX_DIMS][TENSORS];

  size_t of(unsigned index, int tensor) const {
    size_t offset = 0;
    for (unsigned dim = 0; dim < dims; index /= dividers[dim++].size) {
      offset += size_t{index % dividers[dim].size} * strides[dim][tensor];
    }
    return offset;
  }

  bool covers(size_t elements) const {
    if (dims > MAX_DIMS) return false;
    size_t product = 1;
    for (unsigned dim = 0; dim < dims; dim++) product *= dividers[dim].size;
    return product == elements;
  }
};

struct Copy {
  char* target;
  const char* source;
  size_t size;
};

Operation copy_all(const std::vector<Copy>& copies) {
  return [copies] {
    for (auto [target, source, size] : copies) {
      bool is_valid = size && is_device_memory(target + size - 1) && is_device_memory(source + size - 1);
      if (is_valid) memmove(target, source, size);
    }
  };
}

// -- torch.cuda._sleep and torch._assert_async

Operation spin(const KernelLaunch& launch) {
  auto duration = std::chrono::nanoseconds(launch.argument<int64_t>(0) / 2);  // the clock has 2 GHz
  return [duration] { std::this_thread::sleep_for(duration); };
}

Operation assert_true(const KernelLaunch& launch) {
  return [value = launch.argument<const bool*>(0)] {
    if (!*value) sticky_error = cudaErrorAssert;
  };
}

// -- fills, additions and products of contiguous tensors

// ``compute`` gets the functor's fields and the inputs. The first tensor is the output.
template <class T, int TENSORS, int FIELDS, class Function>
Emulator elementwise(Function compute) {
  return [compute](const KernelLaunch& launch) -> Operation {
    int count = launch.argument<int>(0);
    auto fields = launch.argument<std::array<T, FIELDS>>(1);
    auto tensors = launch.argument<std::array<T*, TENSORS>>(2);
    return [=] {
      for (int i = 0; i < count; i++) tensors[0][i] = compute(fields, tensors[TENSORS > 1][i], tensors.back()[i]);
    };
  };
}

template <class T>
Emulator fill() {
  return elementwise<T, 1, 1>([](auto value, T, T) { return value[0]; });
}

template <class T>
Emulator arithmetic(const string& name) {
  if (contains(name, "CUDAFunctorOnSelf_add")) {
    return elementwise<T, 2, 2>([](auto scalars, T self, T) { return self + scalars[0] * scalars[1]; });
  }
  if (contains(name, "CUDAFunctor_add")) {
    return elementwise<T, 3, 1>([](auto alpha, T self, T other) { return self + alpha[0] * other; });
  }
  if (!contains(name, "MulFunctor")) return nullptr;
  if (contains(name, "UnaryFunctor")) {  // its scalar follows an empty functor
    return elementwise<T, 2, 2>([](auto fields, T self, T) { return self * fields[1]; });
  }
  return elementwise<T, 3, 0>([](auto, T self, T other) { return self * other; });
}

Emulator contiguous_elementwise(const string& name) {
  if (contains(name, "WithCast")) return nullptr;
  if (string type = extract(name, "FillFunctor<([^,>]+)"); !type.empty()) {
    switch (size_of(type)) {
      case 8: return fill<int64_t>();
      case 4: return fill<int32_t>();
      case 2: return fill<int16_t>();
      default: return fill<int8_t>();
    }
  }
  if (contains(name, "_add<float>") || contains(name, "Functor<float, float, float")) return arithmetic<float>(name);
  if (contains(name, "_add<long>") || contains(name, "Functor<long, long, long")) return arithmetic<long>(name);
  return nullptr;
}

// -- reductions. Small sums of floats are computed. ``all`` gives true, and every other reduction gives zero.

// The end of ReduceOp, from its ReduceConfig on.
struct Reduction {
  int element_size, inputs_per_output, outputs, other_settings[13];
  Offsets<1> input;   // from the first input of an output
  Offsets<2> output;  // of an output, and of its first input

  bool is_plausible() const {
    return element_size > 0 && inputs_per_output > 0 && input.covers(inputs_per_output) && output.covers(outputs);
  }
};

Emulator reduce(const string& name) {
  constexpr int MAX_SUMMED = 4096;
  string type = extract(name, "ReduceOp<([^,>]+)");
  bool is_sum = contains(name, "sum_functor") && type == "float";
  bool is_all = contains(name, "and_kernel");
  size_t output_size = is_all || contains(name, "or_kernel") ? 1 : size_of(type);

  return [=](const KernelLaunch& launch) -> Operation {
    // ReduceOp begins with a functor of unknown size. The pointers to its source and target follow the Reduction.
    auto start = static_cast<const char*>(launch.arguments[0]);
    for (size_t offset = sizeof(Reduction); offset < sizeof(Reduction) + 128; offset++) {
      if (offset % sizeof(char*)) continue;
      auto [source, target] = *reinterpret_cast<const std::array<char*, 2>*>(start + offset);
      if (!is_device_memory(source) || !is_device_memory(target)) continue;
      for (size_t padding : {0, 4}) {
        auto found = reinterpret_cast<const Reduction*>(start + offset - padding) - 1;
        if (!found->is_plausible()) continue;
        return [=, source = source, target = target, reduction = *found] {
          for (int i = 0; i < reduction.outputs; i++) {
            char* output = target + reduction.output.of(i, 0);
            memset(output, is_all, output_size);
            if (!is_sum || reduction.inputs_per_output > MAX_SUMMED) continue;
            char* inputs = source + reduction.output.of(i, 1);
            for (int k = 0; k < reduction.inputs_per_output; k++) {
              *reinterpret_cast<float*>(output) += *reinterpret_cast<float*>(inputs + reduction.input.of(k, 0));
            }
          }
        };
      }
    }
    log("the arguments of a reduction were not understood");
    return nullptr;
  };
}

// -- copies

Emulator strided_copy(const string& name) {
  struct Functor {
    Offsets<2> offsets;
    char *target, *source;
  };
  string type = extract(name, R"(lambda\(([^)]+)\)#1)");
  if (type.empty()) return nullptr;
  return [size = size_of(type)](const KernelLaunch& launch) -> Operation {
    const Functor& copy = launch.argument<Functor>(1);
    if (!is_device_memory(copy.target) || !is_device_memory(copy.source)) {
      log("the arguments of a strided copy were not understood");
      return nullptr;
    }
    return [size, copy, count = launch.argument<int>(0)] {
      for (int i = 0; i < count; i++) {
        memcpy(copy.target + copy.offsets.of(i, 0), copy.source + copy.offsets.of(i, 1), size);
      }
    };
  };
}

Emulator foreach_copy(const string& name) {
  struct TensorLists {
    char *sources[448], *targets[448];
    int64_t elements[448];
    uint16_t tensor_of_block[2240];
  };
  string type = extract(name, "Functor<([^,>]+),");
  if (type.empty()) return nullptr;
  return [size = size_of(type)](const KernelLaunch& launch) {
    const TensorLists& lists = launch.argument<TensorLists>(0);
    std::vector<Copy> copies;
    for (int i = 0; i <= lists.tensor_of_block[launch.grid.x - 1]; i++) {
      copies.push_back({lists.targets[i], lists.sources[i], lists.elements[i] * size});
    }
    return copy_all(copies);
  };
}

// Only along the first dimension. CatArrInputTensorMetadata has arrays of inputs, offsets, sizes and element counts.
Emulator concatenation(const string& name) {
  string size = extract(name, R"(Metadata<.*?OpaqueType<(\d+)u>)");
  string capacity = extract(name, R"(Metadata<.*?OpaqueType<\d+u>, unsigned int, (\d+),)");
  if (capacity.empty()) return nullptr;
  return [size = std::stoul(size), capacity = std::stoul(capacity)](const KernelLaunch& launch) -> Operation {
    if (launch.argument<int>(3) != 0) return nullptr;
    auto inputs = static_cast<char**>(launch.arguments[1]);
    auto offsets = reinterpret_cast<unsigned*>(inputs + capacity);
    unsigned* elements = offsets + 2 * capacity;
    size_t stride = launch.argument<unsigned>(4) * size;
    std::vector<Copy> copies;
    for (unsigned i = 0; i < launch.grid.y; i++) {
      copies.push_back({launch.argument<char*>(0) + offsets[i] * stride, inputs[i], elements[i] * size});
    }
    return copy_all(copies);
  };
}

}  // namespace

Emulator stub::emulator_for(const string& name) {
  auto has = [&](const char* part) { return contains(name, part); };
  if (has("spin_kernel")) return spin;
  if (has("_assert_async_cuda_kernel<bool>")) return assert_true;
  if (has("vectorized_elementwise_kernel") || has("unrolled_elementwise_kernel")) return contiguous_elementwise(name);
  if (has("::reduce_kernel<")) return reduce(name);
  if (has("::elementwise_kernel<") && has("nocast") && has("direct_copy_kernel_cuda")) return strided_copy(name);
  if (has("multi_tensor_apply_kernel") && has("TensorListMetadata<2") && has("Copy")) return foreach_copy(name);
  if (has("CatArrayBatchedCopy")) return concatenation(name);
  return nullptr;
}
