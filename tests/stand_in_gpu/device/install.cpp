// Gives PyTorch the device type "cuda", or replaces that of a CUDA build. Python calls the two functions at the end.
//
// This is the only translation unit, because compiling torch's headers takes most of the time. So the headers beside
// it hold definitions too.
#include <pthread.h>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>
#include <torch/library.h>

#include "collectives.h"
#include "runtime.h"

namespace stand_in {

using torch::CppFunction;
using torch::Library;

// Their kernel chooses an implementation by device, and would choose cuDNN.
const Names CONVOLUTIONS = {"aten::convolution", "aten::convolution_backward"};

// Like views, these leave the values to other operators, or don't touch them.
const Names WITHOUT_COMPUTATION = {
    "aten::_coalesced_", "aten::copy_", "aten::copy_sparse_to_sparse_", "aten::is_set_to", "aten::set_",
};

// Registrations end with their library, so it is never destroyed.
Library& new_library(const char* name_space, DispatchKey key) {
  return *new Library(Library::IMPL, name_space, key, __FILE__, __LINE__);
}

std::vector<OperatorHandle> operators_in(const std::string& name_space) {
  std::vector<OperatorHandle> operators;
  for (const c10::OperatorName& name : c10::Dispatcher::singleton().getAllOpNames()) {
    std::optional<OperatorHandle> op = c10::Dispatcher::singleton().findSchema(name);
    if (op && name.getNamespace() == name_space) {
      operators.push_back(*op);
    }
  }
  return operators;
}

void register_kernel(Library& library, const OperatorHandle& op, CppFunction kernel) {
  library.impl(c10::toString(op.operator_name()).c_str(), std::move(kernel));
}

template <DispatchKey cpu_key>
CppFunction kernel_for(const OperatorHandle& op) {
  const auto& results = op.schema().returns();
  const c10::AliasInfo* alias = results.empty() ? nullptr : results[0].alias_info();
  bool returns_view = alias && !alias->isWrite();
  if (returns_view || WITHOUT_COMPUTATION.contains(op.schema().name())) {
    return CppFunction::makeFromBoxedFunction<call_unchanged<cpu_key>>();
  }
  return CppFunction::makeFromBoxedFunction<compute<cpu_key>>();
}

bool needs_dense_kernel(const OperatorHandle& op) {
  const std::string& name = op.schema().name();
  if (CONVOLUTIONS.contains(name)) {
    return true;
  }
  // For a structured operator, torch's own code checks the devices and calls the variant with `out=`.
  // Losses get a kernel nevertheless, because that variant would resize their output once more.
  bool is_structured = op.hasKernelForDispatchKey(DispatchKey::CompositeExplicitAutogradNonFunctional);
  bool is_loss = c10::toString(op.operator_name()).ends_with("_loss");
  return op.hasKernelForDispatchKey(DispatchKey::CPU) && (!is_structured || is_loss);
}

void register_operators() {
  Library& dense = new_library("aten", DispatchKey::CUDA);
  Library& sparse = new_library("aten", DispatchKey::SparseCUDA);
  for (const OperatorHandle& op : operators_in("aten")) {
    if (needs_dense_kernel(op)) {
      register_kernel(dense, op, kernel_for<DispatchKey::CPU>(op));
    } else if (op.hasKernelForDispatchKey(DispatchKey::CUDA)) {
      register_kernel(dense, op, CppFunction::makeFromBoxedFunction<call_composite>());
    }
    if (op.hasKernelForDispatchKey(DispatchKey::SparseCPU)) {
      register_kernel(sparse, op, kernel_for<DispatchKey::SparseCPU>(op));
    }
  }
  dense.impl("copy_", copy);
  dense.impl("record_stream", [](Tensor&, Stream) {});
}

void register_collectives() {
  for (DispatchKey key : {DispatchKey::CUDA, DispatchKey::SparseCUDA}) {
    Library& library = new_library("c10d", key);
    for (const OperatorHandle& op : operators_in("c10d")) {
      if (op.hasKernelForDispatchKey(DispatchKey::CPU) && op.hasKernelForDispatchKey(key)) {
        register_kernel(library, op, CppFunction::makeFromBoxedFunction<collective>());
      }
    }
  }
  // DDP times its steps with a timer for the model's device.
  auto cpu_timer = [](Device device) { return c10d::TimerRegistry()->Create(c10::kCPU, device); };
  c10d::TimerRegistry()->Register(c10::kCUDA, cpu_timer, c10::REGISTRY_PREFERRED);
}

void register_generators() {
  for (DeviceIndex index = 0; index < state.device_count; index++) {
    default_generators.push_back(at::make_generator<DeviceGenerator>(index));
  }
  // An operator is the simplest way to give Python a generator.
  auto* library = new Library(Library::DEF, "stand_in", std::nullopt, __FILE__, __LINE__);
  library->def("default_generator", [](int64_t index) { return default_generators.at(index); });
}

void register_runtime() {
  // Torch has already cached its own hooks, so ours are constructed in their place.
  static_assert(sizeof(Hooks) == sizeof(at::CUDAHooksInterface));
  auto* cached_hooks = const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks());
  new (cached_hooks) Hooks;

  c10::impl::registerDeviceGuard(c10::kCUDA, new DeviceGuardImpl);
  c10::SetAllocator(c10::kCUDA, &device_memory);
}

// A child can't use a driver that its parent has started. Nor may it inherit a mutex that another thread holds.
void register_fork_handlers() {
  static auto lock = [] { std::lock(copies_mutex, PinnedMemory::mutex); };
  static auto unlock = [] {
    copies_mutex.unlock();
    PinnedMemory::mutex.unlock();
  };
  auto in_child = [] {
    unlock();
    state.forked_after_start = state.driver_started.load();
  };
  pthread_atfork(lock, unlock, in_child);
}

struct IgnoreWarnings : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

// `unchecked_operators` are the names of the operators without a check of devices, followed by a null pointer.
extern "C" void stand_in_install(const char** unchecked_operators) {
  for (const char** name = unchecked_operators; *name; name++) {
    operators_without_device_check.insert(*name);
  }

  IgnoreWarnings ignore;  // torch warns when a kernel is replaced
  c10::WarningUtils::WarningHandlerGuard ignoring(&ignore);
  register_runtime();
  register_generators();
  register_operators();
  register_collectives();
  register_fork_handlers();
}

extern "C" void stand_in_resize(c10::StorageImpl* storage, size_t bytes) {
  reallocate(*storage, bytes, /*content=*/*storage);
}

}  // namespace stand_in
