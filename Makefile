# make quickstart   set up .venv, then train three learners and kill one of them
# make test         add the test tools to .venv, then run the tests
# make soak         and those that take minutes, or look for what seldom happens
# make test-tpu     run the tests that compile for TPUs (0.7 GB more, no TPU)
# make docs         build the site, site/index.html, and check its links
# make lint         check style, formatting and types
# make clean        remove .venv and caches, never runs/
#
# PYTHON=python3.12   the interpreter of a new .venv (make clean to change it)
# VENV=DIR            where the environment is
# WORKDIR=DIR         where the quickstart writes
# ARGS="..."          more flags for the launcher, pytest or the lint script
# FAST=1              leave out tests that are slow or start processes

SHELL := bash
PYTHON ?= python3
VENV ?= .venv
WORKDIR ?= runs/quickstart
ARGS ?=

BIN := $(VENV)/bin
# Three on two cores: tests of live runs wait much of their time.
PYTEST := "$(BIN)/python" -m pytest -n 3
# Made last, so an interrupted install leaves none and is taken up again.
RUNTIME_STAMP := $(VENV)/.runtime
STAMP := $(VENV)/.installed
TPU_VENV := $(VENV)/tpu
SITE_PACKAGES := -c 'import sysconfig; print(sysconfig.get_path("purelib"))'

# Compiling every installed module takes longer than the install itself, and the
# quickstart imports few of them. Python compiles those on first use instead,
# and must be allowed to keep the result.
PIP_INSTALL := install --no-compile --progress-bar off \
  --disable-pip-version-check
unexport PYTHONDONTWRITEBYTECODE

# $(call install,ENVIRONMENT,REQUIREMENT) shows one line for each package.
install = set -o pipefail; \
  PYTHONWARNINGS="ignore:Editable installation" \
  "$(1)/bin/python" -m pip $(PIP_INSTALL) --editable '$(2)' | \
  sed -n -E 's/^(Collecting [^ ]+|Installing collected).*/  \1/p' || { \
  echo "The install failed (see above). make takes it up again." >&2; exit 1; }

.PHONY: help quickstart test soak test-tpu docs lint clean

help:
	@sed -n '/^# \{0,1\}/!q; s///p' Makefile

$(RUNTIME_STAMP): setup.py pyproject.toml
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
	  2>/dev/null || { \
	  echo "ddiloco needs Python 3.11 or newer, but $(PYTHON) is" \
	    "$$("$(PYTHON)" -c 'import platform as p; print(p.python_version())' \
	    2>/dev/null || echo "no Python that runs")." \
	    "Name another: make PYTHON=/path/to/python3.11" >&2; exit 1; }
	@"$(PYTHON)" -c 'import ensurepip, venv' 2>/dev/null || { \
	  echo "$(PYTHON) has no venv module." \
	    "On Debian or Ubuntu: apt-get install python3-venv" >&2; exit 1; }
	@echo "Installing into $(VENV): under a minute, 0.9 GB."
	@"$(PYTHON)" -m venv --without-pip "$(VENV)"
	@# A recent pip takes half the time of the one that comes with Python 3.11.
	@"$(PYTHON)" -m pip --python "$(BIN)/python" $(PIP_INSTALL) --quiet \
	  'pip>=25' >/dev/null 2>&1 || "$(BIN)/python" -m ensurepip --default-pip \
	  >/dev/null
	@$(call install,$(VENV),.)
	@touch "$@"

$(STAMP): $(RUNTIME_STAMP)
	@echo "Adding the test tools to $(VENV): a minute or two, 0.9 GB."
	@$(call install,$(VENV),.[test])
	@# Tests treat warnings as errors, including those of compiling a library.
	@# Some libraries ship files that are not meant to compile.
	@"$(BIN)/python" -m compileall -qq -j 0 \
	  "$$("$(BIN)/python" $(SITE_PACKAGES))" 2>/dev/null || true
	@touch "$@"

# libtpu changes what launch.plan does, so only the TPU tests may see it. It gets
# an environment of its own, which finds all other packages in $(VENV).
$(TPU_VENV)/.installed: $(STAMP)
	@echo "Installing libtpu into $(TPU_VENV): 0.7 GB."
	@"$(BIN)/python" -m venv --without-pip "$(TPU_VENV)"
	@"$(BIN)/python" $(SITE_PACKAGES) \
	  > "$$("$(TPU_VENV)/bin/python" $(SITE_PACKAGES))/shared.pth"
	@$(call install,$(TPU_VENV),.[tpu])
	@touch "$@"

quickstart: $(RUNTIME_STAMP)
	"$(BIN)/python" -m launch.local \
	  --config=experiments/quickstart/config.py --workdir="$(WORKDIR)" \
	  --faults="at round 250 kill learner 1 for 5s" $(ARGS)

# The environment is the one that tests/conftest.py sets.
test soak test-tpu: export JAX_PLATFORMS := cpu
test soak test-tpu: export PJRT_NPROC := 2
test: $(STAMP)
	$(PYTEST) --dist loadfile --no-loadscope-reorder \
	  -m "not soak$(if $(FAST), and not live and not slow)" $(ARGS)

soak: $(STAMP)
	$(PYTEST) --dist worksteal -m soak $(ARGS)

test-tpu: $(TPU_VENV)/.installed
	"$(TPU_VENV)/bin/python" -m pytest -m tpu --require-libtpu $(ARGS)

$(VENV)/.docs: $(STAMP)
	"$(BIN)/python" -m pip install --quiet --disable-pip-version-check \
	  --editable '.[docs]'
	@touch "$@"

docs: $(VENV)/.docs
	"$(BIN)/python" -m mkdocs build

lint: $(STAMP)
	"$(BIN)/python" -m tests.lint $(ARGS)

clean:
	rm -rf "$(VENV)" build dist site *.egg-info \
	  .hypothesis .mypy_cache .pytest_cache .ruff_cache
	find ddiloco launch experiments tests -name __pycache__ -prune \
	  -exec rm -rf {} + 2>/dev/null || true
