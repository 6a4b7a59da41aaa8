# Everything that a developer runs. Each target sets up what it needs: the environment is .venv, the contracts' tools
# are contracts/node_modules. `make help` lists the targets.

PYTHON ?= python3
ARGS ?=

# Python packages come by tools/uv, from where pip would take them. An index with other builds of torch (CPU only, for one) is
# asked besides: make test TORCH_INDEX_URL=https://…
export TORCH_INDEX_URL
# Each module is compiled when it is first imported, and once.
export PYTHONDONTWRITEBYTECODE :=

BIN := .venv/bin
# Tests wait for other programs half of the time: with one process more than there are cores, none is idle.
CORES := $(shell nproc)
WAITING := $(shell expr $$(nproc) + 1)
# These tests start eight and ten members at once. Beside other tests, the members miss rounds or start too slowly.
BY_ITSELF := interop/apps/test_consortium.py interop/manual/test_packages.py
# Ray gives its own processes a fixed time to start, which they miss beside other tests.
RAY_TEST := interop/acceptance/deploy/accept_ray.py
# PyTorch and scikit-learn take seconds to import: no other tests do at their top.
FRAMEWORK_TESTS := tests/adapters tests/benchmarks/test_accuracy.py tests/benchmarks/test_privacy.py \
	$(addprefix tests/ml/merge/test_,denormals.py described.py tensors.py codecs.py)
RULES := tests/control/audit tests/core tests/ml/merge tests/dataplane/network tests/money tests/control/terms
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
.PHONY: help .venv demo test quick lint unit frameworks contracts kubo interop interop-programs docs bench bench-compare bench-chain bench-simulate bench-statistics bench-studies bench-tables bench-language-model accuracy accept-loop accept-merge \
	accept-tests accept-manual accept-control accept-content accept-chaos accept-slow accept-far accept-many accept-afternoon accept-confined accept-consortium accept-studies accept-statistics accept-deploy accept-frameworks accept-migration accept-tracking clean

help: ## this list
	@awk -F ':.*## ' '/^[a-z.-]+:.*## /{printf "  %-12s %s\n", $$1, $$2}' $(firstword $(MAKEFILE_LIST))

.venv: $(VENV) ## the environment, from pyproject.toml and constraints.txt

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

demo: $(DEMO) ## a whole swarm on this machine, e.g. make demo ARGS="--rounds 10 --kill leader --at claim"
	@$(BIN)/swarmp2p demo $(ARGS)

test: lint ## most of what is checked on every change; contracts beside Python, which waits half of the time
	@$(MAKE) --no-print-directory --jobs=2 unit contracts

quick: $(VENV) ## nearly every rule, in a minute
	$(BIN)/python -m pytest -n $(CORES) --dist worksteal $(RULES) $(ARGS)

lint: $(VENV) ## style, types, and the direction of imports
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

unit: $(VENV) ## the Python tests but for `make frameworks`, e.g. make unit ARGS="tests/core -k slices"
	$(BIN)/python -m pytest -n $(CORES) --dist loadfile $(FRAMEWORK_TESTS:%=--ignore %) $(ARGS)

frameworks: $(VENV) ## the tests of what people train with. No other process imports all of it
	$(BIN)/python -m pytest $(FRAMEWORK_TESTS)

contracts: $(NODE) ## the contracts' tests, their format, and whether the shipped artefacts are current
	cd contracts && npm run --silent fmt
	cd contracts && nice npm run --silent check
	cd contracts && nice npm run --silent test

kubo: $(KUBO) ## the IPFS node for `make interop`: in seconds by micromamba, else it is built, in minutes

# The options in ARGS decide what `make interop` installs and runs. See interop/README.md.
OWN_SERVICES := $(filter --kubo-api% --chain-rpc% --relay%,$(ARGS))
SELECTION := $(filter-out --skip-missing --kubo-binary=%,$(ARGS))

interop-programs: $(NODE) $(if $(filter --kubo-binary%,$(ARGS)),,$(KUBO)) $(JAVASCRIPT)
	@tools/system-packages nginx
	@tools/system-packages chromium
	@tools/system-packages network

interop: $(VENV) $(if $(OWN_SERVICES)$(filter --skip-missing,$(ARGS)),,interop-programs) ## against other programs: anvil, Kubo, Helia, js-libp2p, Chromium, or your own services
ifdef OWN_SERVICES
	$(BIN)/python -m pytest interop/external -v $(ARGS)
else
	@tools/system-packages bubblewrap
	$(if $(SELECTION),,$(BIN)/python -m pytest $(BY_ITSELF) $(ARGS))
	$(BIN)/python -m pytest interop -n $(WAITING) --dist loadfile $(if $(SELECTION),,$(BY_ITSELF:%=--ignore %)) $(ARGS)
endif

docs: $(DEMO) $(SITE_TOOLS) ## the documentation site, in site/; fails on any warning, such as a broken link
	$(BIN)/python tools/docs/configuration.py --check
	PYTHONPATH=.tools/docs $(BIN)/python tools/docs/build.py

bench: $(VENV) $(NODE) ## how long a round, transfers and merges take, e.g. make bench ARGS="--mib 10"
	$(BIN)/python -m benchmarks.speed.transfer
	$(BIN)/python -m benchmarks.speed.relay
	$(BIN)/python -m benchmarks.speed.merge
	$(BIN)/python -m benchmarks.speed.round $(ARGS)

bench-compare: $(VENV) $(if $(findstring --against,$(ARGS)),$(MIGRATION),$(NODE) $(HIVEMIND)) ## a round beside hivemind's all-reduce, or beside other systems with ARGS="--against flower nvflare"
	$(if $(findstring --learning,$(ARGS)),@tools/system-packages fashion-mnist)
	$(BIN)/python -m benchmarks.speed.compare $(ARGS)

.PHONY: bench-folder
bench-folder: $(VENV) $(NODE) ## a project folder's round, disk and memory beside the bare engine's; fails above a bound; ARGS="--mib 2048"
	@tools/system-packages bubblewrap
	$(BIN)/python -m benchmarks.speed.folder $(ARGS)

bench-chain: $(VENV) ## many members on the embedded chain, or many rounds, e.g. make bench-chain ARGS="--peers 3 --rounds 1000"
	$(BIN)/python -m benchmarks.speed.many_rounds $(ARGS)

bench-simulate: $(VENV) ## what a simulation costs beside the training, e.g. make bench-simulate ARGS="--members 100"
	@tools/system-packages fashion-mnist
	$(BIN)/python -m benchmarks.speed.simulation $(ARGS)

bench-studies: $(VENV) ## the gap between runs, and a service's idle cost before and after 50 runs; fails above a bound
	@tools/system-packages bubblewrap
	$(BIN)/python -m interop.acceptance.studies.benchmark $(ARGS)

bench-statistics: $(VENV) ## regressions on a million rows at four sites beside statsmodels; fails above 3 times its time
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.speed.statistics $(ARGS)

bench-tables: $(VENV) ## reading CSV files beside pandas.read_csv; fails above 3 times its time or 1.5 times its memory
	$(BIN)/python -m benchmarks.speed.tables $(ARGS)

bench-language-model: $(VENV) ## a small transformer trained with wire=topk beside float32; fails above 1.02 times its loss
	$(BIN)/python -m benchmarks.learning.language_model $(ARGS)

accuracy: $(VENV) ## how good swarms become beside central training; fails below a bound; an hour of computing
	@tools/system-packages fashion-mnist
	$(BIN)/python -m benchmarks.learning.accuracy $(ARGS)

accept-tests: $(VENV) interop-programs $(GETH) $(GETH_DEV) $(EVMD) ## the tests that `make unit` and `make interop` leave out since they take long; networks of geth and evmd
	@tools/system-packages bubblewrap
	$(BIN)/python -m pytest tests interop -n auto --dist loadfile -m long $(ARGS)

accept-manual: $(VENV) $(NODE) $(GETH) $(EVMD) ## the whole manual, as it is written: every code block on every page; half an hour
	$(BIN)/python -m pytest tests/test_docs.py interop/manual/test_docs.py interop/manual/test_pages.py -n $(CORES) -m "long or not long" $(ARGS)

accept-loop: $(VENV) $(NODE) ## the long acceptance runs; takes hours on two cores
	$(BIN)/python -m interop.acceptance.endurance $(ARGS)

accept-merge: $(VENV) ## every merge rule on more NumPys, without vector units, and on aarch64 under an emulator: equal bytes
	$(BIN)/python -m interop.acceptance.merge_bytes --need $(ARGS)

accept-control: $(NODE) ## the contracts at length: half a million invariant calls, planted faults, coverage, slither
	cd contracts && npm run --silent accept
	cd contracts && npm run --silent mutants
	cd contracts && npm run --silent coverage
	cd contracts && npm run --silent slither

accept-content: accept-merge $(VENV) $(NODE) $(KUBO) $(JAVASCRIPT) ## content at length: a gigabyte over Bitswap and in a round, Kubo killed in every phase
	$(BIN)/python -m pytest interop/acceptance/large_content.py -rP $(ARGS)
	$(BIN)/python -m interop.acceptance.resource_bounds

accept-chaos: $(VENV) ## a hundred swarms whose hosts are killed, put to sleep, cut off, moved and restored; half an hour
	$(BIN)/python -m interop.acceptance.chaos $(ARGS)

accept-slow: $(VENV) ## members on a slow link and with a slow learner take part; half an hour, on little computing
	$(BIN)/python -m interop.acceptance.slow_members $(ARGS)

accept-far: $(VENV) ## members 300 ms away with loss, and 40 minutes away in scaled time; ten minutes, on little computing
	$(BIN)/python -m interop.acceptance.high_latency $(ARGS)

accept-many: $(VENV) ## 12 to 64 members, also beside a program that takes all cores; fails above a bound; twenty minutes
	$(BIN)/python -m benchmarks.speed.many_members $(ARGS)

accept-afternoon: $(VENV) ## the five commands on two hosts with the wheel, killed at each step; all templates in four ways; the page
	@tools/system-packages bubblewrap
	@tools/system-packages chromium
	$(BIN)/python -m pytest interop/apps/test_afternoon.py interop/apps/test_new_folder.py interop/apps/test_predict.py interop/apps/test_csv_to_predictions.py -m "long or not long" -n $(CORES) $(ARGS)

accept-confined: $(VENV) ## programs that dial, seek the key, hang and worse are stopped and named; three starts spend one budget
	@tools/system-packages bubblewrap
	$(BIN)/python -m pytest interop/adapters/test_confined.py interop/adapters/test_sandbox.py -m "long or not long" $(ARGS)

accept-consortium: $(VENV) ## thirty swarms of eight hospitals that accept no connection; an hour
	@tools/system-packages bubblewrap
	$(BIN)/python -m interop.acceptance.consortium $(ARGS)

accept-studies: $(VENV) $(EVMD) ## a standing consortium in network namespaces: sweeps, lost machines, validators; half an hour
	@tools/system-packages bubblewrap
	$(BIN)/python -m pytest -rP -o faulthandler_timeout=3600 $(or $(ARGS),interop/acceptance/studies/accept_*.py)

accept-statistics: $(VENV) ## the statistics beside statsmodels and pandas, the coverage of intervals, and four hospitals as processes
	@tools/system-packages bubblewrap
	@tools/system-packages chromium
	@tools/r
	$(BIN)/python -m pytest -rP -n $(CORES) -o faulthandler_timeout=3600 $(or $(ARGS),interop/acceptance/statistics/accept_*.py)

accept-deploy: $(VENV) $(RAY) $(DEBIAN_ROOT) ## installation without a compiler, Podman, Slurm, Apptainer, ranks, Ray and pretrained models; as root
	@tools/system-packages bubblewrap
	@tools/system-packages network
	@tools/system-packages podman
	@tools/system-packages slurm
	@tools/apptainer
	$(if $(ARGS),,$(BIN)/python -m pytest -rP $(RAY_TEST))
	$(BIN)/python -m pytest -rP -n $(CORES) --dist loadfile -o faulthandler_timeout=3600 \
		$(or $(ARGS),$(filter-out $(RAY_TEST),$(wildcard interop/acceptance/deploy/accept_*.py)))

accept-frameworks: $(VENV) $(FRAMEWORKS) ## members on PyTorch, TensorFlow and JAX in one swarm; pretrained models from huggingface.co
	$(BIN)/python -m pytest -rP interop/acceptance/frameworks/accept_*.py $(ARGS)

accept-migration: $(VENV) $(MIGRATION) ## Flower apps and NVIDIA FLARE jobs beside their own simulators, also with a killed member
	@tools/system-packages bubblewrap
	$(BIN)/python -m pytest -rP $(or $(ARGS),interop/acceptance/migration/accept_*.py)

.PHONY: accept-embedding
accept-embedding: $(VENV) ## the FastAPI example in uvicorn; fleets of example nodes, and their memory beside the released node's
	$(BIN)/python -m pytest -rP $(or $(ARGS),interop/acceptance/embedding/accept_*.py)

accept-tracking: $(VENV) $(TRACKING) ## the manual's recipes for MLflow and Weights & Biases, on a host without a network
	$(BIN)/python -m pytest interop/acceptance/tracking.py $(ARGS)

clean: ## remove what the targets made
	rm -rf .venv contracts/node_modules contracts/out contracts/cache contracts/.slither-venv site .cache .demo .tools interop/node_modules
