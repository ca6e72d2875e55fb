# The commands of the project; each is a line or two of ordinary tools in the project's own virtual environment, .venv.
# They work on a fresh clone with Python 3.15, a C++17 compiler and, optionally, nvcc.

PYTHON ?= python3
BIN := .venv/bin
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt
UV := $(BIN)/uv pip install --quiet --python $(BIN)/python
# The CUDA half has to compile wherever there is an nvcc for it, also beside a torch without CUDA.
CUDA = $(if $(shell nvcc --version 2>/dev/null | grep -E 'release (1[2-9]|[2-9][0-9])'),ON,OFF)
# Instead of a newer nvcc, whose kernels need driver 580, that of the wheels if it can be had: the tests then run the code that is released.
NVCC = $(if $(CUDACXX),,$(if $(shell nvcc --version 2>/dev/null | grep -E 'release (1[3-9]|[2-9][0-9])'),CUDACXX=$$(cmake/nvcc.sh || command -v nvcc)))
# Without a GPU the tests interpret the PTX of compute capability 9.0, and that of a T4, which lacks some of its instructions.
# The machine code of 9.0 shows the registers of each kernel.
INTERPRETED_GPUS := 75-virtual;90
GPUS = $(if $(shell nvidia-smi -L 2>/dev/null | grep ^GPU),native,$(INTERPRETED_GPUS))
NATIVE := $(shell find csrc cuda cmake -type f ! -name '*.md' 2>/dev/null) CMakeLists.txt pyproject.toml constraints.txt
# rt-utils installs its own tests as the package `tests`, which would hide ours from `python -m`.
DROP_FOREIGN_TESTS := rm -rf .venv/lib/python*/site-packages/tests
define BUILD_TOOLS
@test -x $(BIN)/python || $(PYTHON) -m venv .venv
$(PIP) uv
$(UV) -c constraints.txt torch scikit-build-core pybind11 cmake ninja
endef

.DEFAULT_GOAL := help
.PHONY: always help demo test test-rest test-exhaustive test-fast test-slow test-long test-shaped test-oracles test-flower test-all test-overdue test-ptx test-least test-torch test-sanitized test-threads coverage fuzz check-arm check-compilers lint format docs bench wheels wheel gpu-check freeze clean

help:  ## list the commands
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 18

# Python files are used in place, but an install knows them by name: this list is newer than it when one came, moved or went.
.venv/modules: always
	@mkdir -p .venv
	@find dance -name '*.py' | sort | cmp -s - $@ || find dance -name '*.py' | sort > $@

# The package in .venv, rebuilt when a native source changed. Without build isolation, so that rebuilds are incremental and
# clang-tidy finds pybind11's headers. uv installs the tools, for which pip would take minutes.
.venv/installed: $(NATIVE) .venv/modules
	$(BUILD_TOOLS)
	$(UV) -c constraints.txt -r pyproject.toml --extra gan --extra dev
	$(DROP_FOREIGN_TESTS)
	@echo "building dance: about three CPU minutes, and twelve more with nvcc, on all cores"
	$(NVCC) $(PIP) --no-build-isolation --no-deps -e . --config-settings cmake.define.DANCE_CUDA=$(CUDA) \
	  --config-settings cmake.define.DANCE_CUDA_ARCHITECTURES='$(GPUS)'
	@touch $@

# What the demo needs, and no more: no CUDA kernels and no tools.
.venv/installed-for-demo: $(NATIVE) .venv/modules
	$(BUILD_TOOLS)
	@echo "building dance: about three CPU minutes, on all cores"
	$(PIP) --no-build-isolation -e '.[gan]' --config-settings cmake.define.DANCE_CUDA=OFF
	@touch $@

demo: $(or $(wildcard .venv/installed),.venv/installed-for-demo)  ## train a GAN at three sites over a changing link; a picture in runs/demo/
	$(BIN)/python examples/demo.py

# The demo's build, and the packages of the extra `test`. uv follows the overrides of pyproject.toml, and so gets no desktop OpenCV.
.venv/installed-for-test: .venv/installed-for-demo
	$(UV) -c constraints.txt -r pyproject.toml --extra test
	$(DROP_FOREIGN_TESTS)
	@touch $@
TESTABLE := $(or $(wildcard .venv/installed),.venv/installed-for-test)

# The workers fill all cores, so more threads would only spin; and the many processes of tests share compiled modules.
PYTEST := env -u PYTHONDONTWRITEBYTECODE OMP_NUM_THREADS=1 $(BIN)/python -m pytest
PARALLEL := -n auto --dist loadfile --no-loadscope-reorder

# Only the listed files are collected.
test: $(TESTABLE)  ## the smoke tests: codecs, collectives, estimator, gossip, AC-GAN, and a scenario of each other feature
	$(PYTEST) $(PARALLEL) --record -m smoke $$(grep -o '^tests[^:]*' tests/ci/smoke.txt | sort -u)

test-rest: $(TESTABLE)  ## all other main tests, and the slow ones of stored files and of the last release's manual
	$(PYTEST) $(PARALLEL) --record -m "(released or not slow) and not (smoke or shaped or exhaustive)"

test-fast: $(TESTABLE)  ## the quick tests that start no process, with four cases of each: 90 seconds
	$(PYTEST) $(PARALLEL) -m "not (processes or medium or slow or shaped)" --cases 4

# The folders or files in which the slow tests are looked for. pytest ends with 5 if it finds none of a kind.
TESTS := tests

test-slow: .venv/installed  ## test-long and test-shaped; TESTS=tests/gossip limits them to one package
	$(MAKE) test-long
	$(MAKE) test-shaped

test-long: .venv/installed $(TESTS)  ## long tests and matrices of scenarios
	$(PYTEST) $(PARALLEL) --record -m "slow and not (smoke or released or shaped or exhaustive)" $(TESTS) || test $$? = 5

test-shaped: .venv/installed $(TESTS)  ## the tests that measure shaped links, alone; needs root
	$(PYTEST) --record -m "shaped and not exhaustive" $(TESTS) || test $$? = 5

# Without a match this fails, so that a renamed oracle is noticed.
test-oracles: .venv/installed  ## the slow comparisons of bits that changed kernels require
	oracles=$$(.ci/oracles) && echo "$$oracles" | xargs -r $(PYTEST) $(PARALLEL) --maxprocesses 2 --record -m "slow and not exhaustive"

# Flower pins older versions of other packages, so it gets a folder of its own.
test-flower: .venv/installed  ## the manual's recipe for Flower, with the real one
	$(UV) --target build/flwr 'flwr==1.42.*'
	PYTHONPATH=build/flwr $(PYTEST) --record tests/integrations/test_flower.py

test-exhaustive: .venv/installed $(TESTS)  ## the tests that are too long for test-slow; takes TESTS too
	$(PYTEST) --record -m exhaustive $(TESTS) || test $$? = 5

# Flower comes last, because its test skips in the other commands and the latest outcome counts.
test-all: .venv/installed  ## all tests
	$(MAKE) test test-rest test-slow test-exhaustive test-flower

test-overdue: .venv/installed  ## the tests that hold up the next release; continues after Ctrl-C
	$(PYTEST) $(PARALLEL) --record --overdue -m "not shaped" || test $$? = 5
	$(PYTEST) --record --overdue -m shaped || test $$? = 5
	$(MAKE) test-flower

# The tests that reach the core, but for: memory, whose limits on it sanitizers exceed; fuzz and emulated_warp, which build the core with
# sanitizers of their own; ptx, which checks kernels as they run; and those of collectives, gossip, DDP and training, whose many processes of torch make the same calls of the
# core as exchange_processes does, and would take an hour. Tools of .venv come first.
CORE_TESTS := $(filter-out %_memory.py %_fuzz.py %_emulated_warp.py %_ptx.py %_ptx_faults.py,$(wildcard tests/codecs/*.py)) tests/cli/test_bench.py \
  tests/cli/test_calibrate.py tests/gan/test_image_codec.py tests/gan/fitting/test_core_layers.py tests/gossip/test_choco_gossip.py $(addprefix tests/distributed/test_,exchange.py exchange_processes.py)
TOOLS := PATH="$(CURDIR)/$(BIN):$$PATH" PYTHON=$(BIN)/python

test-ptx: .venv/installed  ## every case of the CUDA kernels on an interpreted GPU: three minutes; needs nvcc
	DANCE_PTX_WHOLE=1 $(BIN)/python -m pytest -n auto tests/codecs/test_ptx_faults.py tests/codecs/test_ptx.py

test-least: .venv/installed  ## a few tests with the least versions that pyproject.toml allows, but for torch
	OMP_NUM_THREADS=1 $(TOOLS) tests/least/run.sh

test-torch: .venv/installed  ## the README's snippet, the examples and a few tests with torch 2.6 and the newest
	$(TOOLS) tests/wheels/torch_versions.sh

test-sanitized: .venv/installed  ## the tests of the core under AddressSanitizer and UndefinedBehaviorSanitizer
	$(TOOLS) tests/sanitize/run.sh $(CORE_TESTS)

test-threads: .venv/installed  ## the thread pool under ThreadSanitizer
	$(TOOLS) tests/sanitize/threads.sh

coverage: .venv/installed  ## line coverage of the core, by file; fails below 95 % in the frame and the decoders
	$(PIP) gcovr==8.8
	$(TOOLS) tests/sanitize/coverage.sh $(CORE_TESTS)

SECONDS := 60
fuzz: .venv/installed  ## search for bytes that crash the core: SECONDS (60) for each target, with clang's libFuzzer
	$(TOOLS) tests/fuzz/run.sh $(SECONDS)

check-arm: .venv/installed  ## aarch64 under qemu-user: its bits equal those of this machine, and its instructions are within the targets
	$(TOOLS) tests/arm/check.sh

check-compilers: .venv/installed  ## builds by g++-11 and clang++-14, the oldest that are supported, give this compiler's bits
	$(TOOLS) tests/portability/bits.sh gcc-11 clang-14

# The files for clang-tidy. The bindings are compiled as one file, so it needs to be told their settings.
TIDY = $(shell git ls-files 'csrc/*.cpp')
lint: .venv/installed  ## check formats, types, layers and native code
	$(BIN)/ruff check . && $(BIN)/ruff format --check .
	$(BIN)/mypy && $(BIN)/mypy tests/typed_use.py
	$(BIN)/lint-imports
	$(BIN)/clang-format --dry-run --Werror $$(git ls-files 'csrc/*' 'cuda/*' 'tests/*.h' 'tests/*.cpp' ':!*.md')
	echo $(TIDY) | xargs -r -P 2 -n 1 $(BIN)/clang-tidy --quiet -p $$(ls -d build/cp*/ | head -1) \
	  --extra-arg=-isystem$$($(BIN)/python -c 'import pybind11; print(pybind11.get_include())') \
	  --extra-arg=-isystem$$($(BIN)/python -c 'import sysconfig; print(sysconfig.get_path("include"))') \
	  --extra-arg=-DDANCE_VERSION='""' --extra-arg=-DDANCE_CUDA_VERSION='""'

format:  ## rewrite sources in the project's format
	$(BIN)/ruff check --fix . ; $(BIN)/ruff format .
	$(BIN)/clang-format -i $$(git ls-files 'csrc/*' 'cuda/*' 'tests/*.h' 'tests/*.cpp' ':!*.md')

docs: .venv/installed  ## build the manual into build/docs; fails on warnings
	$(BIN)/python -m sphinx -q -E -W -c docs -d build/doctrees . build/docs

bench: .venv/installed  ## measure the kernels on this machine
	$(BIN)/dance bench

# The recipe brings its own tools, and does not use .venv.
wheels:  ## wheels for all versions of Python, with and without CUDA and for aarch64, and the source archive, each tried: an hour
	PYTHON=$(PYTHON) tests/wheels/run.sh

wheel:  ## a tried wheel for this Python: in dist/ for all GPUs if there is an nvcc; else, or with CUDA=OFF, in dist/cpu/
	PYTHON=$(PYTHON) PYTHONS=$$(command -v $(PYTHON)) tests/wheels/run.sh $(if $(filter ON,$(CUDA)),cuda,cpu)

gpu-check:  ## build, test, sanitize and measure on a machine with a GPU
	bash benchmarks/gpu_check.sh

freeze: .venv/installed  ## at a release: keep what it stores, and the programs of its manual, in tests/released
	$(BIN)/python -m tests.ci.gate
	$(BIN)/python tests/released/freeze.py
	git rev-parse HEAD > .ci/release

clean:  ## remove everything that was built
	rm -rf .venv build dist
