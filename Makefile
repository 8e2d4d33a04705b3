# make quickstart   set up .venv, then train three learners and kill one of them
# make test         add the test tools to .venv, then run the tests
# make test-slow    run the slower tests, which CI also runs for every change
# make soak         run the tests that take minutes, or look for rare faults
# make long         run everything that CI leaves to its schedule
# make test-laptop  run the main commands as on macOS, or on macOS itself
# make test-torch   compare models with transformers (installs PyTorch)
# make test-tpu     run the tests that compile for TPUs (0.7 GB more, no TPU)
# make test-gpu     compile a small learner for GPUs (0.6 GB more, no GPU)
# make test-cudnn   compile the large models for GPUs (2.4 GB more, and conda)
# make test-lowest  test with the lowest versions that setup.py allows
# make test-s3      test against a real S3 server (needs micromamba or conda)
# make test-gcloud  test the launcher with the real gcloud (likewise; Linux)
# make docs         build the site, site/index.html, and check its links
# make lint         check style, formatting and types
# make lock         renew requirements.lock with the newest versions
# make clean        remove .venv and caches, never runs/
#
# PYTHON=PATH         the interpreter of a new .venv (make clean to change it)
# VENV=DIR            where the environment is
# WORKDIR=DIR         where the quickstart writes
# ARGS="..."          more flags for the launcher, pytest or the lint script
# FAST=1              leave out tests that start processes
# ONLY="not live"     the pytest markers that `make soak` selects
# LOCK=               install the newest versions instead of the locked ones

SHELL := bash
# Grain and Ray have no builds for a later Python yet.
VERSION := $(shell cat .python-version)
IS_RIGHT := -V 2>/dev/null | grep -qF 'Python $(VERSION).'
PYTHON ?= $(shell python$(VERSION) $(IS_RIGHT) && echo python$(VERSION) || \
  echo python3)
VENV ?= .venv
WORKDIR ?= runs/quickstart
ARGS ?=
ONLY :=
export LOCK := requirements.lock

BIN := $(VENV)/bin
# Two workers keep two cores busy, and a third would starve the live runs.
PYTEST := "$(BIN)/python" -m pytest -n 2
# Only a test that runs in a worker is named if it hangs or crashes.
ONE_BY_ONE := -n 1
BY_FILE := --dist loadfile --no-loadscope-reorder
# Made last, so an interrupted install leaves none and is taken up again.
RUNTIME_STAMP := $(VENV)/.runtime
STAMP := $(VENV)/.installed
SITE_PACKAGES := -c 'import sysconfig; print(sysconfig.get_path("purelib"))'

# Modules are compiled on first use, and Python must be able to keep the result.
unexport PYTHONDONTWRITEBYTECODE

LOCKED_EXTRAS := cuda docs gcs parquet ray safetensors test vqa wandb

.PHONY: help quickstart test soak long test-tpu test-torch test-s3 test-gcloud
.PHONY: test-slow test-gpu test-cudnn test-lowest test-laptop
.PHONY: docs lint lock clean

help:
	@sed -n '/^# \{0,1\}/!q; s///p' Makefile

$(RUNTIME_STAMP): setup.py pyproject.toml $(LOCK)
	@"$(PYTHON)" $(IS_RIGHT) || { \
	  echo "ddiloco needs Python $(VERSION), but $(PYTHON) is" \
	    "$$("$(PYTHON)" -c 'import platform as p; print(p.python_version())' \
	    2>/dev/null || echo "no Python that runs")." \
	    "Install one (on a Mac: brew install python@$(VERSION))," \
	    "or name it: make PYTHON=/path/to/python$(VERSION)" >&2; exit 1; }
	@"$(PYTHON)" -c 'import ensurepip, venv' 2>/dev/null || { \
	  echo "$(PYTHON) has no venv module." \
	    "On Debian or Ubuntu: apt-get install python3-venv" >&2; exit 1; }
	@echo "Installing into $(VENV): under a minute, 0.9 GB."
	@"$(PYTHON)" -m venv "$(VENV)"
	@.ci/install "$(VENV)" --upgrade pip
	@.ci/install "$(VENV)" --editable .
	@touch "$@"

$(STAMP): $(RUNTIME_STAMP)
	@echo "Adding the test tools to $(VENV): a minute or two, 0.9 GB."
	@.ci/install "$(VENV)" --editable '.[test]'
	@# Tests treat warnings as errors, including those of compiling a library.
	@# Some libraries ship files that are not meant to compile.
	@"$(BIN)/python" -m compileall -qq -j 0 \
	  "$$("$(BIN)/python" $(SITE_PACKAGES))" 2>/dev/null || true
	@touch "$@"

$(VENV)/.pytest: $(RUNTIME_STAMP)
	@.ci/install "$(VENV)" hypothesis pytest pytest-xdist
	@touch "$@"

$(VENV)/.extra-%: $(STAMP)
	@.ci/install "$(VENV)" --editable '.[$*]'
	@touch "$@"

# These are exact, because the lock leaves them out.
TESTED_WITH_torch := torch==2.16.0 lightning==2.6.6 trl==1.21.1

# libtpu changes what `ddiloco plan` does, and PyTorch what transformers does, so
# only their own tests may see them. Each gets an environment of its own, which
# finds all other packages in $(VENV).
$(VENV)/tpu/.installed $(VENV)/torch/.installed: $(VENV)/%/.installed: $(STAMP)
	@echo "Installing the extra $* into $(@D)."
	@"$(BIN)/python" -m venv --without-pip "$(@D)"
	@"$(BIN)/python" $(SITE_PACKAGES) \
	  > "$$("$(@D)/bin/python" $(SITE_PACKAGES))/shared.pth"
	@.ci/install "$(@D)" --editable '.[$*]' $(TESTED_WITH_$*)
	@touch "$@"

# JAX's CUDA plugin changes what `ddiloco plan` does too. It compiles without
# the CUDA libraries, so they are left out.
$(VENV)/gpu/.installed: $(VENV)/.pytest
	@echo "Installing JAX's CUDA plugin into $(@D): 0.6 GB."
	@"$(BIN)/python" -m venv --without-pip "$(@D)"
	@"$(BIN)/python" $(SITE_PACKAGES) \
	  > "$$("$(@D)/bin/python" $(SITE_PACKAGES))/shared.pth"
	@.ci/install "$(@D)" --no-deps --editable . \
	  jax-cuda12-pjrt jax-cuda12-plugin nvidia-cuda-nvcc-cu12
	@touch "$@"

# cuDNN needs the driver's library, and its locked release refuses absent GPUs.
$(VENV)/gpu/.cudnn: $(VENV)/gpu/.installed
	@LOCK='' .ci/install "$(@D)" --no-deps nvidia-cudnn-cu12==9.26.1.1 \
	  nvidia-cublas-cu12==12.9.3.13 nvidia-cuda-nvrtc-cu12==12.9.86
	@.ci/install-conda "$(abspath $(@D))/driver" cuda-compat=12.9.1
	@touch "$@"

# Two benchmarks compare with torchft, which has no build for a later Python.
# It imports the LoggingHandler that opentelemetry-sdk 1.40 has removed.
.venv/torchft:
	python3.13 -m venv "$@"
	"$@/bin/python" -m pip install --quiet torchft-nightly \
	  'opentelemetry-sdk<1.40' $(filter torch==%,$(TESTED_WITH_torch)) \
	  msgspec numpy || { rm -r "$@"; exit 1; }

# The tests pass flags of this release to the server.
SEAWEEDFS := $(VENV)/seaweedfs
$(SEAWEEDFS)/bin/weed: | $(STAMP)
	@.ci/install-conda "$(abspath $(SEAWEEDFS))" seaweedfs=4.18

# The tests compare the flags and messages of this release with their records.
GCLOUD := $(VENV)/gcloud
$(GCLOUD)/bin/gcloud: | $(STAMP)
	@.ci/install-conda "$(abspath $(GCLOUD))" google-cloud-sdk=588

# The kill is left out if the run ends before round 250, or has only one learner.
QUICKSTART_KILL = $(shell printf '%s\n' $(ARGS) | awk -F= ' \
  /stop\.rounds=/ && $$2 > 0 && $$2 <= 250 || \
  /stop\.tokens=/ && $$2 > 0 && $$2 <= 400000 || \
  /learners\.count=1$$/ || /data_parallel/ { is_small = 1 } \
  END { if (!is_small) print "at round 250 kill learner 1 for 5s" }')
quickstart: $(RUNTIME_STAMP)
	"$(BIN)/python" -m ddiloco local \
	  --config=experiments/quickstart/config.py --workdir="$(WORKDIR)" \
	  --faults="$(QUICKSTART_KILL)" $(ARGS)

# The environment is the one that tests/conftest.py sets.
test test-slow soak test-tpu test-torch test-s3: export JAX_PLATFORMS := cpu
test test-slow soak test-tpu test-torch test-s3: export PJRT_NPROC := 2
test: $(STAMP)
	$(PYTEST) $(BY_FILE) \
	  -m "not soak and not slow$(if $(FAST), and not live)" $(ARGS)

# pytest exits with 5 if ARGS selects no test, which only one of the two may do.
test-slow: $(STAMP)
	$(PYTEST) $(BY_FILE) -m "slow and not soak and not alone" $(ARGS); \
	  first=$$?; [ $$first != 2 ] || exit 2; \
	  $(PYTEST) $(ONE_BY_ONE) -m alone $(ARGS); [[ $$first$$? =~ ^(00|05|50)$$ ]]

soak: $(STAMP)
	$(PYTEST) --dist worksteal \
	  -m "soak and not torch$(if $(ONLY), and ($(ONLY)))" $(ARGS)

test-laptop: $(VENV)/.pytest
	"$(BIN)/python" -m pytest $(ONE_BY_ONE) tests/laptop $(ARGS)

long:
	.ci/run long

test-tpu: $(VENV)/tpu/.installed
	"$(VENV)/tpu/bin/python" -m pytest $(ONE_BY_ONE) -m tpu --require-libtpu \
	  $(ARGS)

test-gpu: $(VENV)/gpu/.installed
	"$(VENV)/gpu/bin/python" -m pytest -n 2 --dist worksteal -m "not soak" \
	  --require-cuda tests/gpus $(ARGS)

test-cudnn: $(VENV)/gpu/.cudnn
	LD_LIBRARY_PATH="$(abspath $(VENV))/gpu/driver/cuda-compat" \
	  "$(VENV)/gpu/bin/python" -m pytest -n 2 --dist worksteal -m soak \
	  --require-cuda tests/gpus $(ARGS)

# These use every library whose bound is below its locked version.
LOWEST_TESTS := tests/live/live_run_test.py::test_a_run_completes_and_resumes \
  tests/loop/join_test.py tests/algo tests/lm/weights \
  tests/lm/text/hub_test.py tests/lm/text/formats_test.py tests/lm/tokens \
  tests/lm/tokenizer_test.py tests/launch/config_files_test.py tests/report
test-lowest: $(RUNTIME_STAMP)
	"$(BIN)/python" .ci/lowest > "$(VENV)/lowest.lock"
	"$(BIN)/python" -m venv "$(VENV)/lowest"
	@# If the bounds conflict, .ci/install would take the newest versions.
	"$(VENV)/lowest/bin/python" -m pip install --quiet --no-compile \
	  --constraint "$(VENV)/lowest.lock" \
	  --editable '.[gcs,parquet,safetensors]' hypothesis pytest pytest-xdist \
	  flask flask-cors gcp-storage-emulator 'moto[s3]'
	"$(VENV)/lowest/bin/python" -m pip check
	"$(VENV)/lowest/bin/python" -m pytest -n 2 $(BY_FILE) -m "not soak" \
	  -W default $(LOWEST_TESTS) $(ARGS)

# XLA compiles as it does for users, because its unoptimized sums round more.
test-torch: export TEST_XLA_FLAGS :=
test-torch: $(VENV)/torch/.installed
	"$(VENV)/torch/bin/python" -c 'import torch'
	"$(VENV)/torch/bin/python" -m pytest $(ONE_BY_ONE) -m torch $(ARGS)

test-s3: $(STAMP) $(SEAWEEDFS)/bin/weed
	TEST_SEAWEEDFS="$(abspath $(SEAWEEDFS))/bin/weed" "$(BIN)/python" -m pytest \
	  $(ONE_BY_ONE) -k "s3 and not slow_link and not in_memory" \
	  tests/store/exchange_test.py tests/store/store_check_test.py \
	  tests/store/bulk_test.py tests/store/large_s3_test.py \
	  tests/store/two_machines_test.py tests/experiments/jobs/bucket_test.py \
	  tests/store/servers_test.py tests/store/other_stores_test.py \
	  tests/cluster/machines_live_test.py \
	  $(ARGS)

# The new network namespace has only loopback, so gcloud cannot reach Google.
test-gcloud: $(STAMP) $(GCLOUD)/bin/gcloud
	TEST_GCLOUD="$(abspath $(GCLOUD))" unshare --map-root-user --net \
	  sh -c 'ip link set lo up && exec "$$@"' sh \
	  $(PYTEST) --dist worksteal tests/cluster/gcloud/real $(ARGS)

docs: $(VENV)/.extra-docs
	"$(BIN)/python" -m mkdocs build

lint: $(STAMP)
	"$(BIN)/python" -m tests.lint $(ARGS)

lock:
	@[ -x "$(BIN)/python" ] || "$(PYTHON)" -m venv "$(VENV)"
	@.ci/install "$(VENV)" uv
	"$(BIN)/uv" pip compile setup.py .ci/tools.in $(LOCKED_EXTRAS:%=--extra=%) \
	  --universal --python-version=$(VERSION) --no-annotate --quiet \
	  --custom-compile-command="make lock" --output-file=requirements.lock \
	  $(or $(ARGS),--upgrade)

clean:
	rm -rf "$(VENV)" build dist site *.egg-info \
	  .hypothesis .mypy_cache .pytest_cache .ruff_cache
	find ddiloco launch experiments tests -name __pycache__ -prune \
	  -exec rm -rf {} + 2>/dev/null || true
