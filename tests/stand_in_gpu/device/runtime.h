// The two interfaces through which torch asks CUDA's runtime for devices, streams and events.
#pragma once

#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include "copies.h"
#include "generators.h"

namespace stand_in {

using c10::Device;
using c10::DeviceIndex;
using c10::Stream;

struct Hooks : at::CUDAHooksInterface {
  void init() const override { state.driver_started = true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return state.driver_started; }
  DeviceIndex deviceCount() const override { return state.device_count; }

  bool isPinnedPtr(const void* block) const override { return PinnedMemory::contains(block); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }

  const at::Generator& getDefaultGenerator(DeviceIndex index) const override {
    return default_generators.at(index_or_current(index));
  }

  at::Generator getNewGenerator(DeviceIndex index) const override {
    return at::make_generator<DeviceGenerator>(index);
  }
};

struct DeviceGuardImpl : c10::impl::NoOpDeviceGuardImpl<c10::kCUDA> {
  // Each thread has a current device.

  DeviceIndex deviceCount() const noexcept override { return state.device_count; }
  Device getDevice() const override { return {c10::kCUDA, current_device}; }
  void uncheckedSetDevice(Device device) const noexcept override { current_device = index_or_current(device.index()); }

  void setDevice(Device device) const override {
    TORCH_CHECK(device.index() < state.device_count, "CUDA error: invalid device ordinal");
    uncheckedSetDevice(device);
  }

  Device exchangeDevice(Device device) const override {
    Device previous = getDevice();
    setDevice(device);
    return previous;
  }

  void synchronizeDevice(DeviceIndex index) const override { wait_for_device(index); }

  // All streams of a device are the same one.

  Stream getStream(Device device) const noexcept override {
    return Stream(Stream::DEFAULT, Device(c10::kCUDA, index_or_current(device.index())));
  }

  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream getNewStream(Device device, int /*priority*/) const override { return getStream(device); }
  Stream getStreamFromGlobalPool(Device device, bool /*high_priority*/) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const noexcept override { return stream; }
  void synchronizeStream(const Stream& stream) const override { wait_for_device(stream.device_index()); }

  // An event is a QueuePosition, or null until it is recorded.

  static QueuePosition* position_of(void* event) { return static_cast<QueuePosition*>(event); }
  void destroyEvent(void* event, DeviceIndex) const noexcept override { delete position_of(event); }
  void block(void* /*event*/, const Stream&) const override {}

  void record(void** event, const Stream& stream, DeviceIndex, c10::EventFlag) const override {
    delete position_of(*event);
    *event = new QueuePosition{stream.device_index()};
  }

  // The device has always just reached an event when the host asks.
  bool queryEvent(void* event) const override {
    if (event) {
      finish_copies(*position_of(event));
    }
    return true;
  }

  void synchronizeEvent(void* event) const override {
    if (event) {
      wait_until(*position_of(event));
    }
  }

  double elapsedTime(void* start, void* end, DeviceIndex) const override {
    std::chrono::duration<double, std::milli> elapsed_ms = position_of(end)->time - position_of(start)->time;
    return elapsed_ms.count();
  }
};

}  // namespace stand_in
