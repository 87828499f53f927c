#!/bin/sh
# Fail at once unless these Debian packages are installed: needs.sh TARGET PACKAGE...
set -eu
target=$1
shift
command -v dpkg-query > /dev/null || { echo "make $target needs Debian or Ubuntu" >&2; exit 1; }
missing=
for package in "$@"; do
    dpkg-query --show --showformat='${Status}\n' "$package" 2> /dev/null | grep -q ' installed$' \
        || missing="$missing $package"
done
test -z "$missing" || { echo "make $target needs more packages; as root, run: apt install$missing" >&2; exit 1; }
