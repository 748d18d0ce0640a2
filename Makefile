# Needs Linux on x86-64, CPython 3.11 to 3.13 with its headers (python3-dev), make and g++.
# Works with and without a GPU. See docs/installation.md.
# PYTHON is the first one that starts and can create an environment: pyenv has commands for versions that are not active.
IS_SUPPORTED := import ensurepip, sys; sys.exit(not (3, 11) <= sys.version_info < (3, 14))
PYTHON ?= $(shell for python in python3.11 python3.12 python3.13 python3; do \
	$$python -c '$(IS_SUPPORTED)' >/dev/null 2>&1 && echo $$python && break; done)
VENV := .venv
BIN := $(VENV)/bin
# The GPU packages have CUDA 13, which needs driver 580 and compute capability 7.5.
DEVICE := $(shell nvidia-smi --query-gpu=driver_version,compute_cap --format=csv,noheader 2>/dev/null | \
	awk -F, 'NR == 1 { works = $$1 + 0 >= 580 && $$2 + 0 >= 7.5 } END { print works ? "gpu" : "cpu" }')
LOCK := requirements/$(DEVICE).lock
DOWNLOAD := $(if $(filter gpu,$(DEVICE)),4.5,1.4) GB
UV := uv==0.13.9
STAMP := $(VENV)/.ready
DEV_STAMP := $(VENV)/.ready-dev
CUDA_VENV := .venv-cuda
RAY_DIR := .venv-ray
RAY_VERSIONS := 2.58.0 2.61.0
DOCS_VENV := website/.venv
DOCS_STAMP := $(DOCS_VENV)/.ready
TORCH_INDEX ?= https://download.pytorch.org/whl/cpu
PIP_INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check --no-deps
# Installs the packages of a file. uv needs seconds. --no-config disables the overrides in pyproject.toml, which would
# replace versions of the file. uv does not read pip's configuration, so if it fails, pip installs them in minutes.
install_file = $(BIN)/uv pip install --no-config --compile-bytecode --python $(BIN)/python --no-deps -r $(1) || \
	$(PIP_INSTALL) -r $(1)
require_python = [ -n "$(PYTHON)" ] || { echo "Found no CPython 3.11 to 3.13 with the module venv." \
	"Install one, or give its path: make $(1) PYTHON=/path/to/python3.11"; exit 1; }
# Tests start Python hundreds of times, and each start would compile raylm again if it could not write bytecode.
PYTEST := env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m pytest
PARALLEL := -n 2 --dist loadgroup --no-loadscope-reorder --max-worker-restart=0

.PHONY: setup setup-dev flash-attn quickstart test test-integration test-slow test-gpu test-cuda-build \
	test-ray-versions lint docs bench bench-gpu lock clean

setup: $(STAMP)

setup-dev: $(DEV_STAMP)

# The CPU build of PyTorch is installed separately, because only it needs the extra index. DeepSpeed is last, so that its
# setup.py sees PyTorch. Nothing is compiled, so it need not look for nvcc.
$(STAMP): $(LOCK) pyproject.toml
	@[ "$$(uname -sm)" = "Linux x86_64" ] || { echo "The lock files are for Linux on x86-64, but this machine is" \
		"$$(uname -sm). See docs/installation.md."; exit 1; }
	@[ -x $(BIN)/pip ] || $(call require_python,setup)
	@[ $(DEVICE) = gpu ] || ! command -v nvidia-smi >/dev/null || echo "Installing the CPU packages. To use a GPU, you" \
		"need a T4 or newer, and NVIDIA driver 580 or later (see nvidia-smi)."
	@echo "Installing PyTorch (step 1 of 3). All steps together download about $(DOWNLOAD)."
	@[ -x $(BIN)/pip ] || $(PYTHON) -m venv $(VENV)
	@for torch in $$(grep '^torch==.*+cpu' $(LOCK)); do \
		$(BIN)/pip install --disable-pip-version-check --no-deps --retries 1 \
			--extra-index-url $(TORCH_INDEX) "$$torch"; done
	@echo "Installing Ray, vLLM and all other packages (step 2 of 3)"
	@$(PIP_INSTALL) $(UV)
	@grep -v '^deepspeed==' $(LOCK) > $(VENV)/wheels.txt
	@$(call install_file,$(VENV)/wheels.txt)
	@echo "Installing DeepSpeed and raylm (step 3 of 3)"
	@DS_IGNORE_CUDA_DETECTION=1 $(PIP_INSTALL) --no-build-isolation "$$(grep '^deepspeed==' $(LOCK))"
	@$(PIP_INSTALL) --editable .
	@touch $(STAMP)
	@echo "raylm is installed. To use its commands in this shell: source $(VENV)/bin/activate"

$(DEV_STAMP): $(STAMP) requirements/dev.lock
	@echo "Installing the tools for development"
	@$(call install_file,requirements/dev.lock)
	@touch $(DEV_STAMP)

# PyTorch looks for ninja in PATH, and would compile one file at a time without it.
flash-attn: setup
	@! grep -q '^torch==.*+cpu' $(LOCK) || { echo "flash-attn needs an NVIDIA GPU, but this installation is for CPUs."; exit 1; }
	PATH="$(abspath $(BIN)):$$PATH" MAX_JOBS=$${MAX_JOBS:-4} \
		$(BIN)/pip install --disable-pip-version-check --no-deps --no-build-isolation \
		$(shell grep -o 'flash-attn==[^"]*' pyproject.toml)

quickstart: setup
	@$(BIN)/python examples/quickstart.py

test: setup-dev
	$(PYTEST) --suite fast $(PARALLEL) $(ARGS)

test-integration: setup-dev
	$(PYTEST) --suite integration $(PARALLEL) $(ARGS)

test-slow: setup-dev
	$(PYTEST) --suite slow $(PARALLEL) $(ARGS)

# Two processes, because the first keeps GPU memory that vLLM needs in the second.
test-gpu: setup-dev
	$(PYTEST) --suite gpu tests/gpu $(ARGS); status=$$?; $(PYTEST) --suite gpu tests/e2e/test_chain.py tests/integration/test_sweeps.py $(ARGS) && exit $$status

# Needs no GPU, but 10 GB of disk for the GPU packages. To run the fast tests with them: make test VENV=.venv-cuda DEVICE=gpu
test-cuda-build:
	$(MAKE) setup-dev VENV=$(CUDA_VENV) DEVICE=gpu
	env -u PYTHONDONTWRITEBYTECODE $(CUDA_VENV)/bin/python -m pytest --suite cuda_build tests/cuda_build $(ARGS)

# Each Ray is installed in its own folder, which PYTHONPATH puts ahead of the locked version.
RAY_TESTS := tests/test_ray_versions.py \
	'tests/e2e/test_chain.py::test_a_server_generates_what_zero_3_has_trained[cpu]' \
	tests/tuning/test_sweep.py::test_a_sweep_with_a_failing_and_a_lagging_trial_keeps_the_best_model \
	tests/serving/test_upgrades.py::test_an_upgrade_under_load_loses_no_request
test-ray-versions: setup-dev $(RAY_VERSIONS:%=$(RAY_DIR)/%/.ready)
	for version in $(RAY_VERSIONS); do echo "Testing with Ray $$version"; \
		PYTHONPATH="$(abspath $(RAY_DIR))/$$version" RAYLM_TEST_RAY_VERSION=$$version \
		$(PYTEST) $(RAY_TESTS) $(PARALLEL) $(ARGS) || exit 1; done

$(RAY_DIR)/%/.ready: $(STAMP)
	$(PIP_INSTALL) --upgrade --target $(@D) ray==$*
	@touch $@

lint: setup-dev
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/python -m tests.import_cycles
	$(BIN)/mypy

$(DOCS_STAMP): requirements/docs.lock
	@[ -x $(DOCS_VENV)/bin/pip ] || $(call require_python,docs)
	@echo "Installing the tools for the documentation"
	@[ -x $(DOCS_VENV)/bin/pip ] || $(PYTHON) -m venv $(DOCS_VENV)
	@$(DOCS_VENV)/bin/pip install --quiet --disable-pip-version-check --no-deps --no-compile -r $<
	@touch $@

# Without --clean, Zensical would keep the Python API of its cache after a docstring has changed.
docs: $(DOCS_STAMP)
	$(DOCS_VENV)/bin/python website/pages.py
	$(DOCS_VENV)/bin/zensical build --config-file website/zensical.toml --clean --strict
	@echo "To read the site at http://127.0.0.1:8400: python3 -m http.server -b 127.0.0.1 -d website/build/site 8400"

bench: setup-dev
	$(BIN)/python benchmarks/measure.py $(ARGS)

bench-gpu: setup-dev
	$(BIN)/python benchmarks/gpu/targets.py $(ARGS); status=$$?; $(BIN)/python benchmarks/gpu/first.py $(ARGS) && exit $$status

# Updates the lock files from pyproject.toml, and keeps their versions where possible. Needs uv. Without access to
# PyTorch's index, UV_FIND_LINKS can name a folder with the CPU build of PyTorch. cpu.lock omits PyTorch's other
# packages, so that this one file is enough. dev.lock has the packages that development adds, on both devices.
# docs.lock is independent of the others.
UV_FIND_LINKS ?= $(TORCH_INDEX)/torch/
RESOLVED := requirements/resolved.tmp
COMPILE := env -u UV_FIND_LINKS uv pip compile pyproject.toml --quiet --no-sources --no-header --no-annotate \
	--python-version 3.11 --python-platform x86_64-manylinux_2_28 --extra harness --extra quantization --extra tracking
COMPILE_CPU := printf '%s\n' torchaudio torchcodec torchvision | \
	$(COMPILE) --extra cpu --excludes /dev/stdin --find-links $(UV_FIND_LINKS)
lock:
	cat requirements/cpu.lock requirements/dev.lock > $(RESOLVED)
	$(COMPILE_CPU) --extra dev --output-file $(RESOLVED)
	$(COMPILE_CPU) --constraints $(RESOLVED) --output-file requirements/cpu.lock
	grep -vxFf requirements/cpu.lock $(RESOLVED) > requirements/dev.lock
	grep -hv '^torch==' requirements/cpu.lock requirements/gpu.lock | awk -F== '!seen[$$1]++' > $(RESOLVED)
	$(COMPILE) --extra gpu --constraints requirements/dev.lock --output-file $(RESOLVED)
	mv $(RESOLVED) requirements/gpu.lock
	env -u UV_FIND_LINKS uv pip compile --group docs --quiet --no-sources --no-header --no-annotate \
		--python-version 3.11 --output-file requirements/docs.lock

clean:
	rm -rf $(VENV) $(CUDA_VENV) $(RAY_DIR) runs .pytest_cache .ruff_cache .mypy_cache $(DOCS_VENV) website/build website/.cache
