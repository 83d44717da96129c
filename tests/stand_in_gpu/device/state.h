// The state of the process's devices, and the failures after which they stay unusable.
#pragma once

#include <c10/core/Device.h>
#include <c10/util/Exception.h>

#include <atomic>

namespace stand_in {

// Python reads and writes these fields too. `State` in library.py lists them in the same order.
struct State {
  std::atomic<int64_t> device_count;
  std::atomic<int64_t> limit_bytes;  // for all devices together
  std::atomic<int64_t> used_bytes;
  std::atomic<int64_t> peak_bytes;
  std::atomic<int64_t> waits;            // how often the host has waited for a device
  std::atomic<int64_t> sync_debug_mode;  // as in torch.cuda.set_sync_debug_mode
  std::atomic<int64_t> driver_started;
  std::atomic<int64_t> forked_after_start;
  std::atomic<int64_t> assertion_failed;
};

extern "C" {
State stand_in_state;
}
State& state = stand_in_state;

thread_local c10::DeviceIndex current_device = 0;

// Torch passes a negative index for the current device.
c10::DeviceIndex index_or_current(c10::DeviceIndex index) {
  return index < 0 ? current_device : index;
}

void check_usable() {
  TORCH_CHECK(!state.forked_after_start, "CUDA error: initialization error");
  TORCH_CHECK(!state.assertion_failed, "CUDA error: device-side assert triggered");
}

}  // namespace stand_in
