# Everything runs in .venv, which is made on demand and renewed when setup.cfg changes.
# Another interpreter: make PYTHON=/path/to/python3.13 venv

# The first that is 3.11 or newer; looked up only when .venv has to be made.
PYTHON = $(shell for python in python3 python3.14 python3.13 python3.12 python3.11; do \
	command -v $$python >/dev/null 2>&1 && \
	$$python -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo $$python && break; done)
BIN = .venv/bin
READY = .venv/.ready
SOURCES = p2pfs tests setup.py bin/p2pfs-node bin/p2pfs-cli devtools

.PHONY: help venv demo test test-released test-trouble test-damage test-slow test-minio properties bench bench-peers bench-dedup bench-scale soak fuzz chaos accidents kills lowest audit-deps lint format reference deb test-deb test-manual image test-image clean

help:  ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-11s %s\n", $$1, $$2}' Makefile

$(READY): setup.cfg
	@python="$(PYTHON)"; test -n "$$python" || { echo 'Python 3.11 or newer is needed; make PYTHON=/path/to/it' >&2; exit 1; }; \
	echo "making .venv with $$python"; $$python -m venv --clear .venv
	$(BIN)/pip install --quiet --disable-pip-version-check --editable '.[test,lint]'
	@touch $@

venv: $(READY)  ## the environment in .venv, with all that the other targets need

demo: $(READY)  ## three nodes on this machine: store, kill one, get everything back
	$(BIN)/python -m devtools.demo

# Two for each of two cores: half of the tests wait for disks and timers.
WORKERS = 4
ROOM_GIB = 3
TROUBLE = tests/cluster/trouble
PYTEST = $(BIN)/pytest -q -m 'not slow' --numprocesses=$(WORKERS) --dist=worksteal
test: lint  ## lint, and all tests but those of real nodes in trouble and the slow ones
	@test "$$(df -Pk "$${TMPDIR:-/tmp}" | awk 'NR == 2 {print int($$4 / 1048576)}')" -ge $(ROOM_GIB) || { \
		echo "less than $(ROOM_GIB) GiB are free in $${TMPDIR:-/tmp} for the disks of the tests: make room, or set TMPDIR" >&2; exit 1; }
	@# pytest compiles each test file for its asserts, which takes long: once, not in each worker.
	@test -d tests/__pycache__ || $(BIN)/pytest -q --collect-only >/dev/null
	$(PYTEST) --ignore=$(TROUBLE)

# They take the released versions from git's history, and would be skipped without it.
test-released: $(READY)  ## the slow tests of compatibility: released versions beside this one, and rolling upgrades
	@test "$$(git rev-parse --is-shallow-repository)" = false || { \
		echo "the released versions are in git's history: use a full clone, or git fetch --unshallow" >&2; exit 1; }
	$(BIN)/pytest -q -m slow --numprocesses=2 --dist=worksteal tests/released

test-trouble: $(READY)  ## real nodes that fail, fill up, are attacked, join, leave and heal: as long again
	$(PYTEST) $(TROUBLE)

# ARGS: make test-damage ARGS='-k ledger'; DAMAGE_SEED=7 in the environment chooses other places for the damage
test-damage: $(READY)  ## every file of a data directory through every kind of damage, on one node and on three
	DAMAGE_CASES=all $(BIN)/pytest -q --numprocesses=2 $(TROUBLE)/damage $(ARGS)

test-slow: $(READY)  ## the slow tests
	@$(BIN)/python -c 'import schemathesis' 2>/dev/null || $(BIN)/pip install --quiet --disable-pip-version-check --editable '.[api]' \
		|| echo 'schemathesis cannot be installed here: nothing tries the API against its OpenAPI document'
	$(BIN)/pytest -q -m slow

# ARGS: make test-minio ARGS='--first=1000 --seeds=50'
test-minio: $(READY)  ## the same seeded S3 requests to p2pfs and to MinIO, which must be on PATH (docs/TESTING.md)
	$(BIN)/python -m devtools.differential $(ARGS)

properties: $(READY)  ## the property tests with other examples than make test has, and more of them
	$(BIN)/pytest -q -m 'hypothesis and not slow' --hypothesis-profile=seek --numprocesses=2
	$(BIN)/pytest -q --hypothesis-profile=seek --numprocesses=2 tests/green

# ARGS: make bench ARGS='--runs=3 one three'; --help lists the rows, some of which are slow and only run when named
bench: $(READY)  ## one table of figures, each beside the wanted one and a reference of this machine
	$(BIN)/python -m devtools.bench $(ARGS)

bench-dedup: $(READY)  ## stored bytes and time of version series, by chunker and beside restic and borg (docs/DEDUPLICATION.md)
	$(BIN)/python -m devtools.dedup $(ARGS)

# ARGS: make bench-peers ARGS='--jobs=put,get p2pfs minio'; --install gets missing programs from conda-forge
bench-peers: $(READY)  ## the same S3 jobs with p2pfs, MinIO, Garage and SeaweedFS, in one run (docs/FIGURES.md)
	$(BIN)/python -m devtools.competitors $(ARGS)

# ARGS: make chaos ARGS='--minutes=30 --seed=7'
chaos: $(READY)  ## seven nodes, users, S3 clients and seeded faults; every promise checked (docs/TESTING.md)
	$(BIN)/python -m devtools.chaos $(ARGS)

# ARGS: make accidents ARGS='--seeds=200 --first=0 --jobs=4 --keep=DIR'
accidents: $(READY)  ## an operator with small disks has accidents and follows the advice; needs root (docs/TESTING.md)
	$(BIN)/python -m devtools.accidents $(ARGS)

kills: $(READY)  ## 1000 rounds of kill -9 at random moments of stores (docs/TESTING.md)
	$(BIN)/python -m devtools.kills $(ARGS)

# ARGS: make bench-scale ARGS='--most=100000 catalog node'
bench-scale: $(READY)  ## what it costs as blocks, pins and members grow (docs/FIGURES.md)
	$(BIN)/python -m devtools.scale $(ARGS)

# ARGS: make fuzz ARGS='--minutes=5 cid car'; atheris, which guides it, has no wheel for some Pythons: then it is blind
fuzz: $(READY)  ## an hour of inputs that nobody thought of, for every parser of foreign bytes (docs/TESTING.md)
	@$(BIN)/python -c 'import atheris' 2>/dev/null || $(BIN)/pip install --quiet --disable-pip-version-check --editable '.[fuzz]' \
		|| echo 'atheris cannot be installed here'
	$(BIN)/python -m devtools.fuzz $(ARGS)

# It needs debhelper, and Debian's own python3.
deb: $(READY)  ## dist/p2pfs_VERSION_ARCH.deb for the Debian that this is: service, man pages, completion, own packages inside
	conf/debian/build $(BIN)/pip dist

test-deb: deb  ## the package and its service in a Debian that systemd boots; root, debootstrap and systemd-container
	devtools/systemd.sh "$$(ls -t dist/p2pfs_*.deb | head -n 1)"

test-manual: deb  ## every command of the pages for users, on four such machines; the same needs, and npm
	$(BIN)/python -m devtools.manual_test "$$(ls -t dist/p2pfs_*.deb | head -n 1)"

# BASE: make image BASE=debian:bookworm-slim. Without it, debootstrap makes one, which needs root.
image:  ## dist/p2pfs_VERSION_ARCH.oci.tar and .docker.tar: the container image, built by buildah (docs/CONTAINERS.md)
	conf/container/build dist $(BASE)

# ARGS: make test-image ARGS='one chart'
test-image: image $(READY)  ## the image, started as the compose files and the chart say; root, docker-compose and helm
	$(BIN)/python -m devtools.image_test "$$(ls -t dist/p2pfs_*.oci.tar | head -n 1)" $(ARGS)

soak: $(READY)  ## an hour of full load on three nodes: nobody is taken for dead, nothing grows
	$(BIN)/python -m devtools.soak $(ARGS)

lowest: $(READY)  ## the tests with the oldest dependencies that setup.cfg allows, in an environment of their own
	$(BIN)/python -m devtools.dependencies lowest

audit-deps: $(READY)  ## known vulnerabilities of the dependencies (pip-audit: needs PyPI itself, a mirror knows none)
	$(BIN)/python -m devtools.dependencies audit

lint: $(READY)  ## ruff and mypy --strict
	$(BIN)/ruff check $(SOURCES)
	$(BIN)/mypy

format: $(READY)  ## mend what ruff can mend by itself
	$(BIN)/ruff check --fix $(SOURCES)

reference: $(READY)  ## write conf/node.ini, docs/CONFIGURATION.md, man pages and completion, and what others rely on
	$(BIN)/p2pfs-node --print-config > conf/node.ini
	$(BIN)/python -m p2pfs.config > docs/CONFIGURATION.md
	$(BIN)/python -m devtools.write_share
	$(BIN)/python -m tests.released.surface

clean:  ## remove everything that can be made again
	rm -rf .venv .peers .fuzz .deps .debian .debian-manual build dist *.egg-info .hypothesis .mypy_cache .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
