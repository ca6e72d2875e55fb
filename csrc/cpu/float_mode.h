// The floating-point mode of the kernels: subnormal numbers as they are, rounding to nearest.
#pragma once

#include <cstdint>

#if defined(__x86_64__)
#include <xmmintrin.h>
#endif

namespace dance::cpu {

// Sets this thread's floating-point mode to the default for its lifetime. torch.set_flush_denormal and libraries linked
// with -ffast-math change that mode, which would change the bits of packets.
class FloatMode {
 public:
  FloatMode() : saved_(get()) {
    if ((saved_ & kControl) != kDefault) set(kDefault);
  }
  ~FloatMode() {
    if ((saved_ & kControl) != kDefault) set(saved_);
  }
  FloatMode(const FloatMode&) = delete;
  FloatMode& operator=(const FloatMode&) = delete;

 private:
#if defined(__x86_64__)
  using Register = uint32_t;
  // kControl selects the bits of MXCSR other than its sticky flags. kDefault masks all exceptions, rounds to nearest,
  // and keeps subnormal numbers.
  static constexpr Register kDefault = 0x1f80, kControl = 0xffc0;
  static Register get() { return _mm_getcsr(); }
  static void set(Register value) { _mm_setcsr(value); }
#elif defined(__aarch64__)
  using Register = uint64_t;
  static constexpr Register kDefault = 0, kControl = ~Register{0};  // FPCR
  static Register get() {
    Register value;
    asm volatile("mrs %0, fpcr" : "=r"(value));
    return value;
  }
  static void set(Register value) { asm volatile("msr fpcr, %0" : : "r"(value)); }
#else
  using Register = uint32_t;
  static constexpr Register kDefault = 0;
  static constexpr Register kControl = 0;
  static Register get() { return 0; }
  static void set(Register) {}
#endif
  Register saved_;
};

}  // namespace dance::cpu
