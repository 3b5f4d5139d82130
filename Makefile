# Each command installs what it needs on its first run.
#
#   Every day:
#     make demo          train with BAGUA's algorithms, and predict the winner on three networks
#     make test          run the quick tests of every part, in ten minutes
#     make gpu           check and time this package on your GPU, in at most half an hour
#     make check         lint, and run the fast tests at the same time
#     make format        format the code, and fix what ruff can fix
#   The environment:
#     make install       install what development needs into .venv
#     make clean         remove the environment and all build results
#   Pages and results:
#     make docs          build the documentation site: docs/_build/index.html
#     make tables        write the tables of algorithms, config fields and `bagua-jax list`
#     make notebooks     run the studies in full, with their pages and figures
#     make published     reproduce published effects in miniature, and check the claims
#   More tests:
#     make lint          run ruff and pyright only
#     make test-ci       run the cases that CI has; ARGS=... passes options to pytest
#     make test-slice    run ten minutes of the cases that CI lacks, chosen by the commit
#     make test-core     run one part; also test-steps, test-processes, test-lab, test-release
#     make test-oracles  run the oracles with XLA's default flags, which other tests replace
#     make test-gpu      compile for GPUs without one, and replay their programs on CPUs
#     make test-data     run the manual's recipes for data, with Hugging Face's datasets
#     make test-cluster  submit jobs to a real SLURM; as root, after make install-cluster
#     make test-oldest   run CI's cases and test-gpu with the oldest Python, jax, optax and flax
#     make test-windows  run a tour of the commands for Windows; needs Wine and micromamba
#   Before a release:
#     make test-all      run every test; continues where it stopped
#     make users         install on the newest Python, and run the README and both wrappers
#     make newest        the same, and then try the newest jax, its next flags and a plan
#     make trainers      run MaxText, levanter, Keras and others; TRAINERS=keras runs one
#
# A new environment gets the system's python3 if that is suitable, or else another installed
# Python, also of pyenv, asdf, mise or uv. PYTHON=python3.15 chooses one. VENV=FOLDER uses
# another environment.

PYTHON ?= python3
OTHER_PYTHONS := $(if $(filter python3,$(PYTHON)),$(addprefix python3.,14 15 13 12 16) python)
VENV ?= .venv
BIN := $(VENV)/bin
EXPERIMENTS := $(VENV)/.installed-experiments
DEV := $(VENV)/.installed-dev
DOCS := $(VENV)/.installed-docs
GPU := $(VENV)/.installed-gpu
CUDA ?= cuda
ON_A_GPU := $(VENV)/.installed-$(CUDA)
DATA := $(VENV)/.installed-data
MPI := $(abspath $(VENV))/mpi
# For two cores: tracing and compiling use one each, and many tests wait.
IN_TWO := -q -n 2 --dist worksteal
IN_THREE := -q -n 3 --dist worksteal
# With SET=ci, the target of a part runs only the cases that CI has.
SET := all
CASES = $(if $(filter ci,$(SET)),,--all) $(RESUME) $(ARGS)
# Collecting only the files that have a mark saves time.
FOLDERS := tests
marked = -m $(1) $$(grep -rlw --include='test_*.py' 'mark\.$(1)' $(FOLDERS) | sort)

# The parts of the tests, by what they protect. Each has the examples of its docstrings.
PARTS := test-core test-steps test-processes test-lab test-release
with-examples = $(1:%=tests/%) $(1:%=bagua_jax/%)
test-core: PATHS = $(call with-examples,algorithms compressors primitives topologies testing) \
    tests/core tests/internal tests/test_oracles.py tests/test_jax_faults.py \
    bagua_jax/_internal bagua_jax/diagnostics $(wildcard bagua_jax/*.py)
test-steps: PATHS = $(call with-examples,training experimental wire planning)
test-processes: PATHS = $(call with-examples,asynchrony elastic processes)
test-lab: PATHS = $(call with-examples,experiments theory virtual network) tests/notebooks \
    $(wildcard experiments/*.py tests/test_benchmark*.py)
test-release: PATHS = tests/compatibility tests/laptops tests/packaging \
    $(patsubst %,tests/test_%.py,api_page ci come_from docs guide_fragments imports public readme recipes sets site trainers your_script your_script_nnx)

# Tests start hundreds of processes, and each would compile the package again.
unexport PYTHONDONTWRITEBYTECODE
export PIP_DISABLE_PIP_VERSION_CHECK := 1
export PYRIGHT_PYTHON_IGNORE_WARNINGS := 1

.PHONY: help demo gpu cuda-benchmark published notebooks tables trainers docs test test-all test-ci test-gpu \
    test-oracles gpu-tests test-data data-tests test-cluster cluster-tests install install-cluster \
    test-slice test-oldest test-windows check fast users newest lint format clean $(PARTS)

help:
	@sed -n 's/^#   //p' Makefile

demo: $(EXPERIMENTS)
	$(BIN)/bagua-jax run demo
	@echo; echo 'A prediction for three networks, if a step computes for 2 ms:'
	$(BIN)/bagua-jax compare runs/demo --until end --network ib100,100mbit,10gbit@5ms \
	    --compute 2ms --against predicted --panel network

# In a separate environment, as test-gpu. CUDA=cuda12 is for drivers before 580.
gpu:
	@$(MAKE) --no-print-directory cuda-benchmark VENV=.venv-$(CUDA)

cuda-benchmark: $(ON_A_GPU)
	$(BIN)/python -m benchmarks.gpu $(ARGS)

published: $(EXPERIMENTS)
	@set -e; for config in bagua_jax/experiments/configs/published/*.yaml; do \
	    $(BIN)/bagua-jax run $$config; \
	done

test: $(DEV)
	@echo 'These are the quick tests. `make test-all` runs every test.'
	$(BIN)/pytest $(IN_TWO) $(if $(filter ci,$(SET)),,--allow-deprecations) $(call marked,quick)

test-ci: $(DEV)
	$(BIN)/pytest $(IN_THREE) --doctest-modules $(RESUME) $(ARGS) tests bagua_jax $(wildcard experiments/*.py)

test-slice: $(DEV)
	$(BIN)/pytest -q --slice="$$(git rev-parse --short=8 HEAD)" $(ARGS) tests

test-all:
	@cluster=test-cluster; tests/cluster/slurm.sh check || cluster=; \
	windows=test-windows; tests/laptops/wine.sh check || windows=; \
	$(MAKE) --no-print-directory --keep-going RESUME=--resume \
	    lint $(PARTS) test-oracles test-gpu test-data test-oldest $$windows $$cluster \
	&& rm -rf .passed \
	&& { [ "$$windows" ] || echo 'NOT RUN: make test-windows, which needs Wine.'; } \
	&& { [ "$$cluster" ] || echo 'NOT RUN: make test-cluster, which needs root and SLURM.'; }

$(PARTS): $(DEV)
	$(BIN)/pytest $(IN_THREE) --doctest-modules $(CASES) $(PATHS)

test-oracles: $(DEV)
	XLA_FLAGS= $(BIN)/pytest $(IN_TWO) $(CASES) tests/algorithms/test_equations.py \
	    tests/primitives/test_compositions.py tests/experiments/test_runner_oracle.py \
	    tests/experiments/test_grids.py \
	    tests/test_docs.py::test_the_examples_of_a_page_print_their_output_in_a_fresh_python

# Uses a separate environment, because jax loads the CUDA plugin in every process. The two
# tests for TPUs are skipped unless that environment also has the extra plan-tpu.
test-gpu:
	@$(MAKE) --no-print-directory gpu-tests VENV=.venv-gpu

gpu-tests: $(GPU)
	JAX_PLATFORMS=cpu $(BIN)/pytest $(IN_TWO) $(CASES) $(call marked,plan)

# In that environment too: datasets brings pyarrow, with which pandas behaves differently.
test-data:
	@$(MAKE) --no-print-directory data-tests VENV=.venv-gpu

data-tests: $(DATA)
	JAX_PLATFORMS=cpu $(BIN)/pytest -q $(CASES) tests/experiments/test_data_recipes.py

# With SET=ci, only the quick tests of the parts that depend most on the version of jax.
CLOSE_TO_JAX := $(addprefix tests/,algorithms compatibility compressors core internal planning \
    primitives testing theory training wire)
test-oldest: export PIP_CONSTRAINT := $(CURDIR)/.ci/oldest.txt
test-oldest:
	@$(MAKE) --no-print-directory $(if $(filter ci,$(SET)),test FOLDERS="$(CLOSE_TO_JAX)",test-ci) \
	    PYTHON=python3.12 VENV=.venv-oldest
ifneq ($(SET),ci)
	@$(MAKE) --no-print-directory gpu-tests PYTHON=python3.12 VENV=.venv-oldest-gpu
endif

test-windows:
	tests/laptops/wine.sh tests/laptops/tour.py D:/

install: $(DEV)

install-cluster:
	tests/cluster/slurm.sh install

test-cluster:
	@tests/cluster/slurm.sh check
	@$(MAKE) --no-print-directory cluster-tests

# mpi4py has its own folder, so that all other tests run without it.
cluster-tests: $(DEV)
	test -d "$(MPI)/mpi4py" || $(BIN)/python -m pip install --quiet --target "$(MPI)" 'mpi4py>=4.1'
	PYTHONPATH="$(MPI)" $(BIN)/pytest -q $(CASES) tests/cluster/test_jobs.py

# Pyright uses one core, so the fast tests run at the same time.
check: $(DEV)
	@$(MAKE) --no-print-directory --jobs=2 lint fast

fast: $(DEV)
	$(BIN)/pytest -q $(call marked,fast)

# Both always make a new environment. They are skipped only if there is no newer Python.
users newest:
	@.ci/as-users $@ $(SET)

notebooks: $(DEV)
	$(BIN)/python -m experiments.execute_notebooks

tables: $(DEV)
	$(BIN)/python -m experiments.algorithm_table
	$(BIN)/python -m bagua_jax.experiments._advice.catalog.lists
	$(BIN)/python -m experiments.config_fields

# The trainers get environments of their own, in .venv-trainers.
trainers:
	@python=$$(.ci/find-python python3.12) \
	    || { echo "make trainers needs Python 3.12, and found none." >&2; exit 1; }; \
	"$$python" -m benchmarks.trainers $(TRAINERS)

docs: $(DOCS)
	$(BIN)/sphinx-build -W --keep-going -q -c docs . docs/_build
	@echo Open docs/_build/index.html

lint: $(DEV)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/pyright

format: $(DEV)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

clean:
	rm -rf .venv $(addprefix .venv-,cuda cuda12 gpu oldest oldest-gpu trainers users windows)
	rm -rf build dist *.egg-info docs/_build docs/api

# venv installs pip last: if pip exists, the environment is complete.
$(BIN)/pip:
	@python=$$(.ci/find-python "$(PYTHON)" $(OTHER_PYTHONS)) || { \
	    echo 'Without root, `uv python install 3.14` or conda installs a Python.' \
	        'To name one: make $(MAKECMDGOALS) PYTHON=/path/to/python' >&2; \
	    exit 1; }; \
	"$$python" -m venv $(VENV)

define install
@echo "Installing bagua_jax[$(1)] into $(VENV), with $$($(BIN)/python --version)." \
    'The first time takes a few minutes.'
$(BIN)/python -m pip install --quiet --editable '.[$(1)]'
endef

$(EXPERIMENTS): pyproject.toml | $(BIN)/pip
	$(call install,experiments)
	touch $@

$(DOCS): pyproject.toml | $(BIN)/pip
	$(call install,docs)
	touch $@

# In one call: an extra that comes later may change jax, but not the version of its plugin.
$(GPU): EXTRAS := experiments,plan-gpu,testing
$(GPU): pyproject.toml | $(BIN)/pip
	$(call install,$(EXTRAS)) hypothesis pytest-xdist
	touch $(EXPERIMENTS) $@

$(ON_A_GPU): EXTRAS := $(CUDA),experiments,testing
$(ON_A_GPU): pyproject.toml | $(BIN)/pip
	$(call install,$(EXTRAS))
	touch $@

$(DATA): $(EXPERIMENTS)
	$(BIN)/python -m pip install --quiet --editable '.[testing]' hypothesis \
	    'datasets[vision]' 'tokenizers>=1'
	touch $@

$(DEV): pyproject.toml | $(BIN)/pip
	$(call install,dev)
	touch $(EXPERIMENTS) $@
