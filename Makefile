# The first target that needs it creates the virtual environment. The machine only needs Python, pip and make.

PYTHON ?= python3
# With it, each of the hundreds of processes that the tests start would compile the package anew: a second of CPU time.
unexport PYTHONDONTWRITEBYTECODE

VENV := .venv
BIN := $(VENV)/bin
DEMO_READY := $(VENV)/.ready-demo
READY := $(VENV)/.ready
BENCH_READY := $(VENV)/.ready-bench
FRAMEWORKS_READY := $(VENV)/.ready-frameworks
DOCS_READY := $(VENV)/.ready-docs
MINIO := $(VENV)/minio
CUDA_VENV := .venv-cuda
GPU_READY := $(CUDA_VENV)/.ready-gpu
CUDA_READY := $(CUDA_VENV)/.ready
# Runs a command as on a machine with the given number of GPUs, which are simulated.
WORKSTATION := $(CUDA_VENV)/bin/python -m tests.cuda.workstation

# Compiling the modules that nothing imports would take minutes.
INSTALLATION := $(BIN)/pip install --disable-pip-version-check --no-compile -c constraints.txt
CUDA_INSTALLATION := $(CUDA_VENV)/bin/pip install --disable-pip-version-check --no-compile -c $(CUDA_VENV)/constraints.txt

# Test files run in parallel, in the order of tests/conftest.py, which lets them share clusters.
# After the crash of a test process, pytest-xdist 3.8 would start another process, and then wait forever.
BY_FILE := --dist loadfile --no-loadscope-reorder --max-worker-restart=0 --durations=10
# At most two clusters run at a time.
PARALLEL := -n 2 $(BY_FILE)
PYTEST := $(BIN)/pytest $(PARALLEL)
# The unit tests get a process for each core, up to eight, because each process collects all tests and imports torch.
# pytest-xdist's `-n auto` ignores the affinity if psutil is installed, and nproc obeys OMP_NUM_THREADS.
CORES ?= $(shell env -u OMP_NUM_THREADS nproc)
UNIT_PYTEST = $(BIN)/pytest -n $(CORES) --maxprocesses=8 $(BY_FILE)
# Each target runs its tests of the first tier. With NIGHTLY=1, the target also runs its tests with the mark `nightly`.
TIER := $(if $(NIGHTLY),(nightly or not nightly),not nightly)
# tests/gpu has few files with long tests, so its tests are distributed one by one. On real GPUs, both tiers run.
GPU_PYTEST := $(CUDA_VENV)/bin/pytest --dist load --maxschedchunk=1 --max-worker-restart=0 tests/gpu

.PHONY: help demo examples test test-slow test-integration test-all test-hosts test-slurm slurm-packages test-s3 test-cuda test-gpu install-gpu-tests test-beside-gpus soak test-frameworks matrix bench bench-gpu lint types docs test-dist clean

help:
	@sed -n 's/^\([a-z0-9-]*\):.*## /\1\t/p' Makefile | expand -t 19

# Updated when one of these files has changed, or after a failed installation.
$(DEMO_READY): pyproject.toml constraints.txt
	@echo "Installing torch, Ray and raylaunch into $(VENV). This takes a few minutes, and only happens once."
	$(PYTHON) -m venv $(VENV)
	$(INSTALLATION) -e ".[examples,report]"
	@touch $@

$(READY): $(DEMO_READY)
	@echo "Installing the tools for the tests into $(VENV)."
	$(INSTALLATION) -e ".[test,dev,examples,report]"
	@touch $@

# Ray Train, which the benchmarks compare with, and the libraries of their LoRA project.
$(BENCH_READY): $(READY)
	$(BIN)/pip install -q --disable-pip-version-check -c constraints.txt -e ".[bench]"
	@touch $@

# The training libraries for `make test-frameworks`. The other tests don't need them.
$(FRAMEWORKS_READY): $(READY)
	$(INSTALLATION) -q -e ".[test-frameworks]"
	@touch $@

# What builds the site from docs/.
$(DOCS_READY): $(READY)
	$(INSTALLATION) -q -e ".[docs]"
	@touch $@

# torch's CUDA build, about 6 GB, in an environment of its own. An extra pins its release, instead of constraints.txt.
$(GPU_READY): pyproject.toml constraints.txt
	@echo "Installing torch's CUDA build into $(CUDA_VENV). This takes 6 GB and a few minutes, and only happens once."
	$(PYTHON) -m venv $(CUDA_VENV)
	grep -v '^torch==' constraints.txt > $(CUDA_VENV)/constraints.txt
	$(CUDA_INSTALLATION) -e ".[torch-cuda,test-gpu]"
	@touch $@

# The headers for the simulated GPUs, and the libraries that train on them. tests/gpu doesn't need them.
# The import compiles the large libraries once. Otherwise all ranks of the first tests would do that at the same time.
$(CUDA_READY): $(GPU_READY)
	$(CUDA_INSTALLATION) -q -e ".[torch-cuda,test,test-cuda]"
	$(CUDA_VENV)/bin/python -c "import tests.gpu.mixed_precision; from transformers import LlamaForCausalLM, Trainer"
	@touch $@

demo: $(DEMO_READY)  ## a training run on a local cluster loses a rank, loses a node and gains a node
	$(BIN)/python examples/demo.py

# A part of test-all.
examples: $(READY)
	$(BIN)/python examples/hello_ranks.py
	$(BIN)/python examples/resume_function.py
	$(BIN)/python examples/distutils_helpers.py
	$(BIN)/python examples/health_check.py
	folder=$$(mktemp -d) && $(BIN)/raylaunch run --standalone --nproc-per-node=2 --no-use-gpu --max-restarts=3 \
		examples/plain_torchrun_script.py $$folder/digits.pt && rm -r $$folder
	folder=$$(mktemp -d) && cd $$folder && $(CURDIR)/$(BIN)/raylaunch run --standalone --nproc-per-node=2 --no-use-gpu \
		$(CURDIR)/examples/resume_script.py && rm -r $$folder
	$(BIN)/python examples/elastic_launcher.py
	$(BIN)/python examples/elastic_launcher.py --eager
	$(BIN)/python examples/hangs_and_drains.py

test: $(READY)  ## the integration tests of the specification, and the quick unit tests
	$(UNIT_PYTEST) -m "(spec or not (integration or slow)) and not frameworks and $(TIER)"

test-slow: $(READY)  ## the other unit tests, most of which start processes
	$(UNIT_PYTEST) -m "slow and not integration and not frameworks and $(TIER)"

test-integration: $(READY)  ## the other tests on a local cluster: each kind of failure once
	$(PYTEST) -m "integration and not spec and not frameworks and $(TIER)"

test-all:  ## both tiers of all tests, and the examples: needs root, gcc and micromamba, over three hours on 2 cores
	$(MAKE) --keep-going NIGHTLY=1 test test-slow test-integration test-dist test-hosts test-slurm test-s3 test-cuda test-beside-gpus demo examples test-frameworks
	$(BIN)/python -m benchmarks.scale --nodes 10 --json

# One of these tests measures how long a recovery takes, so nothing else may run beside them.
test-hosts: $(READY)  ## tests on several hosts, simulated by network namespaces: needs root
	$(BIN)/pytest -m "$(TIER)" --durations=10 tests/hosts

test-slurm: $(READY) slurm-packages  ## jobs on a real Slurm with two nodes in network namespaces: needs root
	$(BIN)/pytest -m "$(TIER)" --durations=10 tests/slurm

# Only CI sets INSTALL_PACKAGES, because a contributor may not want these daemons installed without being asked.
SLURM_INSTALLATION := apt-get install -qq --no-install-recommends slurmctld slurmd slurm-client munge iproute2
slurm-packages:
	@if command -v slurmctld >/dev/null && command -v slurmd >/dev/null && command -v munged >/dev/null; then :; \
	elif [ -n "$(INSTALL_PACKAGES)" ]; then apt-get update -qq && DEBIAN_FRONTEND=noninteractive $(SLURM_INSTALLATION); \
	else echo "Slurm is missing. On Debian or Ubuntu, run: $(SLURM_INSTALLATION)"; exit 1; fi

# The tests start and kill their own servers on loopback. All of them are in the nightly tier.
test-s3: $(READY) $(MINIO)/bin/minio  ## checkpoints on a real S3 server, MinIO, through kills and outages: needs micromamba
	PATH="$(abspath $(MINIO))/bin:$$PATH" $(BIN)/pytest --durations=10 tests/s3

$(MINIO)/bin/minio: | $(READY)
	micromamba create --quiet --yes --prefix $(abspath $(MINIO)) --override-channels --channel conda-forge minio-server=2025.01.20

test-cuda: $(CUDA_READY)  ## torch's CUDA build on simulated GPUs: needs gcc and 6 GB of disk
	$(CUDA_VENV)/bin/pytest $(PARALLEL) -m "$(TIER)" tests/cuda
	env -u CUDA_VISIBLE_DEVICES $(WORKSTATION) 1 $(GPU_PYTEST) -n 2 -m "$(TIER)" --durations=10
	$(if $(NIGHTLY),env -u CUDA_VISIBLE_DEVICES $(WORKSTATION) 2 $(GPU_PYTEST) -n 2 --durations=10)

# The GPUs and their driver are checked first, so that a machine that can't run the tests needn't install 6 GB.
test-gpu:  ## train, kill and resume with NCCL on a real GPU, and print a table for a bug report
	@$(PYTHON) tests/gpu/devices.py
	@$(MAKE) --no-print-directory --silent $(GPU_READY)
	$(GPU_PYTEST) -n auto

install-gpu-tests: $(GPU_READY)  ## only install what test-gpu needs, for example on a login node without GPUs

# A part of test-all. These targets run in the CUDA environment instead of their own.
WITH_CUDA_BUILD := BIN=$(CUDA_VENV)/bin NIGHTLY= --old-file=$(READY) --old-file=$(DEMO_READY)
test-beside-gpus: $(CUDA_READY)
	env -u CUDA_VISIBLE_DEVICES $(WORKSTATION) 1 $(MAKE) $(WITH_CUDA_BUILD) examples
	env -u CUDA_VISIBLE_DEVICES $(WORKSTATION) 2 $(MAKE) $(WITH_CUDA_BUILD) test test-slow
	CUDA_VISIBLE_DEVICES=5,3 $(WORKSTATION) 8 $(MAKE) $(WITH_CUDA_BUILD) demo

SCHEDULES ?= 1000000
soak: $(READY)  ## a million new schedules for the coordinator; SCHEDULES=100000 takes about 10 minutes on 2 cores
	$(BIN)/python -m tests.simulator $(SCHEDULES)

test-frameworks: $(FRAMEWORKS_READY)  ## training with Trainer and Lightning; NIGHTLY=1 adds Accelerate, DeepSpeed, trackers, Ray Data and more
	$(PYTEST) -m "frameworks and $(TIER)"

matrix:  ## the demo and some tests on every supported Python, with old and new releases of the libraries: about 40 minutes for each row, downloads gigabytes
	$(PYTHON) -m tests.matrix

bench: $(BENCH_READY)  ## compare raylaunch with torchrun, Ray Train and mp.spawn, and rewrite the tables: about 100 minutes on 2 idle cores
	$(BIN)/python -m benchmarks.bench --write

# Only a real GPU's figures may replace the table. Elsewhere, the benchmark trains a tiny model, and only prints.
bench-gpu: $(GPU_READY)  ## launches, recoveries and snapshots of a Llama with 13 GB of state on one GPU
	$(CUDA_VENV)/bin/python -m benchmarks.gpu $$($(PYTHON) tests/gpu/devices.py 2>/dev/null && echo --write)

lint: $(READY)  ## style, formatting, import rules and spelling
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/lint-imports
	$(BIN)/codespell

types: $(READY)  ## mypy in strict mode: the package, the types that users see, the examples and the benchmarks
	$(BIN)/mypy raylaunch
	$(BIN)/mypy examples docs benchmarks tests/public_types.py

docs: $(DOCS_READY)  ## the documentation as a site in build/docs; warnings are errors
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going docs build/docs

# `build` makes the wheel from the source archive, so the wheel also shows that the archive is complete.
test-dist: $(READY)  ## build the wheel in dist/, run an example from it, and resolve the pins for other Pythons
	rm -f dist/raylaunch-*
	$(BIN)/python -m build --quiet
	$(BIN)/pytest -m "$(TIER)" tests/release

clean:  ## remove the virtual environments, caches and build outputs
	rm -rf $(VENV) $(CUDA_VENV) .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache build dist
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
