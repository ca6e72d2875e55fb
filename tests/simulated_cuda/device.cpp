// A simulated CUDA device: tensors with device "cuda" whose memory is the host's.
//
// torch's own dispatcher, autograd, futures and DistributedDataParallel treat them as CUDA tensors. Operations run on
// the CPU, at once; order.h tells where a GPU could run them in another order. New memory is filled with 0xff, which is
// NaN in every float format. A copy to pinned memory that does not block arrives only when the host has waited for it.
//
// With SIMULATED_OTHER it is an accelerator of another kind (PrivateUse1), with the limits of Apple's: it has no
// float64, and a copy to any memory of the host that does not block is late.
#include <ATen/core/CachingHostAllocator.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>

#include <cstdlib>
#include <cstring>
#include <mutex>

#include "order.h"
#include "real_kernels.h"

extern "C" int PyGILState_Check();
extern "C" void* PyEval_SaveThread();
extern "C" void PyEval_RestoreThread(void* thread);

namespace {

using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::Stream;
using simulated::Clock;
using simulated::StreamKey;

#ifdef SIMULATED_OTHER
#define KIND PrivateUse1
#else
#define KIND CUDA
#endif
// torch's macros paste their arguments, so these expand KIND first.
#define REGISTER_GUARD(kind, guard) C10_REGISTER_GUARD_IMPL(kind, guard)
#define IMPLEMENT(space, kind, m) TORCH_LIBRARY_IMPL(space, kind, m)

constexpr c10::DeviceType kDevice = c10::DeviceType::KIND;
constexpr bool kIsOther = kDevice != c10::DeviceType::CUDA;
constexpr int kDevices = 2;

bool is_here(const Tensor& tensor) { return tensor.device().type() == kDevice; }

struct Arrival {  // a copy to the host that nobody has waited for
  StreamKey stream;
  uint64_t count;
  Tensor to, values;
};

// Its holder may need the GIL, as torch does to copy a tensor that Python knows. So nobody waits for it with the GIL.
class Mutex {
 public:
  void lock() {
    if (mutex_.try_lock()) return;
    void* thread = PyGILState_Check() != 0 ? PyEval_SaveThread() : nullptr;
    mutex_.lock();
    if (thread != nullptr) PyEval_RestoreThread(thread);
  }
  void unlock() { mutex_.unlock(); }

 private:
  std::recursive_mutex mutex_;
};

Mutex lock;
simulated::Order order;
std::vector<Arrival> arrivals;
std::set<const void*> pinned;
int64_t last_stream = 0, host_waits = 0;
thread_local DeviceIndex current_device = 0;
thread_local int64_t current_streams[kDevices] = {};

StreamKey key(const Stream& stream) { return (int64_t{stream.device_index()} << 32) + stream.id(); }
StreamKey current_key(DeviceIndex device) { return (int64_t{device} << 32) + current_streams[device]; }
Stream stream_of(DeviceIndex device, int64_t id) { return Stream(Stream::UNSAFE, Device(kDevice, device), id); }

// The host has waited: what it waited for has arrived.
void deliver() {
  std::vector<Arrival> due, later;
  for (Arrival& each : arrivals) (order.finished(each.stream, each.count) ? due : later).push_back(std::move(each));
  arrivals = std::move(later);
  for (const Arrival& each : due) each.to.copy_(each.values);
}

void wait_on_host(const Clock& event) {
  const std::lock_guard<Mutex> guard(lock);
  ++host_waits;
  order.finish(event);
  deliver();
}

// ------------------------------------------------------------------------------------------ streams and events

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return kDevice; }
  Device exchangeDevice(Device device) const override {
    return Device(kDevice, std::exchange(current_device, device.index()));
  }
  Device getDevice() const override { return Device(kDevice, current_device); }
  void setDevice(Device device) const override { current_device = device.index(); }
  void uncheckedSetDevice(Device device) const noexcept override { current_device = device.index(); }
  DeviceIndex deviceCount() const noexcept override { return kDevices; }
  Stream getStream(Device device) const override { return stream_of(device.index(), current_streams[device.index()]); }
  Stream getDefaultStream(Device device) const override { return stream_of(device.index(), 0); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }
  Stream getNewStream(Device device, int) const override {
    const std::lock_guard<Mutex> guard(lock);
    return stream_of(device.index() < 0 ? current_device : device.index(), ++last_stream);
  }
  Stream exchangeStream(Stream stream) const override {
    return stream_of(stream.device_index(), std::exchange(current_streams[stream.device_index()], stream.id()));
  }
  void record(void** event, const Stream& stream, const DeviceIndex, const c10::EventFlag) const override {
    const std::lock_guard<Mutex> guard(lock);
    if (*event == nullptr) *event = new Clock;
    *static_cast<Clock*>(*event) = order.record(key(stream));
  }
  void block(void* event, const Stream& stream) const override {
    const std::lock_guard<Mutex> guard(lock);
    if (event != nullptr) order.wait(key(stream), *static_cast<Clock*>(event));
  }
  // The device is as slow as can be: it has done only what the host has waited for.
  bool queryEvent(void* event) const override {
    const std::lock_guard<Mutex> guard(lock);
    if (event == nullptr) return true;
    for (const auto& [stream, count] : *static_cast<Clock*>(event)) {
      if (!order.finished(stream, count)) return false;
    }
    return true;
  }
  void destroyEvent(void* event, const DeviceIndex) const noexcept override { delete static_cast<Clock*>(event); }
  void synchronizeEvent(void* event) const override {
    if (event != nullptr) wait_on_host(*static_cast<Clock*>(event));
  }
  bool queryStream(const Stream&) const override { return true; }
  void synchronizeStream(const Stream& stream) const override {
    const std::lock_guard<Mutex> guard(lock);
    wait_on_host(order.record(key(stream)));
  }
  void synchronizeDevice(const DeviceIndex) const override {
    const std::lock_guard<Mutex> guard(lock);
    order.finish_all();
    wait_on_host({});
  }
  void recordDataPtrOnStream(const c10::DataPtr& data, const Stream& stream) const override {
    const std::lock_guard<Mutex> guard(lock);
    order.record_stream(reinterpret_cast<uintptr_t>(data.get()), key(stream));
  }
};
REGISTER_GUARD(KIND, Guard)

// DistributedDataParallel wants a timer for each type of device.
struct HostTimer final : c10d::Timer {
  explicit HostTimer(Device) {}
  std::optional<int64_t> measureDifference(Event, Event) override { return std::nullopt; }
};

}  // namespace

namespace c10d {
C10_REGISTER_TYPED_CLASS_WITH_PRIORITY(TimerRegistry, kDevice, c10::REGISTRY_PREFERRED, HostTimer)
}  // namespace c10d

namespace {

// ------------------------------------------------------------------------------------------------------ memory

bool fills_new_memory = true;  // otherwise large arrays that nothing touches take only addresses

void* allocate_filled(size_t num_bytes) {
  void* memory = std::aligned_alloc(512, (num_bytes + 1023) / 512 * 512);
  return fills_new_memory ? std::memset(memory, 0xff, num_bytes) : memory;
}

void free_device(void* memory) {
  {
    const std::lock_guard<Mutex> guard(lock);
    order.free(reinterpret_cast<uintptr_t>(memory));
  }
  std::free(memory);
}

void free_pinned(void* memory) {
  {
    const std::lock_guard<Mutex> guard(lock);
    pinned.erase(memory);
  }
  std::free(memory);
}

struct DeviceMemory final : c10::Allocator {
  c10::DataPtr allocate(size_t num_bytes) override {
    void* memory = num_bytes == 0 ? nullptr : allocate_filled(num_bytes);
    const std::lock_guard<Mutex> guard(lock);
    if (memory != nullptr) {
      order.allocate(reinterpret_cast<uintptr_t>(memory), num_bytes, current_key(current_device));
    }
    return {memory, memory, &free_device, Device(kDevice, current_device)};
  }
  void copy_data(void* to, const void* from, size_t num_bytes) const override { std::memcpy(to, from, num_bytes); }
};

struct PinnedMemory final : c10::Allocator {
  c10::DataPtr allocate(size_t num_bytes) override {
    void* memory = allocate_filled(num_bytes);
    const std::lock_guard<Mutex> guard(lock);
    pinned.insert(memory);
    return {memory, memory, &free_pinned, Device(c10::DeviceType::CPU)};
  }
  void copy_data(void* to, const void* from, size_t num_bytes) const override { std::memcpy(to, from, num_bytes); }
};

DeviceMemory device_memory;
PinnedMemory pinned_memory;
const bool allocates = (c10::SetAllocator(kDevice, &device_memory, 1), true);

// Without one of these, torch asks the hooks for pinned memory.
const bool forgets_host_allocator = (at::setHostAllocator(kDevice, nullptr, 1), true);

#ifdef SIMULATED_OTHER
struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  at::Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
};
const bool hooked = (at::RegisterPrivateUse1HooksInterface(new Hooks), true);
#else
struct Hooks final : at::CUDAHooksInterface {
  void init() const override {}
  bool hasCUDA() const override { return true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  // The first call of attention asks for these. Older versions of torch lack the second.
  long versionCuDNN() const override { return 0; }
  virtual long versionRuntimeCuDNN() const { return 0; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return kDevices; }
  int getNumGPUs() const override { return kDevices; }
  DeviceIndex current_device() const override { return current_device_index(); }
  DeviceIndex getCurrentDevice() const override { return current_device_index(); }
  void setCurrentDevice(DeviceIndex device) const override { ::current_device = device; }
  at::Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
  bool isPinnedPtr(const void* data) const override {
    const std::lock_guard<Mutex> guard(lock);
    return pinned.count(data) > 0;
  }

 private:
  static DeviceIndex current_device_index() { return ::current_device; }
};

// torch makes its hooks while it is imported, and keeps them. Neither they nor these have data: one takes the other's
// place.
static_assert(sizeof(Hooks) == sizeof(at::CUDAHooksInterface));
const auto* const hooks = new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Hooks;
#endif

// -------------------------------------------------------------------------------------------------- operations

// The same memory as a tensor of the CPU.
Tensor on_host(const Tensor& tensor) {
  if (!tensor.defined() || !is_here(tensor)) return tensor;
  const auto options = tensor.options().device(c10::DeviceType::CPU).requires_grad(false);
  if (tensor.numel() == 0) return at::empty_strided(tensor.sizes(), tensor.strides(), options);
  return at::from_blob(const_cast<void*>(tensor.const_data_ptr()), tensor.sizes(), tensor.strides(), options);
}

Tensor on_device(const Tensor& tensor, Device device) {
  if (!tensor.defined()) return tensor;
  const Tensor made = at::empty_strided(tensor.sizes(), tensor.strides(), tensor.options().device(device));
  on_host(made).copy_(tensor);
  return made;
}

// Gives `tensor` the size and the elements of `result` if the operation has resized it.
void follow(const Tensor& tensor, const Tensor& result) {
  if (!tensor.defined() || !is_here(tensor) || tensor.sizes() == result.sizes()) return;
  const Tensor made = on_device(result, tensor.device());
  tensor.unsafeGetTensorImpl()->set_storage_keep_dtype(made.storage());
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(made.sizes(), made.strides());
}

void touch(const Tensor& tensor, StreamKey stream, uint64_t count, bool writes, const std::string& name) {
  if (!tensor.defined() || !is_here(tensor) || tensor.numel() == 0) return;
  int64_t span = 1;
  for (int64_t dim = 0; dim < tensor.dim(); ++dim) span += (tensor.size(dim) - 1) * tensor.stride(dim);
  const auto first = reinterpret_cast<uintptr_t>(tensor.const_data_ptr());
  order.access(first, first + span * tensor.itemsize(), stream, count, writes, name);
}

void use(const std::vector<Tensor>& reads, const std::vector<Tensor>& writes, DeviceIndex device,
         const std::string& name) {
  const std::lock_guard<Mutex> guard(lock);
  const StreamKey stream = current_key(device);
  const uint64_t count = order.begin(stream);
  for (const Tensor& each : reads) touch(each, stream, count, false, name);
  for (const Tensor& each : writes) touch(each, stream, count, true, name);
}

void wait_for_stream(DeviceIndex device) {
  const std::lock_guard<Mutex> guard(lock);
  wait_on_host(order.record(current_key(device)));
}

// Whether the host needs a result of the operation, or its size.
bool waits(const std::string& name) {
  static const std::set<std::string> names{"aten::_local_scalar_dense", "aten::nonzero",  "aten::equal",
                                           "aten::masked_select",       "aten::_unique2", "aten::is_nonzero"};
  return names.count(name) > 0;
}

// Raises as torch does on a GPU for a tensor that was left on another device. A single number may be on the CPU, and so
// may the indices of aten::index, which are a list of another type.
void check_devices(const std::string& name, const std::vector<c10::IValue>& given, Device place) {
  if (name.rfind("aten::", 0) != 0) return;
  const auto check = [&](const Tensor& tensor) {
    TORCH_CHECK(!tensor.defined() || tensor.dim() == 0 || tensor.device() == place,
                "Expected all tensors to be on the same device, but ", name, " got ", tensor.device(), " and ", place);
  };
  for (const c10::IValue& value : given) {
    if (value.isTensor()) check(value.toTensor());
    if (value.isTensorList()) {
      for (const Tensor& each : value.toTensorVector()) check(each);
    }
  }
}

// Whether equal indices are equal places in the memory of both tensors, which has no gaps.
bool share_layout(const Tensor& first, const Tensor& second) {
  if (first.sizes() != second.sizes() || !first.is_non_overlapping_and_dense()) return false;
  for (int64_t dim = 0; dim < first.dim(); ++dim) {
    if (first.size(dim) > 1 && first.stride(dim) != second.stride(dim)) return false;
  }
  return true;
}

// Raises as CUDA's fused optimizers do (check_fast_path_restrictions in ATen/native/ForeachUtils.h). The CPU's would
// mix up the elements.
void check_fused_optimizer(const c10::FunctionSchema& schema, const std::vector<c10::IValue>& given) {
  static const std::set<std::string> names{"aten::_fused_adam_", "aten::_fused_adamw_", "aten::_fused_sgd_",
                                           "aten::_fused_adagrad_"};
  if (names.count(schema.name()) == 0) return;
  const std::vector<Tensor> params = given[0].toTensorVector();
  for (size_t k = 0; k < given.size(); ++k) {
    if (!given[k].isTensorList() || schema.arguments()[k].name() == "state_steps") continue;
    const std::vector<Tensor> tensors = given[k].toTensorVector();
    for (size_t index = 0; index < tensors.size(); ++index) {
      TORCH_CHECK(tensors[index].dtype() == params[0].dtype() && share_layout(params[index], tensors[index]),
                  "params and ", schema.arguments()[k].name(), " must have same dtype, device, and layout");
    }
  }
}

// Runs any operation that the CPU has on the tensors' own memory.
void run(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& schema = op.schema();
  const size_t num = schema.arguments().size(), begin = stack->size() - num;
  const std::vector<c10::IValue> given(stack->begin() + static_cast<int64_t>(begin), stack->end());
  std::vector<Tensor> reads, writes;
  std::optional<Device> device;
  const auto take = [&](const Tensor& tensor, bool writes_it) {
    if (tensor.defined() && is_here(tensor)) {
      if (!device) device = tensor.device();
      (writes_it ? writes : reads).push_back(tensor);
    }
    return on_host(tensor);
  };
  for (size_t k = 0; k < num; ++k) {
    const auto* alias = schema.arguments()[k].alias_info();
    const bool writes_it = alias != nullptr && alias->isWrite();
    c10::IValue& value = (*stack)[begin + k];
    if (value.isTensor()) {
      value = take(value.toTensor(), writes_it);
    } else if (value.isTensorList()) {
      std::vector<Tensor> taken;
      for (const Tensor& each : value.toTensorVector()) taken.push_back(take(each, writes_it));
      value = taken;
    } else if (value.isOptionalTensorList()) {
      c10::List<std::optional<Tensor>> taken;
      for (const std::optional<Tensor>& each : value.toOptionalTensorList().vec()) {
        taken.push_back(each ? std::optional<Tensor>(take(*each, writes_it)) : std::nullopt);
      }
      value = taken;
    } else if (value.isDevice()) {
      if (!device) device = value.toDevice();
      value = Device(c10::DeviceType::CPU);
    }
  }
  const Device place(kDevice, device && device->has_index() ? device->index() : current_device);
  check_devices(schema.name(), given, place);
  check_fused_optimizer(schema, given);
  use(reads, writes, place.index(), schema.name());
  if (waits(schema.name())) wait_for_stream(place.index());
  op.callBoxed(stack);

  const size_t results = schema.returns().size(), end = stack->size() - results;
  for (size_t k = 0; k < results; ++k) {
    c10::IValue& value = (*stack)[end + k];
    const auto* alias = schema.returns()[k].alias_info();
    if (alias != nullptr && alias->isWrite()) {
      for (size_t from = 0; from < num; ++from) {
        const auto* other = schema.arguments()[from].alias_info();
        if (other == nullptr || other->beforeSets() != alias->beforeSets()) continue;
        if (value.isTensor()) follow(given[from].toTensor(), value.toTensor());
        value = given[from];
      }
    } else if (value.isTensor()) {
      const Tensor made = on_device(value.toTensor(), place);
      use({}, {made}, place.index(), schema.name());
      value = made;
    } else if (value.isTensorList()) {
      std::vector<Tensor> made;
      for (const Tensor& each : value.toTensorVector()) made.push_back(on_device(each, place));
      use({}, made, place.index(), schema.name());
      value = made;
    }
  }
}

Tensor& copy(Tensor& self, const Tensor& from, bool non_blocking) {
  const std::string name = "aten::copy_";
  const std::lock_guard<Mutex> guard(lock);
  if (is_here(self) && is_here(from)) {
    const DeviceIndex source = from.device().index(), target = self.device().index();
    if (source != target) order.wait(current_key(source), order.record(current_key(target)));
    use({from}, {self}, source, name);
    if (source != target) order.wait(current_key(target), order.record(current_key(source)));
    on_host(self).copy_(on_host(from));
  } else if (is_here(self)) {
    use({}, {self}, self.device().index(), name);
    on_host(self).copy_(from);
    if (!non_blocking) wait_for_stream(self.device().index());
  } else {
    const DeviceIndex device = from.device().index();
    use({from}, {}, device, name);
    if (non_blocking && (kIsOther || pinned.count(self.storage().data()) > 0)) {
      const Clock clock = order.record(current_key(device));
      arrivals.push_back({current_key(device), clock.at(current_key(device)), self, on_host(from).clone()});
      std::memset(self.mutable_data_ptr(), 0xff, self.is_contiguous() ? self.nbytes() : self.itemsize());
    } else {
      self.copy_(on_host(from));
      wait_for_stream(device);
    }
  }
  return self;
}

// Before torch 2.11 CUDA may write all targets in the dtype of the first, without an error.
void copy_each(at::TensorList targets, at::TensorList sources, bool non_blocking) {
  TORCH_CHECK(!targets.empty() && targets.size() == sources.size(), "_foreach_copy_ needs as many sources as targets");
  for (const Tensor& target : targets) {
    TORCH_CHECK(kIsOther || target.dtype() == targets[0].dtype(),
                "_foreach_copy_ into targets of several dtypes corrupts them on CUDA before torch 2.11");
  }
  for (size_t k = 0; k < targets.size(); ++k) targets[k].copy_(sources[k], non_blocking);
}

Tensor make(at::IntArrayRef size, std::optional<at::IntArrayRef> strides, std::optional<at::ScalarType> dtype,
            std::optional<Device> device, std::optional<at::MemoryFormat> format) {
  const c10::DeviceIndex index = device && device->has_index() ? device->index() : current_device;
  const auto type = dtype.value_or(c10::get_default_dtype_as_scalartype());
  TORCH_CHECK_TYPE(!kIsOther || type != at::kDouble, "this device has no float64");
  const DeviceIndex before = std::exchange(current_device, index);
  const c10::DispatchKeySet keys(c10::DispatchKey::KIND);
  Tensor made = strides ? at::detail::empty_strided_generic(size, *strides, &device_memory, keys, type)
                        : at::detail::empty_generic(size, &device_memory, keys, type, format);
  current_device = before;
  return made;
}

Tensor empty(at::IntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
             std::optional<Device> device, std::optional<bool>, std::optional<at::MemoryFormat> format) {
  return make(size, std::nullopt, dtype, device, format);
}

Tensor empty_strided(at::IntArrayRef size, at::IntArrayRef strides, std::optional<at::ScalarType> dtype,
                     std::optional<at::Layout>, std::optional<Device> device, std::optional<bool>) {
  return make(size, strides, dtype, device, std::nullopt);
}

void record_stream(Tensor& self, Stream stream) {
  const std::lock_guard<Mutex> guard(lock);
  order.record_stream(reinterpret_cast<uintptr_t>(self.storage().data()), key(stream));
}

Tensor& set_storage(Tensor& self, c10::Storage source, int64_t offset, at::IntArrayRef size, at::IntArrayRef stride) {
  self.unsafeGetTensorImpl()->set_storage_keep_dtype(std::move(source));
  self.unsafeGetTensorImpl()->set_storage_offset(offset);
  self.unsafeGetTensorImpl()->set_sizes_and_strides(size, stride);
  return self;
}

// The elements are lost: FSDP frees memory and takes it again.
void resize_storage(const Tensor& of, int64_t num_bytes) {
  const DeviceIndex before = std::exchange(current_device, of.device().index());
  of.storage().set_data_ptr_noswap(device_memory.allocate(static_cast<size_t>(num_bytes)));
  of.storage().set_nbytes(static_cast<size_t>(num_bytes));
  current_device = before;
}

const Tensor& resize(const Tensor& self, at::IntArrayRef size, std::optional<at::MemoryFormat>) {
  const auto num_bytes = static_cast<size_t>(c10::multiply_integers(size)) * self.itemsize();
  if (num_bytes > self.storage().nbytes()) resize_storage(self, static_cast<int64_t>(num_bytes));
  self.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  return self;
}

simulated::HiddenKernels hidden_kernels(c10::DispatchKey::KIND);

IMPLEMENT(_, KIND, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&run>()); }

IMPLEMENT(aten, KIND, m) {
  m.impl("empty.memory_format", &empty);
  m.impl("empty_strided", &empty_strided);
  m.impl("as_strided", &at::native::as_strided_tensorimpl);
  m.impl("view", &at::native::view);
  m.impl("_reshape_alias", &at::native::_reshape_alias);
  m.impl("unfold", &at::native::unfold);
  m.impl("set_.source_Storage_storage_offset", &set_storage);
  m.impl("resize_", &resize);
  m.impl("copy_", &copy);
  m.impl("_foreach_copy_", &copy_each);
  m.impl("record_stream", &record_stream);
  // torch would look for a library of the GPU's.
  m.impl("convolution", torch::CppFunction::makeFromBoxedFunction<&run>());
  m.impl("convolution_backward", torch::CppFunction::makeFromBoxedFunction<&run>());
}

// ---------------------------------------------------------------------------------------------- for the tests

// What programs outside torch do with device memory: kernels by address, and other libraries.
void use_memory(const std::vector<Tensor>& reads, const std::vector<Tensor>& writes, int64_t device,
                const std::string& name) {
  use(reads, writes, static_cast<DeviceIndex>(device), name);
}

void use_addresses(at::IntArrayRef spans, int64_t num_reads, int64_t device, int64_t stream, const std::string& name) {
  const std::lock_guard<Mutex> guard(lock);
  const StreamKey on = (device << 32) + stream;
  const uint64_t count = order.begin(on);
  for (size_t k = 0; k < spans.size(); k += 2) {
    const auto first = static_cast<uintptr_t>(spans[k]);
    order.access(first, first + static_cast<uintptr_t>(spans[k + 1]), on, count,
                 static_cast<int64_t>(k / 2) >= num_reads, name);
  }
}

std::vector<std::string> take_faults() {
  const std::lock_guard<Mutex> guard(lock);
  return order.take_faults();
}

TORCH_LIBRARY(simulated, m) {
  m.def("on_host(Tensor x) -> Tensor", [](const Tensor& x) { return on_host(x); });
  m.def("use(Tensor[] reads, Tensor[] writes, int device, str name) -> ()", &use_memory);
  m.def("use_addresses(int[] spans, int num_reads, int device, int stream, str name) -> ()", &use_addresses);
  m.def("resize_storage(Tensor of, int num_bytes) -> ()", &resize_storage);
  m.def("fill_new_memory(bool fills) -> ()", [](bool fills) { fills_new_memory = fills; });
  m.def("restore_kernels() -> ()", [] { hidden_kernels.restore(); });
  m.def("take_faults() -> str[]", &take_faults);
  m.def("host_waits() -> int", [] { return host_waits; });
  m.def("current_stream(int device) -> int", [](int64_t device) { return current_streams[device]; });
  m.def("current_device() -> int", [] { return int64_t{current_device}; });
  m.def("set_device(int device) -> int",
        [](int64_t device) { return int64_t{std::exchange(current_device, static_cast<DeviceIndex>(device))}; });
  m.def("set_stream(int device, int stream) -> int",
        [](int64_t device, int64_t stream) { return std::exchange(current_streams[device], stream); });
}

}  // namespace
