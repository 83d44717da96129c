// Copies between host and device, and the host's waits for a device.
//
// On a GPU, a non-blocking copy from or to pinned memory runs at some time before the host next waits. A program that
// touches the memory earlier has a race. Here it always loses that race:
// - The destination of a download holds wrong values until the host waits.
// - The source of an upload must be unchanged when the host waits, or uploads it again.
#pragma once

#include <chrono>
#include <list>

#include "tensors.h"

namespace stand_in {

using Clock = std::chrono::steady_clock;

// A place in a device's queue of work. Copies and events have one.
struct QueuePosition {
  c10::DeviceIndex device;
  Clock::time_point time = Clock::now();

  bool is_reached_at(const QueuePosition& other) const {
    return device == other.device && time <= other.time;
  }
};

struct Download {
  QueuePosition position;
  Tensor destination;
  Tensor values;

  void show_values() const {
    destination.copy_(values);
  }

  void hide_values() const {
    if (destination.is_floating_point()) {
      destination.fill_(NAN);
    } else {
      destination.zero_();
    }
  }
};

struct Upload {
  QueuePosition position;
  c10::weak_intrusive_ptr<c10::StorageImpl> storage;  // freeing it is safe: torch doesn't reuse it too early
  std::string_view source;
  size_t checksum = std::hash<std::string_view>()(source);

  void check_source() const {
    auto living_storage = storage.lock();
    bool is_unchanged = !living_storage || std::hash<std::string_view>()(source) == checksum;
    TORCH_CHECK(is_unchanged, "pinned memory was changed before its non-blocking copy to the device had finished");
  }
};

// The unfinished copies, oldest first. They are never destroyed, because Python has ended by then.
std::mutex copies_mutex;
auto& downloads = *new std::list<Download>;
auto& uploads = *new std::list<Upload>;

// Removes the copies that meet a condition from a list, and returns them.
template <typename Copy, typename Condition>
std::list<Copy> take(std::list<Copy>& copies, Condition condition) {
  std::list<Copy> taken;
  std::lock_guard lock(copies_mutex);
  for (auto next = copies.begin(); next != copies.end();) {
    auto copy = next++;
    if (condition(*copy)) {
      taken.splice(taken.end(), copies, copy);
    }
  }
  return taken;
}

void finish_copies(const QueuePosition& until) {
  auto is_finished = [&](const auto& copy) { return copy.position.is_reached_at(until); };
  for (const Download& download : take(downloads, is_finished)) {
    download.show_values();
  }
  for (const Upload& upload : take(uploads, is_finished)) {
    upload.check_source();
  }
}

void wait_until(const QueuePosition& position) {
  constexpr int64_t WARN = 1;
  constexpr int64_t RAISE = 2;
  TORCH_CHECK(state.sync_debug_mode != RAISE, "called a synchronizing CUDA operation");
  if (state.sync_debug_mode == WARN) {
    TORCH_WARN("called a synchronizing CUDA operation");
  }
  state.waits++;
  finish_copies(position);
}

void wait_for_device(c10::DeviceIndex device) {
  wait_until({index_or_current(device)});
}

void start_download(const Tensor& destination, const Tensor& source) {
  // The device overwrites the memory only after its earlier uploads have read it.
  auto reads_destination = [&](const Upload& upload) {
    return upload.storage._unsafe_get_target() == destination.storage().unsafeGetStorageImpl();
  };
  for (const Upload& upload : take(uploads, reads_destination)) {
    upload.check_source();
  }

  Download download{{source.device().index()}, destination.tensor_data(), host_view(source).clone()};
  download.hide_values();
  std::lock_guard lock(copies_mutex);
  downloads.push_back(std::move(download));
}

void watch_source(const Tensor& source, c10::DeviceIndex device) {
  std::string_view bytes(static_cast<const char*>(source.const_data_ptr()), source.nbytes());
  auto is_obsolete = [&](const Upload& upload) {
    return upload.storage.expired() || upload.source.data() == bytes.data();
  };
  for (const Upload& upload : take(uploads, is_obsolete)) {
    upload.check_source();
  }

  Upload upload{{device}, source.storage().getWeakStorageImpl(), bytes};
  std::lock_guard lock(copies_mutex);
  uploads.push_back(std::move(upload));
}

std::vector<Download> downloads_into(const Tensor& tensor) {
  std::vector<Download> found;
  std::lock_guard lock(copies_mutex);
  for (const Download& download : downloads) {
    if (download.destination.is_alias_of(tensor)) {
      found.push_back(download);
    }
  }
  return found;
}

// The device works in order, so an upload sees the values of earlier downloads, although the host does not.
void start_upload(const Tensor& destination, const Tensor& source) {
  std::vector<Download> earlier_downloads = downloads_into(source);
  for (const Download& download : earlier_downloads) {
    download.show_values();
  }
  host_view(destination).copy_(source);
  for (const Download& download : earlier_downloads) {
    download.hide_values();
  }

  // From other memory, CUDA first makes a copy on the host.
  bool is_read_later = source.is_pinned() && source.is_non_overlapping_and_dense();
  if (is_read_later && earlier_downloads.empty()) {
    watch_source(source, destination.device().index());
  }
}

// The kernel of `copy_`, which `to`, `cpu` and `cuda` call too.
Tensor& copy(Tensor& destination, const Tensor& source, bool non_blocking) {
  check_usable();
  c10::impl::ExcludeDispatchKeyGuard no_autograd(c10::autograd_dispatch_keyset_with_ADInplaceOrView);

  if (non_blocking && destination.is_cpu() && destination.is_pinned()) {
    start_download(destination, source);
    return destination;
  }
  if (non_blocking && source.is_cpu()) {
    start_upload(destination, source);
    return destination;
  }

  if (destination.is_cpu()) {
    wait_for_device(source.device().index());
  } else if (source.is_cpu()) {
    wait_for_device(destination.device().index());
  }
  host_view(destination).copy_(host_view(source));
  return destination;
}

}  // namespace stand_in
