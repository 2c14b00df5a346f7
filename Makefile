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
TESTS := CARGO="$(CARGO)" .ci/tests
RELEASE ?= $(lastword $(file <tests/releases/list))
RELEASE_ID = $(subst .,_,$(RELEASE))
# Amending a commit must not draw another seed.
COMMIT_SEED = $(shell echo $$((0x$$(.ci/base | cut -c1-7))))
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

.PHONY: help demo test test-all check workflows-check fmt unit e2e differential e2e-newest-docker e2e-podman-network e2e-orchestrators e2e-stack stack-differential e2e-server e2e-stock server-life year e2e-slow share e2e-kernel e2e-arm64 upgrade-check upgrade-check-first release chaos api-client map-check clients monitoring bench bench-kernel sim sim-slow fuzz docs reference install uninstall install-check deb deb-check static static-check dist dist-check lab-dist e2e-release clean deps

FIRST_TARGETS := demo install uninstall test check e2e sim docs
# Prints the help of the targets that grep selects with the options $1.
describe = grep -hE '^[a-z0-9-]+:.*\#\#' $(MAKEFILE_LIST) | grep $1 | sed -E 's/:.*\#\# /\t/; s/^/  /' | expand -t 23

help:
	@echo 'To start with:'
	@for target in $(FIRST_TARGETS); do $(call describe,^$$target:); done
	@printf '\nFor work on warren (see CONTRIBUTING.md):\n'
	@$(call describe,-v $(FIRST_TARGETS:%=-e ^%:))

demo: ## three hosts on this machine, with a check for each feature; KEEP=1 leaves them running
	@.ci/deps demo
	@[ -e target/debug/warren-demo ] || echo "Building warren: the first build takes about 7 minutes on two cores."
	$(BUILD) --bin warren --bin warren-demo
	@target/debug/warren-demo $(if $(filter-out 0,$(KEEP)),--keep)

test: ## unit tests, simulation, and an end-to-end test of each feature; INSTALL=0 installs no packages
	@.ci/deps test
	@rm -f target/left-out
	@.ci/steps '.ci/tests quick' 'make sim HOSTS=8 SEEDS=$(or $(SEEDS),1..20)' \
	  'make sim HOSTS=3 SEEDS=$(or $(SEEDS),1..10)'; code=$$?; .ci/skips; exit $$code

test-all: ## every test, including those that CI leaves out; needs root and micromamba [RESUME=1]
	@.ci/deps test
	@$(if $(filter-out 0,$(RESUME)),,rm -f target/left-out target/passed-*)
	@.ci/steps --record target/passed-$(SOURCE_HASH) \
	  'PART='{1..4}'/4 .ci/tests all' 'make sim HOSTS=8 SEEDS=1..100' 'make sim-slow' 'make upgrade-check'{,-first} \
	  'make upgrade-check RELEASE='{0.2.0,0.3.0,0.4.0,0.5.0,0.6.0,0.7.0,0.8.0} \
	  'make e2e-'{podman-network,newest-docker,stack,server,stock,release} 'make e2e-orchestrators PART='{1..6}/6 \
	  'make e2e ON_KERNEL=1 PART='{1..8}/8 'make '{upgrade-check,e2e-server}' ON_KERNEL=1' \
	  'make e2e-kernel KERNEL='{oldest,newest}' SUITES='{suites,links,tables} \
	  'make e2e-kernel KERNEL=oldest SUITES='{clock,gvisor,limits,tiebreak} \
	  'make '{api-client,map-check,clients,monitoring,install-check,deb-check,static-check,e2e-arm64} tests/roots/workstation; code=$$?; .ci/skips; exit $$code

check: ## formatting, lints, licences
	@.ci/deps check
	shellcheck .ci/* tests/roots/* tests/kernel/{run,init,mixed,uml/{build,init,run}} node/dist/{all,check-memory,fallback,static,warren.openrc} $$(grep -l '^#!' node/dist/release/*) node/src/setup/scripts/*.sh tests/tests/e2e/{install/programs/package,release/openrc.sh}
	$(CARGO) fmt --all -- --check
	$(CARGO) clippy --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --workspace --lib --no-deps
	CARGO="$(CARGO)" .ci/deny check --hide-inclusion-graph --allow duplicate licenses bans sources

workflows-check: ## lint the GitHub workflows; needs micromamba
	@[ -x target/actionlint/bin/actionlint ] \
	 || micromamba create -qy -r $(CURDIR)/target/actionlint.mamba -p $(CURDIR)/target/actionlint --override-channels -c conda-forge actionlint=1.7
	target/actionlint/bin/actionlint

unit: ## unit tests of every crate
	@$(TESTS) unit

e2e: ## hosts and containers as network namespaces, with real agents and packets: make e2e [MATCH=::docker::] [ON_KERNEL=1]
	@$(TESTS) e2e

e2e-slow: ## the tests in tests/lists/slow [PART=1/4]
	@.ci/deps test
	@$(TESTS) slow

share: ## the long tests of the areas that have changed: make share [BASE=7405e6e0] [MINUTES=60]
	@.ci/share

differential: ## random Docker commands on a bridge and on warren: make differential SEEDS=1..200 [DOCKER=newest]
	@.ci/deps test
	$(BUILD) --bin warren
	WARREN_SEEDS=$(SEEDS) $(if $(filter newest,$(DOCKER)),.ci/newest-docker) $(CARGO) test --workspace --test e2e -- runtimes::differential:: catalog::differential:: --nocapture

e2e-newest-docker: ## some of e2e on the Docker of Debian unstable, without installing it
	@.ci/deps test
	@$(TESTS) newest-docker .ci/newest-docker

e2e-podman-network: ## warren as a network of Podman, in a Debian 13 root
	@.ci/deps test
	@$(TESTS) podman-network tests/roots/podman-5

e2e-orchestrators: ## real Nomad and Kubernetes, from conda-forge; needs micromamba [MATCH=::nomad::]
	@.ci/deps test
	@$(if $(OLD_HOSTS),WARREN_PREVIOUS_BIN=$$(.ci/release)) THREADS=1 VERBOSE=1 CARGO="$(CARGO)" .ci/orchestrators .ci/tests orchestrators

e2e-stack: ## real Traefik, Prometheus, PostgreSQL, Samba and Compose; needs micromamba and root [MATCH=::traefik::]
	@.ci/deps stack
	@tests/roots/server >/dev/null
	@THREADS=$(or $(THREADS),2) CARGO="$(CARGO)" .ci/stack .ci/tests stack

stack-differential: ## random stacks on two hosts, beside a Traefik on each docker.sock: make stack-differential SEEDS=1..100
	@.ci/deps stack
	$(BUILD) --bin warren
	WARREN_SEEDS=$(SEEDS) .ci/stack $(CARGO) test --workspace --test e2e -- stack::differential:: --nocapture

e2e-server: ## boots, shutdowns, firewalls and removal on Debian 13 servers; needs root [MATCH=::life::]
	@.ci/deps test
	@tests/roots/server >/dev/null
	@$(if $(ON_KERNEL),tests/roots/laptop >/dev/null)
	@echo "To repeat the server's life of this commit: make server-life SEEDS=$(COMMIT_SEED)..$(COMMIT_SEED)"
	previous=$$(.ci/release) && WARREN_PREVIOUS_BIN=$$previous WARREN_SEEDS=$(COMMIT_SEED)..$(COMMIT_SEED) THREADS=$(or $(THREADS),2) $(TESTS) server

e2e-stock: ## the README, five guides and a reboot on a Debian 13 server with its own kernel, in QEMU; needs root
	@.ci/deps kernel && .ci/deps stack
	@tests/roots/stock-disk >/dev/null
	@VERBOSE=1 TEST_TIMEOUT_S=1800 $(TESTS) stock

# Many seeds take longer than .ci/schedule allows one test.
year: ## a year of absences, wrong clocks and replaced hosts; needs root: make year SEEDS=1..50
	@.ci/deps test
	$(BUILD) --bin warren
	WARREN_SEEDS=$(SEEDS) $(CARGO) test --workspace --test e2e -- years::year:: --nocapture

server-life: ## random reboots, faults and repairs, beside a server without warren; needs root: make server-life SEEDS=1..30
	@.ci/deps test
	@tests/roots/server >/dev/null
	previous=$$(.ci/release) && $(BUILD) --bin warren \
	 && WARREN_PREVIOUS_BIN=$$previous WARREN_SEEDS=$(or $(SEEDS),$(COMMIT_SEED)..$(COMMIT_SEED)) $(CARGO) test --workspace --test e2e -- server::life:: --nocapture

e2e-kernel: ## e2e on kernel WireGuard, native or in QEMU [KERNEL=linux-image-6.12-cloud-amd64 ONLY=namespaces]
	@tests/kernel/run

e2e-arm64: ## an emulated arm64 host: kernel WireGuard, the engine, and a region with an x86-64 host; needs root
	@GUEST=aarch64 tests/kernel/run

upgrade-check: ## a rolling upgrade under traffic, from the last release: make upgrade-check [RELEASE=0.3.0] [FROM=revision]
	@.ci/deps test
	previous=$$(.ci/release $(or $(FROM),$(RELEASE))) \
	 && WARREN_BIN_V$(RELEASE_ID)=$$previous MATCH='::v$(RELEASE_ID)::.*($(or $(MATCH),.))' VERBOSE=1 $(TESTS) upgrade

upgrade-check-first: ## upgrade hosts with running containers from release 0.1.0
	@.ci/deps demo
	previous=$$(.ci/release 1085ec1) && $(BUILD) --bin warren \
	 && WARREN_PREVIOUS_BIN=$$previous $(CARGO) test --workspace --test e2e -- --ignored in_place

release: ## record the files and the surface of a release: make release COMMIT=3d01b4c VERSION=0.2.0
	@[ -n "$(COMMIT)" ] && [ -n "$(VERSION)" ] || { echo "usage: make release COMMIT=3d01b4c VERSION=0.2.0" >&2; exit 2; }
	@.ci/deps demo
	previous=$$(.ci/release $(COMMIT)) && $(BUILD) --bin warren \
	 && WARREN_PREVIOUS_BIN=$$previous WARREN_RELEASE=$(COMMIT) WARREN_VERSION=$(VERSION) $(CARGO) test --workspace --test e2e -- --ignored ::releases::record
	@grep -q '^$(COMMIT) ' tests/releases/list || echo '$(COMMIT) $(VERSION)' >>tests/releases/list

chaos: ## break agents, engines and paths while 20 connections are open: make chaos MINUTES=10 [SEED=7]
	$(BUILD) --bins
	WARREN_CHAOS_MINUTES=$(or $(MINUTES),10) WARREN_CHAOS_SEED=$(SEED) $(CARGO) test --workspace --test e2e -- ::chaos:: --nocapture

# Installs half a gigabyte of compilers and checkers. `make e2e` uses only glibc, musl and dig.
clients: ## test DNS with Go, Node, Java and two zone checkers; and the settings for JGroups, NATS, Netty and Python
	@.ci/deps clients
	$(BUILD) --bin warren
	$(CARGO) test --workspace --test e2e -- ::clients:: --include-ignored

api-client: export PATH := $(CURDIR)/target/python/bin:$(PATH)
api-client: ## validate the API's description, and test a Python client that is generated from it
	@.ci/deps test
	@python3 -c 'import ensurepip' 2>/dev/null || .ci/install python3-venv
	[ -x target/python/bin/pip ] || python3 -m venv target/python
	target/python/bin/pip install -q openapi-python-client==0.29.1 openapi-spec-validator==0.9.0
	target/python/bin/ruff check --no-cache tests/tests/e2e/platform
	$(BUILD) --bin warren
	$(CARGO) test --workspace --test e2e -- platform::client:: --ignored

map-check: ## compare the traffic map with nginx and ApacheBench in Docker containers
	@.ci/deps test
	$(BUILD) --bin warren
	$(CARGO) test --workspace --test e2e -- ::map_nginx:: --ignored --test-threads=1 --nocapture

# Leaves screenshots in target/browser. docs/images/map.png is a copy of one.
monitoring: ## test the status page in Chromium and Orca, and autoscaling with Prometheus
	@.ci/deps monitoring
	npm install --silent --ignore-scripts --prefix target/browser axe-core@4 puppeteer-core@24 @grafana/schema@13 typescript@5
	cd target/browser && NODE_PATH=node_modules node ../../tests/tests/e2e/observation/autoscaling/dashboard.cjs ../../docs/examples/dashboard.json
	$(BUILD) --bin warren
	$(CARGO) test --workspace --test e2e -- ::page:: ::autoscaling:: --ignored --test-threads=1 --nocapture

sim-slow: ## 10 seeds that derive from the commit, and 10 larger regions
	@commit=$$(.ci/base) && first=$$((16#$${commit:0:7} * 100)) && seeds=$$first..$$((first + 9)) \
	 && echo "To repeat the seeds of commit $${commit:0:8}: make sim HOSTS=8 SEEDS=$$seeds" && $(MAKE) sim HOSTS=8 SEEDS=$$seeds
	$(MAKE) sim SEEDS=1..10

sim: ## real agents in a simulated region: make sim SCENARIO=FILE, or random faults with [SEEDS=1..200 HOSTS=8 SAVE=DIR]
	$(BUILD) --bin simulation
	target/debug/simulation $(if $(HOSTS),--hosts $(HOSTS)) $(if $(SAVE),--save "$(SAVE)") \
	  $(if $(SCENARIO),--scenario "$(SCENARIO)" $(if $(SEEDS),--seeds $(SEEDS)),--seeds $(or $(SEEDS),1..200))

bench: export PATH := $(CURDIR)/target/nebula/root/usr/bin:$(PATH)
bench: ## run benchmarks: make bench ONLY=agent,allocation,attach,audit,boot,catalog,churn,convergence,datapath,deploy,dns,expose,faults,growth,guests,install,paths,platform,region,rehearsal,runtimes,simulation,tables,wear (options: tests/bench/README.md)
	@.ci/deps bench
	@$(if $(findstring deploy,$(ONLY)),.ci/deps clients)
	@$(if $(findstring install,$(or $(ONLY),install)),$(MAKE) lab-dist)
	@$(if $(findstring expose,$(ONLY)),.ci/deps stack)
	@$(if $(findstring paths,$(ONLY)),[ -x target/nebula/root/usr/bin/nebula ] || .ci/unpack-unstable target/nebula nebula)
	$(CARGO) build --release -p node -p bench -p simulation --bin warren --bin warren-bench --bin warren-convergence --bin simulation
	$(if $(BEFORE),WARREN_BIN=$(abspath $(BEFORE)) target/release/warren-bench $(ONLY))
	$(if $(findstring catalog,$(ONLY)),.ci/stack) target/release/warren-bench $(ONLY)

bench-kernel: ONLY = attach,first-calls,instructions
bench-kernel: ## benchmarks on kernel WireGuard, in QEMU [ONLY=attach,first-calls,instructions KERNEL=newest]
	$(CARGO) build --release -p node -p bench --bin warren --bin warren-bench
	@BENCH=$(ONLY) tests/kernel/run

fuzz: ## fuzz the resolver, link datagrams and all ports that strangers reach: make fuzz SECONDS=3600 (needs a nightly compiler and cargo-fuzz)
	@cargo fuzz --version >/dev/null 2>&1 || { echo "cargo-fuzz is missing: cargo install cargo-fuzz" >&2; exit 1; }
	@mkdir -p resolver/fuzz/corpus/answer
	WARREN_CORPUS=$(CURDIR)/resolver/fuzz/corpus/answer $(CARGO) test -p resolver --test corpus
	cd resolver && cargo +nightly fuzz run answer -- -max_total_time=$(or $(SECONDS),60) -max_len=4300
	cd gossip && cargo +nightly fuzz run datagram -- -max_total_time=$(or $(SECONDS),60) -max_len=70000
	WARREN_CORPUS=$(CURDIR)/gossip/fuzz/corpus $(CARGO) test --workspace --lib the_fuzzers_start
	cd gossip && for target in hello join_request certificate stream; do \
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

install: ## build and install the command, its units, manual pages and completions: make install [PREFIX=/usr/local] [DESTDIR=]
	@node/dist/check-memory
	$(CARGO) build --release -p node --bin warren
	$(ROOT) env DESTDIR=$(DESTDIR) PREFIX=$(PREFIX) node/dist/install

uninstall: ## remove the installed files; keep certificates, configuration and state
	$(ROOT) env DESTDIR=$(DESTDIR) PREFIX=$(PREFIX) node/dist/install --remove

install-check: ## run the quick start with a binary from `make install`
	@.ci/deps test
	$(MAKE) install DESTDIR=$(CURDIR)/target/installed PREFIX=/usr/local
	WARREN_BIN=$(CURDIR)/target/installed/usr/local/bin/warren $(CARGO) test --workspace --test e2e -- four_commands

# cargo-deb is installed under target/. It runs once, so it is not worth optimising.
INSTALL_CARGO_DEB := [ -x target/cargo-deb/bin/cargo-deb ] || $(CARGO) install cargo-deb --version 3.8.0 --locked --debug --root target/cargo-deb

deb: ## a Debian package: target/debian/warren_*.deb
	@.ci/deps deb
	@$(INSTALL_CARGO_DEB)
	$(CARGO) build --release -p node --bin warren
	node/dist/pages target/release/warren target/pages
	@rm -rf target/debian
	target/cargo-deb/bin/cargo-deb -p node --no-build --strip

deb-check: deb ## install, upgrade and purge the package, and run the quick start with it
	@.ci/deps test
	$(BUILD) --bin warren
	WARREN_PACKAGE=$$(realpath target/debian/*.deb) $(CARGO) test --workspace --test e2e -- --include-ignored the_package four_commands

# Only the last step differs from `make install`, so both share the rest of the build.
static: ## a binary for other distributions, which needs no libraries: target/static/warren
	$(CARGO) rustc --release -p node --bin warren -- -C target-feature=+crt-static
	install -D target/release/warren target/static/warren

static-check: static ## run the static binary on Debian 12 and 13
	@.ci/deps static-check
	for suite in bookworm trixie; do [ -d target/roots/$$suite ] || { mkdir -p target/roots \
	 && mmdebstrap --quiet --variant=apt --include=iproute2,iputils-ping,procps,libnss-myhostname $$suite target/roots/$$suite.part \
	 && mv target/roots/$$suite{.part,}; } || exit 1; done
	$(BUILD) --bin warren
	WARREN_ROOTS="$$(realpath target/roots/{bookworm,trixie})" $(CARGO) test --workspace --test e2e -- --ignored the_static_binary

dist: ## a release for x86-64 and arm64 in target/dist: make dist [URL=where-it-will-be IMAGE=name:tag]
	@.ci/deps dist
	@$(INSTALL_CARGO_DEB)
	CARGO="$(CARGO)" node/dist/all

dist-check: ## run the quick start with the binary that `make dist` has built for this machine
	@.ci/deps test
	@rm -f target/left-out
	@WARREN_BIN=$(CURDIR)/target/dist/warren-$$(uname -m) MATCH=::four_commands $(TESTS) e2e
	@.ci/skips; [ ! -s target/left-out ]

# The tests serve the release at this address, inside their lab.
lab-dist:
	@.ci/deps release
	@tests/roots/release >/dev/null
	$(MAKE) dist URL=http://192.0.2.254/dist IMAGE=192.0.2.254:5000/warren:dist

e2e-release: lab-dist ## install a release by script and by image, on servers of many layouts; needs root [MATCH=::image::]
	@.ci/next-release
	@tests/roots/stock-disk >/dev/null
	@THREADS=$(or $(THREADS),2) TEST_TIMEOUT_S=1800 $(TESTS) release

clean: ## remove build artifacts
	$(CARGO) clean
