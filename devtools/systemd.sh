#!/bin/sh
# The Debian package and its service in a Debian of their own, booted twice by systemd: systemd.sh PACKAGE. As root; it
# needs debootstrap and systemd-container. .debian keeps the system that it begins with; the network in there is its own.
set -eu

hosting() {
    package=$(realpath "$1")
    trap 'exit 1' INT TERM
    cd "$(dirname "$0")/.."
    packages=systemd-sysv,dbus,iproute2,ca-certificates,curl,procps  # no Python
    if ! grep -qsx $packages .debian/made; then
        rm -rf --one-file-system .debian
        # shellcheck source=/dev/null
        debootstrap --variant=minbase --include=$packages "$(. /etc/os-release && echo "$VERSION_CODENAME")" .debian > /dev/null
        echo $packages > .debian/made
    fi
    root=$(mktemp -d)
    cgroup=
    trap 'cat "$root/said"; rm -rf "$root"; test -z "$cgroup" || find /sys/fs/cgroup -depth -type d -regex ".*/p2pfs-$$\(/.*\)?" -exec rmdir {} +' EXIT
    cp -a .debian/. "$root"
    cp "$package" "$root/p2pfs.deb"
    cp "$0" "$root/systemd.sh"
    printf '[Service]\nType=oneshot\nExecStart=/bin/sh /systemd.sh\nStandardOutput=append:/said\nStandardError=inherit\n%s\n' \
        'ExecStopPost=/bin/systemctl --no-block poweroff' > "$root/etc/systemd/system/try.service"
    ln -s ../try.service "$root/etc/systemd/system/multi-user.target.wants/"
    set -- --quiet --private-network --register=no --console=pipe --boot --directory="$root"
    if ! test -d /run/systemd/system; then  # nobody here makes a cgroup for it
        cgroup=$(awk '$3 == "cgroup2" {print $2; exit}' /proc/mounts)/p2pfs-$$
        mkdir "$cgroup"
        export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1
        set -- --keep-unit "$@"
    fi
    for _ in first second; do
        (test -z "$cgroup" || sh -c 'echo $PPID' > "$cgroup/cgroup.procs"; exec timeout --foreground 600 systemd-nspawn "$@") < /dev/null
        rm "$root/good"
    done
}

# --- inside --------------------------------------------------------------------------------------------

INI=/etc/p2pfs/node.ini

within() {  # SECONDS COMMAND...: it succeeds by then
    end=$(($(date +%s) + $1)); shift
    until "$@"; do test "$(date +%s)" -lt "$end" || { echo "not in time: $*"; journalctl -n 30; return 1; }; sleep 0.2; done
}
show() { systemctl show --value -p "$1" p2pfs-node; }
is() { test "$(show ActiveState)" = "$1"; }
is_new() { now=$(show MainPID); test "$now" != 0 && test "$now" != "$1" && is active; }
is_there() { su alice -c 'p2pfs-cli cat kept' | cmp - /kept; }
is_waiting() { is activating && test "$(show ExecMainStatus)" = 7; }
fails() { if "$@"; then echo "it should have failed: $*"; return 1; fi; }
option() { sed -i "s|^$1 = .*|$1 = $2|" $INI; }

first_boot() {
    echo '- the package brings user, folders and service; a node is made, and active once it is ready'
    apt-get install -qq /p2pfs.deb > /dev/null
    p2pfs-node init -c $INI --listen=127.0.0.1:4801 > /dev/null
    systemctl enable --now p2pfs-node
    is active
    show StatusText | grep 'listening on 127.0.0.1:4801'

    echo "- its Python is its own, and the authorities and time zones are the system's"
    fails command -v python3
    test ! -e /usr/lib/p2pfs/lib/libssl.so.3 || grep -q 'Apache License' /usr/lib/p2pfs/licenses/openssl.txt
    grep -q /usr/lib/p2pfs/.*/_bulk_tls "/proc/$(show MainPID)/maps"
    test "$(grep -o '/.*/libssl\.so.*' "/proc/$(show MainPID)/maps" | sort -u | wc -l)" = 1
    /usr/lib/p2pfs/bin/python3 -c 'import ssl; assert ssl.create_default_context().get_ca_certs()'
    /usr/lib/p2pfs/bin/python3 -c 'import zoneinfo; assert "/usr/share/zoneinfo" in zoneinfo.TZPATH'

    echo '- who is in the group can use it; others hear how'
    useradd --groups p2pfs alice
    useradd bob
    head -c 5000000 /dev/urandom > /kept
    su alice -c 'p2pfs-cli -q store --name=kept - < /kept' > /dev/null
    is_there
    su bob -c 'p2pfs-cli doctor' | grep 'usermod --append --groups p2pfs bob'
    curl -fsS http://127.0.0.1:4880/readyz
    curl -sS http://127.0.0.1:4881/ | grep -o AccessDenied
    curl -fsS -H "Authorization: Bearer $(p2pfs-cli token --role=read)" http://127.0.0.1:4880/metrics | grep '^p2pfs_process_open_fds'

    echo '- the service can save a master key apart from its data'
    p2pfs-cli s3 kms new first > /dev/null
    grep -q '^first 1 ' /etc/p2pfs/keys/master-keys
    fails test -e /var/lib/p2pfs/master-keys

    echo '- after kill -9, and when it hangs, it is started again'
    pid=$(show MainPID); kill -9 "$pid"; within 20 is_new "$pid"
    pid=$(show MainPID); kill -STOP "$pid"; within 60 is_new "$pid"
    journalctl -p err -o cat -u p2pfs-node | grep 'Fatal Python error: Aborted'

    echo '- a reload takes a new setting, and refuses a wrong one; a start with that fails for good'
    option rate 16MiB; systemctl reload p2pfs-node
    within 5 sh -c 'journalctl -o cat -u p2pfs-node | grep "repair.rate is now 16MiB"'
    option rate fast; fails systemctl reload p2pfs-node
    is active
    fails systemctl restart p2pfs-node
    sleep 7
    is failed
    journalctl -p err -o cat -u p2pfs-node | grep -m1 "'fast' is not a size"
    option rate 64MiB; systemctl restart p2pfs-node

    echo '- it waits for its address, and for its disk'
    option listen 10.9.9.9:4801; fails systemctl restart p2pfs-node
    is_waiting
    ip address add 10.9.9.9/32 dev lo; within 20 is active
    systemctl stop p2pfs-node
    mkdir /disk /srv/disk; cp -a /var/lib/p2pfs /disk/; option data_dir /srv/disk/p2pfs
    install -d -o p2pfs -g p2pfs /srv/disk/p2pfs
    fails systemctl start p2pfs-node
    is_waiting
    fails ls /srv/disk/p2pfs/* 2> /dev/null
    mount --bind /disk /srv/disk; within 20 is active
    is_there
    option data_dir /var/lib/p2pfs; option listen 127.0.0.1:4801; systemctl restart p2pfs-node

    echo '- a stop under load ends in time'
    su alice -c 'yes | p2pfs-cli -q store --name=endless -' > /dev/null 2>&1 &
    sleep 2
    timeout 30 systemctl stop p2pfs-node
    test "$(show Result)" = success
}

second_boot() {
    echo '- after a boot it is back; an upgrade restarts it'
    within 20 is active
    is_there
    pid=$(show MainPID); apt-get install -qq --reinstall /p2pfs.deb > /dev/null; within 20 is_new "$pid"
    is_there

    echo '- removed and purged, it leaves the data, and says where'
    apt-get remove -qq p2pfs > /dev/null
    is inactive
    fails test -e /usr/lib/p2pfs
    apt-get purge -qq p2pfs | grep 'rm -r /var/lib/p2pfs /etc/p2pfs'
    apt-get install -qq /p2pfs.deb > /dev/null
    systemctl start p2pfs-node
    is_there
}

if test $# -gt 0; then
    hosting "$1"
    exit
fi
trap 'test -e /good || journalctl -b -n 30 -o cat' EXIT
if test -e /kept; then second_boot; else first_boot; fi
touch /good
