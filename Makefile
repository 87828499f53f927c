# Everything runs in .venv, which is made on demand and renewed when setup.cfg or setup.py changes.
# Another interpreter: make PYTHON=/path/to/python3.15 venv

# The first that is 3.15 or newer; looked up only when .venv has to be made.
PYTHON = $(shell for python in python3 python3.15; do \
	command -v $$python >/dev/null 2>&1 && \
	$$python -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null && echo $$python && break; done)
BIN = .venv/bin
READY = .venv/.ready
# The programs that devtools/check/install.py keeps out of the system.
export PATH := $(CURDIR)/.peers/bin:$(PATH)
SOURCES = p2pfs tests setup.py bin/p2pfs-node bin/p2pfs-cli devtools

.PHONY: help venv bytecode demo test test-trouble check sim chaos fuzz bench bench-dedup bench-peers bench-scale deb deb-tools image image-tools dist lint format reference clean

help:  ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-12s %s\n", $$1, $$2}' Makefile

$(READY): setup.cfg setup.py
	@python="$(PYTHON)"; test -n "$$python" || { echo 'Python 3.15 or newer is needed; make PYTHON=/path/to/it' >&2; exit 1; }; \
	$$python -c 'import ensurepip' 2>/dev/null || { echo "$$python cannot make a venv, because it lacks the module ensurepip" >&2; exit 1; }; \
	echo "making .venv with $$python"; $$python -m venv --clear .venv
	$(BIN)/pip install --quiet --disable-pip-version-check --editable '.[test,lint]'
	@touch $@

venv: $(READY)  ## the environment in .venv, with all that the other targets need

demo: $(READY)  ## three nodes on this machine: store, kill one, get everything back
	$(BIN)/python -m devtools.demo

# More than the two cores: half of the tests with nodes wait for disks and timers.
WORKERS = 4
ROOM_GIB = 3
PYTEST = $(BIN)/pytest -q --numprocesses=$(WORKERS) --dist=worksteal $(ARGS)
FAST = -m 'not slow and not trouble'
test: WORKERS = 3
test: $(READY)  ## lint and the fast tests: first those on greenlets, then the others
	@test "$$(df -Pk "$${TMPDIR:-/tmp}" | awk 'NR == 2 {print int($$4 / 1048576)}')" -ge $(ROOM_GIB) || { \
		echo "less than $(ROOM_GIB) GiB are free in $${TMPDIR:-/tmp} for the disks of the tests: make room, or set TMPDIR" >&2; exit 1; }
	@# pytest compiles each test file for its asserts, which takes long: once, not in each worker.
	@# That and the tests on greenlets leave a core idle, which lint takes.
	$(MAKE) --no-print-directory lint & \
	test -d tests/__pycache__ || $(BIN)/pytest -q --collect-only >/dev/null; \
	$(PYTEST) $(FAST) --greenlets; failed=$$?; wait $$! && exit $$failed
	$(PYTEST) $(FAST)

test-trouble: $(READY)  ## the other tests of CI: real and simulated nodes, failing disks, released versions
	@test "$$(git rev-parse --is-shallow-repository)" = false || { \
		echo "the released versions are in git's history: use a full clone, or git fetch --unshallow" >&2; exit 1; }
	$(PYTEST) -m 'trouble and not slow' --greenlets
	$(PYTEST) -m 'released or (trouble and not slow)'

# ARGS: make check ARGS='kills manual'; --help lists the steps
check: $(READY)  ## a sample of what CI does not run, or with ARGS=--all everything; as root, and resumable (docs/internals/TESTING.md)
	$(BIN)/python -m devtools.check $(ARGS)

# With PYTHONDONTWRITEBYTECODE set, every measured process would otherwise compile the source.
bytecode: $(READY)
	$(BIN)/python -m compileall -q p2pfs

# ARGS: make bench ARGS='--runs=3 one three'; --help lists the rows, some of which are slow and only run when named
bench: bytecode  ## one table of figures, each beside the wanted one and a reference of this machine
	$(BIN)/python -m devtools.bench $(ARGS)

bench-dedup: bytecode  ## stored bytes and time of version series, by chunker and beside restic and borg (docs/internals/DEDUPLICATION.md)
	$(BIN)/python -m devtools.dedup $(ARGS)

# ARGS: make bench-peers ARGS='--jobs=put,get p2pfs minio'; --install gets missing programs from conda-forge
bench-peers: bytecode  ## the same S3 jobs with p2pfs, MinIO, Garage and SeaweedFS, in one run (docs/internals/FIGURES.md)
	$(BIN)/python -m devtools.competitors $(ARGS)

# ARGS: make sim ARGS='--minutes=60'; make sim ARGS=--seed=7
sim: $(READY)  ## whole clusters on a virtual clock, one for each seed (docs/internals/SIMULATION.md)
	$(BIN)/python -m devtools.sim $(ARGS)

# ARGS: make chaos ARGS='--minutes=30 --seed=7'
chaos: $(READY)  ## seven nodes, users, S3 clients and seeded faults; every promise checked (docs/internals/TESTING.md)
	$(BIN)/python -m devtools.chaos $(ARGS)

# ARGS: make bench-scale ARGS='--most=100000 catalog node'
bench-scale: bytecode  ## what it costs as blocks, pins and members grow (docs/internals/FIGURES.md)
	$(BIN)/python -m devtools.scale $(ARGS)

# ARGS: make fuzz ARGS='--minutes=5 cid car'; atheris, which guides it, has no wheel for some Pythons: then it is blind
fuzz: $(READY)  ## an hour of inputs that nobody thought of, for every parser of foreign bytes (docs/internals/TESTING.md)
	@$(BIN)/python -c 'import atheris' 2>/dev/null || $(BIN)/pip install --quiet --disable-pip-version-check \
		--only-binary=atheris --editable '.[fuzz]' || echo 'atheris cannot be installed here'
	$(BIN)/python -m devtools.fuzz $(ARGS)

# Without the compiler and the headers, the package would silently lack the extensions.
deb-tools:
	@devtools/needs.sh deb debhelper gcc libssl-dev patchelf

deb: deb-tools $(READY)  ## dist/p2pfs_VERSION_ARCH.deb for the Debian that this is: service, man pages, completion, own Python inside
	conf/debian/build $(BIN)/python dist

image-tools:
	@command -v buildah >/dev/null || { echo 'make image needs buildah; on Debian, run: apt install buildah' >&2; exit 1; }
	@test -n "$(BASE)" || test "$$(id -u)" = 0 || { echo 'make image needs root, or BASE=python:3.15-slim-trixie' >&2; exit 1; }
	@test -n "$(BASE)" || devtools/needs.sh image binutils debootstrap patchelf

# BASE: make image BASE=python:3.15-slim-trixie. Without it, debootstrap makes one, which needs root and gets .venv's Python.
image: image-tools $(if $(BASE),,$(READY))  ## dist/p2pfs_VERSION_ARCH.oci.tar and .docker.tar: the container image, built by buildah (docs/CONTAINERS.md)
	conf/container/build dist $(BASE)

# As root, with what `deb` and `image` need. The wheel is built from the sdist, which shows that that is complete.
dist: deb-tools image-tools $(READY)  ## a release in an emptied dist/: sdist, wheel, Debian package and image, with SHA256SUMS
	@test -z "$$(git status --porcelain)" || { echo 'commit or remove your changes: a release is a commit' >&2; exit 1; }
	@grep -Eq "^## $$($(BIN)/p2pfs-cli --version | cut -d' ' -f2) \([0-9]{4}-" CHANGELOG.md || { \
		echo 'give this version its date in CHANGELOG.md' >&2; exit 1; }
	rm -rf dist
	$(BIN)/python -m build --outdir=dist . >/dev/null
	$(MAKE) --no-print-directory deb image
	cd dist && sha256sum p2pfs* | tee SHA256SUMS

lint: $(READY)  ## ruff and mypy --strict
	$(BIN)/ruff check $(SOURCES)
	$(BIN)/mypy

format: $(READY)  ## mend what ruff can mend by itself
	$(BIN)/ruff check --fix $(SOURCES)

reference: $(READY)  ## write conf/node.ini, the pages of options and metrics, man pages and completion, and what others rely on
	$(BIN)/p2pfs-node --print-config > conf/node.ini
	$(BIN)/python -m devtools.write_configuration > docs/CONFIGURATION.md
	$(BIN)/python -m devtools.write_metrics > docs/METRICS.md
	$(BIN)/python -m devtools.write_share
	$(BIN)/python -m tests.released.surface

clean:  ## remove everything that can be made again
	rm -rf .venv .check .peers .fuzz .deps .debian .debian-manual build dist *.egg-info .hypothesis .mypy_cache .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
