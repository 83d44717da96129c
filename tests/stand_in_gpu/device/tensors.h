// Turns tensors on a device into CPU tensors, on which kernels can compute, and back.
#pragma once

#include <ATen/SparseTensorImpl.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/ivalue.h>
#include <c10/core/CPUAllocator.h>

#include "memory.h"

namespace stand_in {

using at::Tensor;
using c10::DispatchKey;
using TensorChange = std::function<Tensor(const Tensor&)>;

// Returns a tensor with the type and shape of `model` in another storage. The key decides its device type.
Tensor dense_like(const Tensor& model, c10::Storage storage, DispatchKey key) {
  Tensor tensor = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(key), model.dtype());
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(model.sizes(), model.strides(), model.storage_offset());
  tensor._set_conj(model.is_conj());
  tensor._set_neg(model.is_neg());
  return tensor;
}

// A sparse tensor consists of two dense ones. Gives `destination` those of `source`, each passed through `change`.
void assign_sparse(const Tensor& destination, const Tensor& source, const TensorChange& change) {
  auto* from = static_cast<at::SparseTensorImpl*>(source.unsafeGetTensorImpl());
  auto* to = static_cast<at::SparseTensorImpl*>(destination.unsafeGetTensorImpl());
  bool allowed_changes = to->allow_tensor_metadata_change();
  to->set_allow_tensor_metadata_change(true);
  to->raw_resize_(from->sparse_dim(), from->dense_dim(), from->sizes());
  to->set_indices_and_values_unsafe(change(from->indices()), change(from->values()));
  to->set_coalesced(from->coalesced());
  to->set_allow_tensor_metadata_change(allowed_changes);
}

Tensor sparse_like(const Tensor& model, const TensorChange& change, DispatchKey key) {
  Tensor tensor = at::detail::make_tensor<at::SparseTensorImpl>(c10::DispatchKeySet(key), model.dtype());
  assign_sparse(tensor, model, change);
  return tensor;
}

// Returns a CPU tensor that shares the memory of this one, and keeps that memory alive.
Tensor host_view(const Tensor& tensor) {
  if (!tensor.is_cuda()) {
    return tensor;
  }
  if (tensor.is_sparse()) {
    return sparse_like(tensor, host_view, DispatchKey::SparseCPU);
  }
  auto* owner = new c10::Storage(tensor.storage());
  auto release = [](void* owner) { delete static_cast<c10::Storage*>(owner); };
  c10::DataPtr data(owner->mutable_data(), owner, release, c10::kCPU);
  c10::Storage storage({}, owner->nbytes(), std::move(data), c10::GetCPUAllocator(), /*resizable=*/true);
  return dense_like(tensor, std::move(storage), DispatchKey::CPU);
}

// Returns a copy of a CPU tensor in the memory of the current device.
Tensor device_copy(const Tensor& tensor) {
  if (tensor.is_sparse()) {
    return sparse_like(tensor, device_copy, DispatchKey::SparseCUDA);
  }
  size_t bytes = tensor.storage().nbytes();
  c10::Storage storage({}, bytes, &device_memory, /*resizable=*/true);
  if (bytes) {
    memcpy(storage.mutable_data(), tensor.storage().data(), bytes);
  }
  return dense_like(tensor, std::move(storage), DispatchKey::CUDA);
}

// Updates a tensor after a kernel has resized its host view, as kernels do with `out=`.
void follow_resizing(const Tensor& tensor, const Tensor& view) {
  const c10::StorageImpl& view_storage = *view.storage().unsafeGetStorageImpl();
  if (view_storage.nbytes() > tensor.storage().nbytes()) {
    reallocate(*tensor.storage().unsafeGetStorageImpl(), view_storage.nbytes(), view_storage);
  }
  if (view.sizes() != tensor.sizes() || view.strides() != tensor.strides()) {
    tensor.unsafeGetTensorImpl()->set_sizes_and_strides(view.sizes(), view.strides());
  }
}

// Returns an operator's argument or result with each tensor changed, also in nested lists.
c10::IValue change_tensors(const c10::IValue& value, const TensorChange& change) {
  if (value.isTensor() && value.toTensor().defined()) {
    return change(value.toTensor());
  }
  if (!value.isList() || value.isIntList()) {
    return value;
  }
  c10::impl::GenericList changed(value.toList().elementType());
  for (const c10::IValue& item : value.toListRef()) {
    changed.push_back(change_tensors(item, change));
  }
  return changed;
}

std::vector<Tensor> tensors_in(const c10::IValue& value) {
  std::vector<Tensor> tensors;
  change_tensors(value, [&](const Tensor& tensor) { return tensors.emplace_back(tensor); });
  return tensors;
}

}  // namespace stand_in
