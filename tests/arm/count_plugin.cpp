// A plugin of qemu-user for programs of one thread: prints to stderr how many instructions ran between each pair of
// getppid calls. Debian 12 has no qemu-plugin.h, so its functions are declared here.
#include <cstdint>
#include <cstdio>
#include <cstring>

extern "C" {
struct Block;
void qemu_plugin_register_vcpu_tb_trans_cb(uint64_t id, void (*translated)(uint64_t, Block*));
void qemu_plugin_register_vcpu_tb_exec_cb(Block*, void (*executed)(unsigned, void*), int flags, void* data);
void qemu_plugin_register_vcpu_syscall_cb(uint64_t id, void (*called)(uint64_t, unsigned, int64_t));
size_t qemu_plugin_tb_n_insns(const Block*);

int qemu_plugin_version = PLUGIN_API;
int qemu_plugin_install(uint64_t id, const char* const* target, int argc, char** argv);
}

namespace {

uintptr_t total = 0;
int64_t getppid_number = 0;
bool counting = false;

void executed(unsigned, void* length) { total += reinterpret_cast<uintptr_t>(length); }

void translated(uint64_t, Block* block) {
  qemu_plugin_register_vcpu_tb_exec_cb(block, executed, 0, reinterpret_cast<void*>(qemu_plugin_tb_n_insns(block)));
}

void called(uint64_t, unsigned, int64_t number) {
  if (number != getppid_number) return;
  if (counting) std::fprintf(stderr, "%ju\n", uintmax_t{total});
  counting = !counting;
  total = 0;
}

}  // namespace

// The second argument is a struct that begins with the name of the emulated processor.
int qemu_plugin_install(uint64_t id, const char* const* target, int, char**) {
  getppid_number = std::strcmp(*target, "aarch64") == 0 ? 173 : 110;
  qemu_plugin_register_vcpu_tb_trans_cb(id, translated);
  qemu_plugin_register_vcpu_syscall_cb(id, called);
  return 0;
}
