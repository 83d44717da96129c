// Device memory and pinned memory. Both are ordinary host memory, of which we keep account.
#pragma once

#include <c10/core/Allocator.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/StorageImpl.h>

#include <mutex>
#include <set>

#include "state.h"

namespace stand_in {

constexpr size_t ALIGNMENT_BYTES = 64;  // what the CPU's kernels expect

// Returns a block of its own also for 0 bytes.
void* allocate_aligned(size_t bytes) {
  size_t rounded_bytes = (bytes / ALIGNMENT_BYTES + 1) * ALIGNMENT_BYTES;
  void* block = aligned_alloc(ALIGNMENT_BYTES, rounded_bytes);
  TORCH_CHECK(block, "the host of the stand-in GPU can't allocate ", bytes, " bytes");
  return block;
}

struct HostAllocator : c10::Allocator {
  void copy_data(void* destination, const void* source, size_t bytes) const override {
    memcpy(destination, source, bytes);
  }
};

// Counts the bytes in use, and refuses to exceed the limit. A header before each block holds its size.
struct DeviceMemory : HostAllocator {
  struct alignas(ALIGNMENT_BYTES) Header {
    int64_t bytes;
  };

  c10::DataPtr allocate(size_t bytes) override {
    check_usable();
    bool fits = state.used_bytes + int64_t(bytes) <= state.limit_bytes;
    TORCH_CHECK_WITH(OutOfMemoryError, fits, "CUDA out of memory. Tried to allocate ", bytes, " bytes");

    auto* header = static_cast<Header*>(allocate_aligned(sizeof(Header) + bytes));
    header->bytes = bytes;
    state.used_bytes += bytes;
    state.peak_bytes = std::max<int64_t>(state.peak_bytes, state.used_bytes);

    void* data = bytes ? header + 1 : nullptr;
    return {data, header, release, c10::Device(c10::kCUDA, current_device)};
  }

  static void release(void* header) {
    state.used_bytes -= static_cast<Header*>(header)->bytes;
    free(header);
  }
};

// Remembers its blocks, because only copies from and to pinned memory are asynchronous.
struct PinnedMemory : HostAllocator {
  static inline std::mutex mutex;
  static inline std::set<const void*> blocks;

  c10::DataPtr allocate(size_t bytes) override {
    check_usable();
    void* block = allocate_aligned(bytes);
    std::lock_guard lock(mutex);
    blocks.insert(block);
    return {block, block, release, c10::kCPU};
  }

  static void release(void* block) {
    std::lock_guard lock(mutex);
    blocks.erase(block);
    free(block);
  }

  static bool contains(const void* block) {
    std::lock_guard lock(mutex);
    return blocks.contains(block);
  }
};

DeviceMemory device_memory;
PinnedMemory pinned_memory;

// Gives a storage on a device a new block of `bytes`, which starts with as much of `content` as fits.
void reallocate(c10::StorageImpl& storage, size_t bytes, const c10::StorageImpl& content) {
  c10::DeviceGuard on_its_device(storage.device());
  c10::DataPtr block = device_memory.allocate(bytes);
  size_t kept_bytes = std::min(bytes, content.nbytes());
  if (kept_bytes) {
    memcpy(block.get(), content.data(), kept_bytes);
  }
  storage.set_data_ptr_noswap(std::move(block));
  storage.set_nbytes(bytes);
}

}  // namespace stand_in
