# Evershard, by two commands: `make demo` and `make test`. Everything else is in scripts/, one short script a target.
#
# Nothing is installed outside the system's package manager, .venv and one cache folder ($EVERSHARD_CACHE, default
# ~/.cache/evershard), which serves every checkout on this machine; but `make test-all` adds cargo-nextest to cargo's own
# tools where it is missing.

SHELL := /usr/bin/env bash
.DEFAULT_GOAL := help
BENCHMARKS := $(addprefix bench-,peers growth storage failover restart scale elastic large training mirror frozen values top-k sharing torch-modules steps slack increments checkpoint-cost text-import stream follow network accuracy wide commits device-counts diff)
.PHONY: help setup build dist docs reference test test-all test-long test-install test-upgrade test-versions test-buckets test-gpu test-frameworks test-launchers test-monitoring test-deploy test-kubernetes drill one quick demo lint bench bench-compare bench-models bench-page $(BENCHMARKS) chaos explore simulate soak seeds fuzz mutants clean clean-cache

help:
	@scripts/help.sh

setup:
	@scripts/setup.sh test demo
	@scripts/setup-cargo.sh

build:
	@scripts/build.sh

dist:
	@scripts/dist.sh

docs:
	@scripts/docs.sh $(ARGS)

reference:
	@scripts/reference.sh

test:
	@scripts/test.sh

test-all: test
	@scripts/test-gate.sh

test-long:
	@scripts/test-long.sh

test-install:
	@scripts/test-install.sh $(ONLY)

test-upgrade:
	@scripts/test-upgrade.sh

test-versions:
	@scripts/test-versions.sh $(ONLY)

test-buckets:
	@scripts/test-buckets.sh

test-gpu:
	@scripts/test-gpu.sh $(DEVICE)

test-frameworks:
	@scripts/test-frameworks.sh

test-launchers:
	@scripts/test-launchers.sh

test-monitoring:
	@scripts/test-monitoring.sh

test-deploy:
	@scripts/test-deploy.sh

test-kubernetes:
	@scripts/test-kubernetes.sh $(ARGS)

drill:
	@scripts/drill.sh $(ARGS)

one:
	@scripts/test-one.sh "$(IN)" $(ONLY)

quick:
	@scripts/quick.sh

demo:
	@scripts/demo.sh

lint:
	@scripts/lint.sh

bench:
	@for name in peers growth storage failover scale elastic training top-k sharing; do scripts/bench.sh $$name || exit; done

bench-compare:
	@scripts/bench-compare.sh $(ARGS)

bench-models:
	@BENCHMARK=models scripts/bench-compare.sh $(ARGS)

bench-page:
	@scripts/bench-page.sh $(ARGS)

$(BENCHMARKS):
	@scripts/bench.sh $(@:bench-%=%) $(ARGS)

chaos:
	@ROW="$(ROW)" scripts/chaos.sh

explore:
	@MINUTES="$(MINUTES)" scripts/explore.sh $(ARGS)

simulate:
	@HISTORIES="$(HISTORIES)" scripts/simulate.sh $(ARGS)

soak:
	@HOURS="$(HOURS)" STEPS="$(STEPS)" scripts/soak.sh $(ARGS)

seeds:
	@SEEDS="$(SEEDS)" FROM="$(FROM)" scripts/seeds.sh

fuzz:
	@MINUTES="$(MINUTES)" ONLY="$(ONLY)" scripts/fuzz.sh

mutants:
	@ONLY="$(ONLY)" scripts/mutants.sh

clean:
	@scripts/clean.sh

clean-cache:
	@scripts/clean.sh --cache
