// Runs any operator on a device: checks its arguments as CUDA does, and calls the CPU's kernel on the same memory.
//
// The dispatcher passes the arguments at the end of a stack, and expects the results in their place.
#pragma once

#include <ATen/core/dispatch/Dispatcher.h>

#include <span>

#include "copies.h"
#include "generators.h"

namespace stand_in {

using c10::OperatorHandle;
using c10::Stack;
using Names = std::set<std::string>;

Names operators_without_device_check;  // they accept scalars and indices on the CPU; filled by `install`

// cuBLAS computes these, and has no integers.
const Names MATRIX_PRODUCTS = {
    "aten::addbmm", "aten::addmm", "aten::addmv", "aten::baddbmm", "aten::bmm", "aten::dot", "aten::mm",
};

// Parts of the CPU's messages about wrong values. A GPU finds these only inside a kernel, by an assertion.
const Names MESSAGES_OF_ASSERTIONS = {"is out of bounds", "index out of range", "between 0 and 1"};

std::span<c10::IValue> last_values(Stack& stack, size_t count) {
  return std::span(stack).last(count);
}

// One call of an operator.
class Call {
 public:
  Call(const OperatorHandle& op, Stack& stack)
      : op_(op),
        name_(op.schema().name()),
        stack_(stack),
        arguments_(last_values(stack, op.schema().arguments().size())) {}

  void run(DispatchKey cpu_key) {
    check_usable();
    c10::DeviceGuard on_its_device(find_device());
    if (needs_values_on_host()) {
      wait_for_device(current_device);
    }
    for (size_t index = 0; index < arguments_.size(); index++) {
      arguments_[index] = argument_on_host(op_.schema().arguments()[index], arguments_[index]);
    }

    run_cpu_kernel(cpu_key);

    update_arguments();
    for (c10::IValue& result : last_values(stack_, op_.schema().returns().size())) {
      result = change_tensors(result, [&](const Tensor& tensor) { return result_on_device(tensor); });
    }
  }

 private:
  struct SharedTensor {
    Tensor on_device;
    Tensor on_host;
    bool is_written;
  };

  // The argument `device` decides, then the first tensor on a device.
  c10::Device find_device() const {
    for (const c10::IValue& argument : arguments_) {
      if (argument.isDevice() && argument.toDevice().is_cuda()) {
        return argument.toDevice();
      }
    }
    for (const c10::IValue& argument : arguments_) {
      for (const Tensor& tensor : tensors_in(argument)) {
        if (tensor.is_cuda()) {
          return tensor.device();
        }
      }
    }
    return c10::Device(c10::kCUDA);
  }

  // Whether the host needs values from the device to go on, as for `item` or the shape of `nonzero`.
  bool needs_values_on_host() const {
    if (name_ == "aten::index") {
      return false;  // torch has already turned masks into indices with `nonzero`, which waited
    }
    if (name_ == "aten::_index_put_impl_") {
      return assigns_values_by_mask();
    }
    return op_.hasTag(at::Tag::data_dependent_output) || op_.hasTag(at::Tag::dynamic_output_shape);
  }

  // `tensor[mask] = values` waits for the number of selected elements, unless all get the same value.
  bool assigns_values_by_mask() const {
    std::vector<Tensor> indices = tensors_in(arguments_[1]);
    const Tensor& values = arguments_[2].toTensor();
    auto is_mask = [](const Tensor& index) { return index.is_cuda() && index.scalar_type() == c10::kBool; };
    return values.numel() != 1 && std::any_of(indices.begin(), indices.end(), is_mask);
  }

  c10::IValue argument_on_host(const c10::Argument& parameter, const c10::IValue& value) {
    if (value.isDevice()) {
      return c10::Device(c10::kCPU);
    }
    if (value.isGenerator()) {
      generator_ = value.toGenerator();
      TORCH_CHECK(generator_->device().is_cuda(), "Expected a 'cuda' device type for generator but found 'cpu'");
      return c10::IValue();  // None: see DrawingFrom
    }
    return change_tensors(value, [&](const Tensor& tensor) { return tensor_on_host(parameter, tensor); });
  }

  Tensor tensor_on_host(const c10::Argument& parameter, const Tensor& tensor) {
    bool is_written = parameter.alias_info() && parameter.alias_info()->isWrite();
    bool is_scalar_input = tensor.dim() == 0 && !is_written;
    bool is_index = parameter.name() == "indices";
    if (tensor.is_cpu() && (is_scalar_input || is_index) && operators_without_device_check.contains(name_)) {
      return tensor;
    }

    c10::Device device(c10::kCUDA, current_device);
    TORCH_CHECK(tensor.device() == device, "Expected all tensors to be on the same device, but got ", parameter.name(),
                " is on ", tensor.device(), ", different from other tensors on ", device, " (in ", name_, ")");
    bool is_integer = c10::isIntegralType(tensor.scalar_type(), /*includeBool=*/true);
    TORCH_CHECK_NOT_IMPLEMENTED(!is_integer || !MATRIX_PRODUCTS.contains(name_), "\"", name_,
                                "\" on CUDA is not implemented for '", tensor.scalar_type(), "'");

    shared_.push_back({tensor, host_view(tensor), is_written});
    return shared_.back().on_host;
  }

  void run_cpu_kernel(DispatchKey cpu_key) {
    // Autograd and autocast have handled this call, and must not see the operators that the kernel calls.
    c10::impl::ExcludeDispatchKeyGuard no_autograd(c10::autograd_dispatch_keyset_with_ADInplaceOrView);
    c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::autocast_dispatch_keyset);
    std::optional<DrawingFrom> drawing;
    if (op_.hasTag(at::Tag::nondeterministic_seeded)) {
      drawing.emplace(generator_.value_or(default_generators[current_device]));
    }

    try {
      op_.redispatchBoxed(c10::DispatchKeySet(cpu_key), &stack_);
    } catch (const c10::Error& error) {
      fail_if_assertion(error.msg());
      throw;
    }
  }

  static void fail_if_assertion(const std::string& message) {
    for (const std::string& part : MESSAGES_OF_ASSERTIONS) {
      if (message.find(part) != std::string::npos) {
        state.assertion_failed = true;
        TORCH_CHECK(false, "CUDA error: device-side assert triggered (", message, ")");
      }
    }
  }

  // The kernel has written values into shared memory. New shapes and new memory must be passed on.
  void update_arguments() const {
    for (const SharedTensor& tensor : shared_) {
      if (!tensor.on_device.is_sparse()) {
        follow_resizing(tensor.on_device, tensor.on_host);
      } else if (tensor.is_written) {
        assign_sparse(tensor.on_device, tensor.on_host, device_copy);
      }
    }
  }

  Tensor result_on_device(const Tensor& result) const {
    for (const SharedTensor& argument : shared_) {
      if (argument.on_host.is_same(result)) {
        return argument.on_device;
      }
    }
    return device_copy(result);
  }

  const OperatorHandle& op_;
  const std::string& name_;
  Stack& stack_;
  std::span<c10::IValue> arguments_;  // valid until the kernel runs
  std::vector<SharedTensor> shared_;
  std::optional<at::Generator> generator_;
};

// The kernel of operators that compute. `cpu_key` selects the CPU's kernel for dense or for sparse tensors.
template <DispatchKey cpu_key>
void compute(const OperatorHandle& op, Stack* stack) {
  Call(op, *stack).run(cpu_key);
}

// The kernel of operators such as `view`, whose code for the CPU works on any device.
template <DispatchKey cpu_key>
void call_unchanged(const OperatorHandle& op, Stack* stack) {
  op.callBoxedForDispatchKey(cpu_key, *stack);
}

// Replaces a real kernel of a CUDA build with what the CPU build runs: torch's code for any device, if there is some.
void call_composite(const OperatorHandle& op, Stack* stack) {
  for (DispatchKey key : {DispatchKey::CompositeExplicitAutogradNonFunctional, DispatchKey::CompositeExplicitAutograd,
                          DispatchKey::CompositeImplicitAutograd}) {
    if (op.hasKernelForDispatchKey(key)) {
      return op.callBoxedForDispatchKey(key, *stack);
    }
  }
  TORCH_CHECK_NOT_IMPLEMENTED(false, "Could not run '", op.operator_name(), "' with arguments from the 'CUDA' backend");
}

}  // namespace stand_in
