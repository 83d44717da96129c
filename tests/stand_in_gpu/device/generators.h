// Random numbers. Each device has a generator with a state of its own.
#pragma once

#include <ATen/CPUGeneratorImpl.h>

#include "state.h"

namespace stand_in {

// The CPU's algorithm with an inverted seed: as on a GPU, the same seed gives other numbers than on the CPU.
struct DeviceGenerator : at::CPUGeneratorImpl {
  explicit DeviceGenerator(c10::DeviceIndex index) {
    device_ = c10::Device(c10::kCUDA, index_or_current(index));
    key_set_ = c10::DispatchKeySet(c10::DispatchKey::CUDA);
  }

  void set_current_seed(uint64_t seed) override {
    CPUGeneratorImpl::set_current_seed(~seed);
  }

  uint64_t current_seed() const override {
    return ~CPUGeneratorImpl::current_seed();
  }
};

std::vector<at::Generator> default_generators;  // by device

// While this object lives, the CPU's kernels draw from a device's generator.
// They refuse it as an argument, so it exchanges its state with the CPU's default generator.
class DrawingFrom {
 public:
  explicit DrawingFrom(at::Generator generator) : generator_(std::move(generator)) {
    exchange_states();
  }

  ~DrawingFrom() {
    exchange_states();
  }

 private:
  void exchange_states() {
    at::Generator host_generator = at::detail::getDefaultCPUGenerator();
    at::Tensor host_state = host_generator.get_state();
    host_generator.set_state(generator_.get_state());
    generator_.set_state(host_state);
  }

  at::Generator generator_;
};

}  // namespace stand_in
