# Targets for developers and CI. `make help` lists them.
ifneq ($(shell uname -s),Linux)
$(error warren needs Linux, and this machine runs $(shell uname -s): use a virtual machine with Linux)
endif
SHELL := /bin/bash
CARGO ?= cargo
ROOT  := $(if $(filter 0,$(shell id -u)),,sudo -E)
ONLY  ?= attach
# The whole workspace, with the same features for every command, so that nothing is built twice.
BUILD := $(CARGO) build --workspace
SUITE_NAMES := $(shell .ci/suites names)
# Changes with every edit of a file that git does not ignore.
SOURCE_HASH = $(shell git ls-files -z --cached --others --exclude-standard | sort -z | xargs -0 sha256sum 2>&1 | sha256sum | cut -c1-12)
MAKEFLAGS += --no-print-directory
# On a small machine, run only as many compilers as fit into its memory.
JOBS := $(shell node/dist/check-memory --jobs)
ifneq ($(JOBS),)
export CARGO_BUILD_JOBS ?= $(JOBS)
endif
PREFIX ?= /usr/local
# On Debian, only root has these, and nft is there.
export PATH := $(PATH):/usr/sbin:/sbin

.PHONY: help demo test test-all suites share check workflows-check release bench bench-kernel sim fuzz docs reference fmt install uninstall deb static dist lab-dist clean $(SUITE_NAMES)

FIRST_TARGETS := demo install uninstall test check e2e sim docs
# Prints the help of the targets that grep selects with the options $1.
describe = grep -hE '^[a-z0-9-]+:.*\#\#' $(MAKEFILE_LIST) | grep $1 | sed -E 's/:.*\#\# /\t/; s/^/  /' | expand -t 16

help:
	@echo 'To start with:'
	@for target in $(FIRST_TARGETS); do $(call describe,^$$target:); done
	@printf '\nFor work on warren (see CONTRIBUTING.md):\n'
	@$(call describe,-v $(FIRST_TARGETS:%=-e ^%:))

demo: ## three hosts on this machine, with a check for each feature [KEEP=1]
	@.ci/deps demo
	@[ -e target/debug/warren-demo ] || echo "Building warren: the first build takes about 7 minutes on two cores."
	$(BUILD) --bin warren --bin warren-demo
	@target/debug/warren-demo $(if $(filter-out 0,$(KEEP)),--keep)

test: ## unit tests, simulation, and an end-to-end test of each feature [INSTALL=0]
	@.ci/deps test
	@rm -f target/left-out
	@.ci/steps '.ci/tests quick' 'make sim HOSTS=8 SEEDS=$(or $(SEEDS),1..20)' \
	  'make sim HOSTS=3 SEEDS=$(or $(SEEDS),1..10)'; code=$$?; .ci/skips; exit $$code

test-all: ## every test, which takes hours; needs root and micromamba [RESUME=1]
	@.ci/deps test
	@$(if $(filter-out 0,$(RESUME)),,rm -f target/left-out target/passed-*)
	@steps=$$(.ci/suites steps all) && mapfile -t steps <<<"$$steps" \
	 && .ci/steps --record target/passed-$(SOURCE_HASH) "$${steps[@]}"; code=$$?; .ci/skips; exit $$code

suites: ## list the other suites of tests, each of which is a target
	@.ci/suites help

e2e: ## end-to-end tests with real agents and packets [MATCH=::docker:: ON_KERNEL=1]
$(SUITE_NAMES):
	@.ci/suites run $@

check: ## formatting, lints, licences
	@.ci/deps check
	shellcheck .ci/* tests/roots/* tests/kernel/{run,init,mixed,uml/{build,init,run}} node/dist/{all,check-memory,fallback,static,warren.openrc} $$(grep -l '^#!' node/dist/release/*) node/src/setup/scripts/*.sh tests/tests/e2e/{install/programs/package,release/openrc.sh}
	for suite in $(SUITE_NAMES); do .ci/suites script $$suite | shellcheck --shell=bash - || { echo "in the suite $$suite"; exit 1; }; done
	$(CARGO) fmt --all -- --check
	$(CARGO) clippy --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --workspace --lib --no-deps
	CARGO="$(CARGO)" .ci/deny check --hide-inclusion-graph --allow duplicate licenses bans sources

# Lints the GitHub workflows. Needs micromamba.
workflows-check:
	@[ -x target/actionlint/bin/actionlint ] \
	 || micromamba create -qy -r $(CURDIR)/target/actionlint.mamba -p $(CURDIR)/target/actionlint --override-channels -c conda-forge actionlint=1.7
	target/actionlint/bin/actionlint

share: ## the long tests of the areas that have changed [BASE=7405e6e0 MINUTES=60]
	@.ci/share

release: ## record the files and the surface of a release: COMMIT=3d01b4c VERSION=0.2.0
	@[ -n "$(COMMIT)" ] && [ -n "$(VERSION)" ] || { echo "usage: make release COMMIT=3d01b4c VERSION=0.2.0" >&2; exit 2; }
	@.ci/deps demo
	previous=$$(.ci/release $(COMMIT)) && $(BUILD) --bin warren \
	 && WARREN_PREVIOUS_BIN=$$previous WARREN_RELEASE=$(COMMIT) WARREN_VERSION=$(VERSION) $(CARGO) test --workspace --test e2e -- --ignored ::releases::record
	@grep -q '^$(COMMIT) ' tests/releases/list || echo '$(COMMIT) $(VERSION)' >>tests/releases/list

sim: ## real agents in a simulated region [SCENARIO=FILE SEEDS=1..200 HOSTS=8 SAVE=DIR]
	$(BUILD) --bin simulation
	target/debug/simulation $(if $(HOSTS),--hosts $(HOSTS)) $(if $(SAVE),--save "$(SAVE)") \
	  $(if $(SCENARIO),--scenario "$(SCENARIO)" $(if $(SEEDS),--seeds $(SEEDS)),--seeds $(or $(SEEDS),1..200))

bench: export PATH := $(CURDIR)/target/nebula/root/usr/bin:$(PATH)
bench: ## the benchmarks of tests/bench/README.md [ONLY=attach,dns]
	@.ci/deps bench
	@$(if $(findstring deploy,$(ONLY)),.ci/deps clients)
	@$(if $(findstring install,$(or $(ONLY),install)),$(MAKE) lab-dist)
	@$(if $(findstring expose,$(ONLY)),.ci/deps stack)
	@$(if $(findstring paths,$(ONLY)),[ -x target/nebula/root/usr/bin/nebula ] || .ci/unpack-unstable target/nebula nebula)
	$(CARGO) build --release -p node -p bench -p simulation --bin warren --bin warren-bench --bin warren-convergence --bin simulation
	$(if $(BEFORE),WARREN_BIN=$(abspath $(BEFORE)) target/release/warren-bench $(ONLY))
	$(if $(findstring catalog,$(ONLY)),.ci/stack) target/release/warren-bench $(ONLY)

bench-kernel: ONLY = attach,first-calls,instructions
bench-kernel: ## benchmarks on kernel WireGuard, in QEMU [ONLY=instructions KERNEL=newest]
	$(CARGO) build --release -p node -p bench --bin warren --bin warren-bench
	@BENCH=$(ONLY) tests/kernel/run

fuzz: ## fuzz all that strangers reach; needs nightly Rust and cargo-fuzz [SECONDS=3600]
	@cargo fuzz --version >/dev/null 2>&1 || { echo "cargo-fuzz is missing: cargo install cargo-fuzz" >&2; exit 1; }
	@mkdir -p resolver/fuzz/corpus/answer
	WARREN_CORPUS=$(CURDIR)/resolver/fuzz/corpus/answer $(CARGO) test -p resolver --test corpus
	cd resolver && cargo +nightly fuzz run answer -- -max_total_time=$(or $(SECONDS),60) -max_len=4300
	cd gossip && cargo +nightly fuzz run datagram -- -max_total_time=$(or $(SECONDS),60) -max_len=70000
	WARREN_CORPUS=$(CURDIR)/gossip/fuzz/corpus $(CARGO) test --workspace --lib the_fuzzers_start
	cd gossip && for target in hello join_request certificate stream short_digest; do \
	 cargo +nightly fuzz run $$target -- -max_total_time=$(or $(SECONDS),60) -max_len=8192 || exit; done
	cd netplumb && cargo +nightly fuzz run gate -- -max_total_time=$(or $(SECONDS),60) -max_len=65000 -len_control=5

reference: ## write docs/reference from the code
	WARREN_WRITE_REFERENCE=1 $(CARGO) test --workspace --lib -- --quiet reference_pages_are_current

# mdBook is installed under target/, pinned to the version that the site was reviewed with.
docs: reference ## the documentation as a searchable site: target/site/index.html
	$(CARGO) test --workspace --test documents -- --quiet
	@[ -x target/mdbook/bin/mdbook ] \
	 || $(CARGO) install mdbook --version 0.5.4 --locked --no-default-features --features search --root target/mdbook
	.ci/site target/mdbook/bin/mdbook

fmt: ## format the code
	$(CARGO) fmt --all

install: ## build and install warren, its units and manuals [PREFIX=/usr/local DESTDIR=]
	@node/dist/check-memory
	$(CARGO) build --release -p node --bin warren
	$(ROOT) env DESTDIR=$(DESTDIR) PREFIX=$(PREFIX) node/dist/install

uninstall: ## remove the installed files; keep certificates, configuration and state
	$(ROOT) env DESTDIR=$(DESTDIR) PREFIX=$(PREFIX) node/dist/install --remove

# cargo-deb is installed under target/. It runs once, so it is not worth optimising.
INSTALL_CARGO_DEB := [ -x target/cargo-deb/bin/cargo-deb ] || $(CARGO) install cargo-deb --version 3.8.0 --locked --debug --root target/cargo-deb

deb: ## a Debian package: target/debian/warren_*.deb
	@.ci/deps deb
	@$(INSTALL_CARGO_DEB)
	$(CARGO) build --release -p node --bin warren
	node/dist/pages target/release/warren target/pages
	@rm -rf target/debian
	target/cargo-deb/bin/cargo-deb -p node --no-build --strip

# Only the last step differs from `make install`, so both share the rest of the build.
static: ## a binary for other distributions, without libraries: target/static/warren
	$(CARGO) rustc --release -p node --bin warren -- -C target-feature=+crt-static
	install -D target/release/warren target/static/warren

dist: ## a release for x86-64 and arm64 in target/dist [URL=its-place IMAGE=name:tag]
	@.ci/deps dist
	@$(INSTALL_CARGO_DEB)
	CARGO="$(CARGO)" node/dist/all

# The tests serve the release at this address, inside their lab.
lab-dist:
	@.ci/deps release
	@tests/roots/release >/dev/null
	$(MAKE) dist URL=http://192.0.2.254/dist IMAGE=192.0.2.254:5000/warren:dist

clean: ## remove build artifacts
	$(CARGO) clean
