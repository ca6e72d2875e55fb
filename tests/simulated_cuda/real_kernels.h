// Hides the kernels that a CUDA build of torch has, so that its dispatcher treats the device as a CPU build does.
// The dispatcher has no public way to do so: compile with -fno-access-control.
#pragma once

#include <ATen/core/dispatch/Dispatcher.h>

#include <list>
#include <utility>

namespace simulated {

class HiddenKernels {
 public:
  explicit HiddenKernels(c10::DispatchKey key) : key_(key) {
    for (auto& definition : dispatcher_.operators_) {
      c10::impl::OperatorEntry& entry = definition.op;
      // Every build has the CUDA kernels of other namespaces, such as c10d.
      if (entry.operator_name().getNamespace() != "aten" || !entry.hasKernelForDispatchKey(key_)) continue;
      hidden_.emplace_back(&entry, std::move(entry.kernels_[key_]));
      entry.kernels_.erase(key_);
      entry.updateDispatchTable_(dispatcher_, key_);
    }
  }

  // Their libraries hold iterators to them, and unregister them at exit. Call this before.
  void restore() {
    for (auto& [entry, kernels] : hidden_) entry->kernels_[key_].splice(entry->kernels_[key_].end(), kernels);
  }

 private:
  c10::Dispatcher& dispatcher_ = c10::Dispatcher::singleton();
  c10::DispatchKey key_;
  std::list<std::pair<c10::impl::OperatorEntry*, std::list<c10::impl::AnnotatedKernel>>> hidden_;
};

}  // namespace simulated
