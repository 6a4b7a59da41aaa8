# The developer commands, which `make help` lists. Each target installs what it needs: Python packages in .venv, the
# contract tools in contracts/node_modules, and other programs in .tools.

PYTHON ?= python3
ARGS ?=
# LONG=1 selects the long form of the acceptance targets that have one.
LONG ?=

# tools/uv installs Python packages from the index that pip is configured to use. To add an index with other builds of
# PyTorch, such as CPU-only ones, run: make test TORCH_INDEX_URL=https://…
export TORCH_INDEX_URL
# Cache bytecode, so that the tests' many processes do not compile each module again.
export PYTHONDONTWRITEBYTECODE :=

BIN := .venv/bin
CORES := $(shell env -u OMP_NUM_THREADS nproc)
# Many tests wait for protocol timeouts, the disk or other programs, so one extra worker keeps all cores busy.
WORKERS := $(shell expr $(CORES) + 1)
# These tests start eight and ten members at once. In parallel with other tests, the members miss rounds or start too slowly.
SERIAL_TESTS := interop/apps/test_consortium.py interop/manual/test_packages.py
# Ray gives its own processes a fixed time to start, which they miss in parallel with other tests.
RAY_TEST := interop/acceptance/deploy/accept_ray.py
# PyTorch and scikit-learn take seconds to import. Only these tests import them at module level.
FRAMEWORK_TESTS := tests/adapters tests/sandbox tests/statistics/survival $(wildcard tests/apps/demo/test_demo_*.py) \
	tests/benchmarks/test_accuracy.py tests/benchmarks/test_privacy.py \
	$(addprefix tests/ml/merge/test_,denormals.py described.py tensors.py codecs.py)
QUICK_TESTS := tests/control/audit tests/core tests/ml/merge tests/dataplane/network tests/money tests/control/terms
MANUAL_TESTS := tests/test_docs.py interop/manual/test_docs.py interop/manual/test_pages.py
PACKAGING_TESTS := interop/manual/test_packages.py
VENV := .venv/installed
DEMO := .venv/installed-demo
PACKAGE := pyproject.toml constraints.txt swarmp2p/dataplane/content/_leaves.c swarmp2p/dataplane/content/_receiving.c swarmp2p/ml/merge/_steps.c
NODE := contracts/node_modules/installed
GETH := .tools/bin/geth
GETH_DEV := .tools/bin/geth-dev
EVMD := .tools/bin/evmd
KUBO := .tools/bin/ipfs
JAVASCRIPT := interop/node_modules/.installed
HIVEMIND := .tools/hivemind/installed
FRAMEWORKS := .tools/frameworks/installed
MIGRATION := .tools/migration/installed
TRACKING := .tools/tracking/installed
DEBIAN_ROOT := .tools/debian-root/etc/debian_version
RAY := .tools/ray/installed
SITE_TOOLS := .tools/docs/installed

.DEFAULT_GOAL := help
# Every target that has a help text is phony.
.PHONY: interop-programs $(shell awk -F : '/^[a-z.-]+:.* \043\043 /{print $$1}' $(firstword $(MAKEFILE_LIST)))

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z.-]+:.*## /{printf "  %-21s %s\n", $$1, $$2}' $(firstword $(MAKEFILE_LIST))

.venv: $(VENV) ## Install the development environment from pyproject.toml and constraints.txt

$(VENV): $(PACKAGE)
	@tools/environment "$(PYTHON)" dev
	@touch $@ $(DEMO)

$(DEMO): $(PACKAGE)
	@tools/environment "$(PYTHON)" demo
	@touch $@

$(NODE): contracts/package.json contracts/package-lock.json
	@tools/system-packages node
	cd contracts && npm ci --no-audit --no-fund --loglevel=error
	@touch $@

$(GETH): tools/geth
	@tools/geth
	@touch $@

$(GETH_DEV): tools/geth
	@tools/geth dev
	@touch $@

$(EVMD): tools/evmd interop/evmd/go.mod interop/evmd/go.sum
	@tools/evmd
	@touch $@

$(KUBO): tools/kubo interop/kubo/go.mod interop/kubo/go.sum
	@tools/kubo
	@touch $@

$(JAVASCRIPT): tools/javascript interop/package.json interop/package-lock.json $(VENV)
	@tools/javascript $(BIN)/python
	@touch $@

$(HIVEMIND): tools/hivemind benchmarks/speed/compare/requirements.txt $(VENV)
	@tools/hivemind $(BIN)/python

$(FRAMEWORKS): tools/frameworks interop/acceptance/frameworks/requirements.txt constraints.txt $(VENV)
	@tools/frameworks $(BIN)/python

$(RAY): constraints.txt | $(VENV)
	$(BIN)/python tools/uv pip install --quiet --compile-bytecode --target $(@D) -c constraints.txt ray==2.61.0
	@touch $@

$(DEBIAN_ROOT):
	@tools/debian-root

$(MIGRATION): tools/migration interop/acceptance/migration/requirements.txt constraints.txt $(VENV)
	@tools/migration $(BIN)/python

$(TRACKING): $(VENV)
	$(BIN)/python tools/uv pip install --quiet --target .tools/tracking mlflow==3.18.2 wandb==0.31.0
	@touch $@

$(SITE_TOOLS): tools/docs/requirements.txt constraints.txt | $(DEMO)
	rm -rf $(@D)
	$(BIN)/python tools/uv pip install --quiet --target $(@D) -c constraints.txt -r $<
	@touch $@

demo: $(DEMO) ## Run a swarm on this machine, e.g. ARGS="--rounds 10 --kill leader --at claim"
	@$(BIN)/swarmp2p demo $(ARGS)

test: $(VENV) ## Run lint, contracts and unit, two at a time
	@$(MAKE) --no-print-directory --jobs=2 lint contracts unit

quick: $(VENV) ## Test the protocol's rules in about a minute
	$(BIN)/python -m pytest -n $(CORES) --dist worksteal $(QUICK_TESTS) $(ARGS)

lint: $(VENV) ## Check style, types and the direction of imports
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

unit: $(VENV) ## Run the Python tests that need no ML framework, e.g. ARGS="tests/core -k slices"
	$(BIN)/python -m pytest -n $(WORKERS) --dist loadfile $(FRAMEWORK_TESTS:%=--ignore %) $(ARGS)

frameworks: $(VENV) ## Run the tests that import ML frameworks
	$(if $(filter --skip-missing,$(ARGS)),,@tools/system-packages bubblewrap)
	$(BIN)/python -m pytest $(FRAMEWORK_TESTS) $(ARGS)

contracts: $(NODE) ## Test the contracts, and check their formatting and their compiled copies in the package
	cd contracts && npm run --silent fmt
	cd contracts && nice npm run --silent check
	cd contracts && nice npm run --silent test

kubo: $(KUBO) ## Install the Kubo IPFS node with micromamba, or else build it

# The options in ARGS decide what `make interop` installs and runs. See interop/README.md.
OWN_SERVICES := $(filter --kubo-api% --chain-rpc% --relay%,$(ARGS))
SELECTION := $(filter-out --skip-missing --kubo-binary=%,$(ARGS))

interop-programs: $(NODE) $(if $(filter --kubo-binary%,$(ARGS)),,$(KUBO)) $(JAVASCRIPT)
	@tools/system-packages nginx
	@tools/system-packages chromium
	@tools/system-packages network

interop: $(VENV) $(if $(OWN_SERVICES)$(filter --skip-missing,$(ARGS)),,interop-programs) ## Test against anvil, Kubo, Helia, js-libp2p and Chromium, or against your own services
ifdef OWN_SERVICES
	$(BIN)/python -m pytest interop/external -v $(ARGS)
else
	@tools/system-packages bubblewrap
	$(if $(SELECTION),,$(BIN)/python -m pytest $(SERIAL_TESTS) $(ARGS))
	$(BIN)/python -m pytest interop -n $(WORKERS) --dist loadfile $(if $(SELECTION),,$(SERIAL_TESTS:%=--ignore %)) $(ARGS)
endif

docs: $(DEMO) $(SITE_TOOLS) ## Build the documentation in site/, and fail on any warning
	$(BIN)/python tools/docs/configuration.py --check
	PYTHONPATH=.tools/docs $(BIN)/python tools/docs/build.py

bench: $(VENV) $(NODE) ## Time transfers, merges and rounds, e.g. ARGS="--mib 10"
	$(BIN)/python -m benchmarks.speed.transfer
	$(BIN)/python -m benchmarks.speed.relay
	$(BIN)/python -m benchmarks.speed.merge
	$(BIN)/python -m benchmarks.speed.round $(ARGS)

bench-compare: $(VENV) $(if $(findstring --against,$(ARGS)),$(MIGRATION),$(NODE) $(HIVEMIND)) ## Compare round times with hivemind, or with ARGS="--against flower nvflare"
	$(if $(findstring --learning,$(ARGS)),@tools/system-packages fashion-mnist)
	$(BIN)/python -m benchmarks.speed.compare $(ARGS)

bench-folder: $(VENV) $(NODE) ## Compare a project folder's time, disk and memory with the bare engine's, e.g. ARGS="--mib 2048" (has bounds)
	@tools/system-packages bubblewrap
	$(BIN)/python -m benchmarks.speed.folder $(ARGS)

bench-chain: $(VENV) ## Measure many members or rounds on the embedded chain, e.g. ARGS="--peers 3 --rounds 1000"
	$(BIN)/python -m benchmarks.speed.many_rounds $(ARGS)

bench-simulate: $(VENV) ## Measure the overhead of a simulation, e.g. ARGS="--members 100"
	@tools/system-packages fashion-mnist
	$(BIN)/python -m benchmarks.speed.simulation $(ARGS)

bench-studies: $(VENV) ## Measure the gap between a study's runs, and the cost of an idle service (has bounds)
	@tools/system-packages bubblewrap
	$(BIN)/python -m interop.acceptance.studies.benchmark $(ARGS)

bench-statistics: $(VENV) ## Compare the time of regressions on a million rows with statsmodels (has bounds)
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.speed.statistics $(ARGS)

bench-tables: $(VENV) ## Compare the time and memory of reading CSV files with pandas (has bounds)
	$(BIN)/python -m benchmarks.speed.tables $(ARGS)

bench-language-model: $(VENV) ## Compare a small transformer's loss with wire=topk and with float32 (has bounds)
	$(BIN)/python -m benchmarks.learning.language_model $(ARGS)

accuracy: $(VENV) ## Compare the accuracy of swarms with central training, in about an hour (has bounds)
	@tools/system-packages fashion-mnist
	$(BIN)/python -m benchmarks.learning.accuracy $(ARGS)

# interop/acceptance/targets.toml lists the targets that this one runs.
accept: $(VENV) ## Run or resume all acceptance targets and benchmarks with bounds, and record the results; see ARGS=--help
	@exec $(BIN)/python -m interop.acceptance.runner $(if $(LONG),--long) $(ARGS)

accept-tests: $(VENV) interop-programs $(GETH) $(GETH_DEV) $(EVMD) ## Run the tests marked `long` that no other acceptance target runs, including those on geth and evmd
	@tools/system-packages bubblewrap
	$(BIN)/python -m pytest tests interop -n auto --dist loadfile -m long $(or $(ARGS),$(addprefix --ignore=,$(MANUAL_TESTS) $(PACKAGING_TESTS)))

accept-manual: $(VENV) $(NODE) $(GETH) $(EVMD) ## Run the code blocks of the manual, in about half an hour
	$(BIN)/python -m pytest -rP $(MANUAL_TESTS) -n $(CORES) -m "long or not long" $(ARGS)

accept-loop: $(VENV) $(NODE) ## Test the demo's accuracy and crash recovery, and simulate the protocol; LONG=1 takes hours
	$(BIN)/python -m interop.acceptance.endurance $(or $(ARGS),$(if $(LONG),,--short))

accept-merge: $(VENV) ## Check that merges are bit-identical across NumPy versions, without SIMD and on emulated aarch64
	$(BIN)/python -m interop.acceptance.merge_bytes --need $(ARGS)

accept-control: $(NODE) ## Check the contracts with Slither, invariant tests and sampled mutants; LONG=1 takes hours
	cd contracts && npm run --silent slither
	cd contracts && INVARIANT_PROFILE=$(if $(LONG),accept,short) npm run --silent accept
	cd contracts && npm run --silent mutants $(if $(LONG),,-- --sample)
	$(if $(LONG),cd contracts && npm run --silent coverage)

accept-content: $(VENV) $(NODE) $(KUBO) $(JAVASCRIPT) ## Transfer and merge a gigabyte, and kill Kubo in every phase
	$(BIN)/python -m pytest interop/acceptance/large_content.py -rP $(ARGS)
	$(BIN)/python -m interop.acceptance.resource_bounds

accept-chaos: $(VENV) ## Kill, suspend, disconnect, move and restore the hosts of 100 swarms, in about half an hour
	$(BIN)/python -m interop.acceptance.chaos $(ARGS)

accept-slow: $(VENV) ## Train with a slow link and a slow learner, in about half an hour
	$(BIN)/python -m interop.acceptance.slow_members $(ARGS)

accept-far: $(VENV) ## Train with latencies of 300 ms and, in scaled time, 40 minutes; takes about ten minutes
	$(BIN)/python -m interop.acceptance.high_latency $(ARGS)

accept-many: $(VENV) ## Measure swarms of 12 to 64 members, also on busy cores, in about 20 minutes
	$(BIN)/python -m benchmarks.speed.many_members $(ARGS)

accept-compare: $(VENV) $(MIGRATION) ## Check the bound on round times relative to Flower and NVIDIA FLARE
	@tools/system-packages bubblewrap
	@tools/system-packages network
	$(BIN)/python -m benchmarks.speed.compare --against flower nvflare $(ARGS)

accept-afternoon: $(VENV) ## Subset of interop and accept-tests: the README's commands on two hosts, the templates and prediction
	@tools/system-packages bubblewrap
	@tools/system-packages chromium
	$(BIN)/python -m pytest interop/apps/test_afternoon.py interop/apps/test_new_folder.py interop/apps/test_predict.py interop/apps/test_csv_to_predictions.py -m "long or not long" -n $(CORES) $(ARGS)

accept-confined: $(VENV) ## Subset of interop and accept-tests: the sandbox stops misbehaving training scripts
	@tools/system-packages bubblewrap
	$(BIN)/python -m pytest interop/adapters/test_confined.py interop/adapters/test_sandbox.py -m "long or not long" $(ARGS)

accept-consortium: $(VENV) ## Run six swarms of eight hospitals behind firewalls; LONG=1 runs 30, in about an hour
	@tools/system-packages bubblewrap
	$(BIN)/python -m interop.acceptance.consortium $(or $(ARGS),$(if $(LONG),,--seeds 2))

accept-studies: $(VENV) $(EVMD) ## Run studies with sweeps, lost machines and validators, in about half an hour
	@tools/system-packages bubblewrap
	$(BIN)/python -m pytest -rP -o faulthandler_timeout=3600 $(or $(ARGS),interop/acceptance/studies/accept_*.py)

accept-statistics: $(VENV) ## Compare the built-in statistics with statsmodels, pandas and R, and run them at four sites
	@tools/system-packages bubblewrap
	@tools/system-packages chromium
	@tools/r
	$(BIN)/python -m pytest -rP -n $(CORES) -o faulthandler_timeout=3600 $(or $(ARGS),interop/acceptance/statistics/accept_*.py)

accept-deploy: $(VENV) $(RAY) $(DEBIAN_ROOT) ## Test installation without a compiler, Podman, Slurm, Apptainer, ranks, Ray and pretrained models; needs root
	@tools/system-packages bubblewrap
	@tools/system-packages network
	@tools/system-packages podman
	@tools/system-packages slurm
	@tools/apptainer
	$(if $(ARGS),,$(BIN)/python -m pytest -rP $(RAY_TEST))
	$(BIN)/python -m pytest -rP -n $(CORES) --dist loadfile -o faulthandler_timeout=3600 \
		$(or $(ARGS),$(filter-out $(RAY_TEST),$(wildcard interop/acceptance/deploy/accept_*.py)))

accept-packaging: $(VENV) ## Install the wheel, the sdist and a Git URL on Python 3.11 and 3.13, and test the dependencies' lower bounds
	@tools/system-packages bubblewrap
	$(BIN)/python -m pytest -rP -m "long or not long" $(PACKAGING_TESTS) interop/acceptance/packaging/accept_*.py $(ARGS)

accept-debian: $(VENV) $(DEBIAN_ROOT) ## Run demo and test in a Debian that has only git, make and Python; needs root
	@tools/system-packages podman
	$(BIN)/python -m pytest -rP -o faulthandler_timeout=3600 interop/acceptance/minimal_debian.py $(ARGS)

accept-frameworks: $(VENV) $(FRAMEWORKS) ## Train with PyTorch, TensorFlow and JAX in one swarm, and with pretrained Hugging Face models
	$(BIN)/python -m pytest -rP interop/acceptance/frameworks/accept_*.py $(ARGS)

accept-migration: $(VENV) $(MIGRATION) ## Compare Flower apps and NVIDIA FLARE jobs with the results of their own simulators
	@tools/system-packages bubblewrap
	$(BIN)/python -m pytest -rP $(or $(ARGS),interop/acceptance/migration/accept_*.py)

accept-embedding: $(VENV) ## Test the FastAPI example, and fleets of example nodes
	$(BIN)/python -m pytest -rP $(or $(ARGS),interop/acceptance/embedding/accept_*.py)

accept-tracking: $(VENV) $(TRACKING) ## Run the manual's recipes for MLflow and Weights & Biases without a network
	$(BIN)/python -m pytest interop/acceptance/tracking.py $(ARGS)

clean: ## Remove the environments, tools and build output, but keep the acceptance record
	rm -rf .venv contracts/node_modules contracts/out contracts/cache contracts/.slither-venv site .cache .demo .tools interop/node_modules
