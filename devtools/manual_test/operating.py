"""The operator's steps, from installing a cluster to restoring it. Each step continues from the previous one."""

import re

from devtools.manual_test.machines import Machine, settle
from devtools.manual_test.pages import Pages
from devtools.manual_test.using import write_command

DATA_DIR = "/var/lib/p2pfs"
CHECK_MOVIE = "p2pfs-cli cat movie.mkv | cmp - ~alice/movie.mkv"
CHECK_OBJECT = "p2pfs-cli cat s3://notes/kept.jpg | cmp - ~alice/a.jpg"


def install(page: Pages, a: Machine, b: Machine, c: Machine, d: Machine) -> None:
    """Install a three-node cluster, with the wheel and with the Debian package. A fourth machine stands by."""
    for machine in (a, b):
        machine.root(page("apt install gcc"))
        machine.root("python3.15 -m venv /tmp/build; /tmp/build/bin/pip wheel --no-deps .")
        machine.root(page("python3.15 -m venv /opt"))
        machine.root("ln -s /opt/p2pfs/share/doc/p2pfs /usr/share/doc/")  # the pages name the package's folder
    for machine in (c, d):
        machine.root(page("apt install ./"))
    (token,) = re.findall(r"p2pfs-join-\w+", a.root(page("p2pfs-node init -c")))
    for machine in (b, c):
        machine.root(f"echo {token} | " + page("p2pfs-node join -c"))
    for machine in (a, b, c, d):
        machine.root("useradd --create-home --shell=/bin/bash alice; " + page("usermod", ALICE="alice"))
    settle(a, b, c)
    a.root(page("p2pfs-cli s3 mb shared") + page("systemctl stop p2pfs-node"))
    b.until(page("p2pfs-cli cat s3://shared") + f" | grep {a.name}")
    a.root(page("systemctl start p2pfs-node"))
    settle(a, b, c)


def inspect(page: Pages, a: Machine, b: Machine, c: Machine, _: Machine) -> None:
    """Raise the replica count, and run the commands that inspect and check a cluster."""
    for machine in (a, b, c):
        machine.configure("cluster", "replicas", "3")
        machine.root(page("systemctl reload p2pfs-node"))
    for prefix in ("raise NAME", "raise", "audit --wait", "scrub --wait", "gc --dry-run", "gc --empty-trash",
                   "disk upgrade"):
        a.root(page(f"p2pfs-cli {prefix}", NAME="movie.mkv"))
    settle(a, b, c)
    for prefix in ("p2pfs-cli status", "p2pfs-cli peers", "p2pfs-cli doctor", "df -i",
                  "journalctl -u", "p2pfs-node -c FILE --print"):
        a.root(page(prefix, FILE="/etc/p2pfs/node.ini"))
    a.root(f"(sleep 3; echo q) | TERM=xterm script -qec '{page('p2pfs-cli top')}' /dev/null | grep node-b")
    a.root("PATH=/opt/p2pfs/bin:$PATH; cd /tmp\n" + page("python3 -c 'from p2pfs"))


def ledger(page: Pages, a: Machine, b: Machine, *_: Machine) -> None:
    """Back up the buckets, restore a deleted object, and run the ledger's commands. There are no conflicts."""
    a.alice("aws s3 cp a.jpg s3://photos/2024/; aws s3 mb s3://notes; aws s3 cp a.jpg s3://notes/kept.jpg")
    a.root(page("p2pfs-cli s3 export /mnt"))
    a.root(page("p2pfs-cli s3 import /mnt"))
    a.root("p2pfs-cli s3 export exported")
    a.alice("aws s3 rm s3://notes/kept.jpg")
    a.root(page("p2pfs-cli s3 import FOLDER", FOLDER="exported", **{"[s3://BUCKET/PREFIX]": "s3://notes/kept"}))
    a.root(CHECK_OBJECT)
    for verb in ("conflicts", "restore", "discard"):
        a.root(page(f"p2pfs-cli ledger {verb}"))
    a.root(page("p2pfs-cli cat CID", CID=a.alice("p2pfs-cli id movie.mkv").split()[0]) + " | cmp - ~alice/movie.mkv")
    a.root(page("p2pfs-cli ledger transfer-leader", **{"[NODE]": b.name}) + f" | grep {b.name}")


def read_a_disk(page: Pages, a: Machine, *_: Machine) -> None:
    """STORE: read a data directory with standard tools."""
    cid = a.root("p2pfs-cli store --name=backup.tar ~alice/movie.mkv").split()[0]
    folder = a.root("p2pfs-cli store ~alice/src").split()[0]
    a.root("p2pfs-cli store --hash=blake3 README.md")
    a.root("p2pfs-cli audit --wait; systemctl stop p2pfs-node")
    known = f"DATA_DIR={DATA_DIR} CID={cid} DIRECTORY_CID={folder}; "
    digest = a.root(known + page("python3 -c 'import base64, sys\ntext"))
    a.root(f"DIGEST={digest}; " + page("python3 -c 'import base64, sys\nprint").strip() + f" | grep {cid}")
    a.root(known + "set +e; said=$({ " + page('cd "$DATA_DIR') + "} 2>&1 | grep -v ': OK$'); echo $said; "
           "[[ $said = 'sha512sum: '*'lines found' ]]")  # only the warning that the page mentions
    for prefix in ('python3 - "$DATA', "sqlite3 ", "grep '\"name", "grep -rboa"):
        a.root(known + page(prefix, NAME="main.c"))
    a.root("cmp file ~alice/movie.mkv; systemctl start p2pfs-node")


def change(page: Pages, a: Machine, b: Machine, c: Machine, _: Machine) -> None:
    """Rotate the secret, move a data directory, restart a node, then reboot all machines."""
    old, new = a.root("cat /etc/p2pfs/secret"), a.root(page("p2pfs-node --new-secret"))

    def accept(*lines: str) -> None:
        for machine in (a, b, c):
            machine.root(
                write_command("/etc/p2pfs/secret", "\n".join(lines)) + "; " + page("systemctl reload p2pfs-node")
            )
            machine.until(f"test $({page('grep -c BEGIN', DATA_DIR=DATA_DIR)}) = {len(lines)}")

    old_keys = a.root("p2pfs-cli --json s3 key ls | jq -r .access_key").split()
    accept(old, new)
    accept(new, old)
    a.alice(page("p2pfs-cli s3 key new  ") + "export -p | grep AWS_ >> .variables")
    for key in old_keys:
        a.root(page("p2pfs-cli s3 key rm", ACCESS_KEY=key))
    accept(new)
    a.alice("aws s3 ls s3://notes")
    settle(a, b, c)
    c.root(page("install -d") + "! systemctl is-active p2pfs-node")
    c.configure("node", "data_dir", "/srv/disk/p2pfs")
    c.root(f"systemctl start p2pfs-node; find {DATA_DIR} -mindepth 1 -delete")
    settle(a, b, c)
    b.root(page("p2pfs-cli can-stop &&"))
    for machine in (a, b, c):
        machine.close()
    for machine in (c, b, a):
        machine.boot()
    settle(a, b, c)
    a.root(CHECK_MOVIE)


def alert(page: Pages, a: Machine, b: Machine, c: Machine, d: Machine) -> None:
    """Check that Prometheus on the fourth machine alerts on a node that is down. This takes five minutes."""
    for machine in (a, b, c):
        machine.configure("gateway", "listen", f"{machine.ip}:4880")
        machine.root(page("systemctl reload p2pfs-node"))
    a.root(page("p2pfs-cli token --role=read"))
    d.root(write_command("p2pfs-token", a.root("cat p2pfs-token")))
    d.root(page("install -o prometheus"))
    d.root(write_command("/etc/prometheus/p2pfs-ca.pem", a.root(page("p2pfs-cli https ca"))))
    d.root(write_command("/etc/prometheus/prometheus.yml", page("rule_files")))
    d.root(page("promtool check config") + "; systemctl start prometheus")
    query = "curl 127.0.0.1:9090/api/v1/query --data-urlencode 'query={}' | jq -e '.data.result | length == {}'"
    d.until(query.format("up == 1", 3))
    c.root("systemctl stop p2pfs-node")
    d.until(query.format('ALERTS{alertname="P2pfsNodeDown", alertstate="firing"}', 1), 600)
    c.root("systemctl start p2pfs-node")
    settle(a, b, c)


def _mount(machine: Machine, name: str) -> None:
    machine.root(f"mkdir -p /mnt/{name}; mount -t tmpfs -o mode=0755 disk /mnt/{name}")


def _add(page: Pages, machine: Machine, names: str) -> None:
    for name in names:
        _mount(machine, name)
        machine.root(page("p2pfs-cli disk add /mnt/e\n").replace("/mnt/e", f"/mnt/{name}"))


def _expect(page: Pages, machine: Machine, names: str) -> None:
    listed = f"{page('p2pfs-cli disk ls')} | grep -o ' /mnt/.*/p2pfs  *ok ' | cut -d/ -f3 | tr -d '\\n'"
    machine.until(f"test \"$({listed})\" = {names} && p2pfs-cli status")


def disks(page: Pages, a: Machine, *_: Machine) -> None:
    """Add disks that were mounted after the service started, remove one, and replace a working and a dead one."""
    a.root("mkdir -p /mnt/a; ! p2pfs-cli disk add /mnt/a 2> said; grep 'no disk is mounted' said")
    _add(page, a, "abc")
    _expect(page, a, "abc")
    a.until("find /mnt/b/p2pfs/packs -name '*.pack' | grep .")
    a.root(f"head -c 30M /dev/urandom > new; p2pfs-cli store new; test -z \"$(find {DATA_DIR}/blocks -type f)\"")
    a.root(page("p2pfs-cli disk accept DISK", DISK="/mnt/a/p2pfs") + " | grep accepted")
    a.root("p2pfs-cli disk drain /mnt/c/p2pfs; " + page("p2pfs-cli disk drain --cancel", DISK="/mnt/c/p2pfs"))
    a.root(page("p2pfs-cli disk drain --wait").replace("/mnt/b", "/mnt/c"))
    a.configure("storage", "disks", "/mnt/a/p2pfs, /mnt/b/p2pfs")
    a.root(page("systemctl reload p2pfs-node"))
    a.until("umount /mnt/c")  # systemctl returns before the node has reloaded
    _mount(a, "e")
    a.root(page("p2pfs-cli disk replace /mnt/b /mnt/e\n") + "umount /mnt/b")
    _expect(page, a, "ae")
    a.root("umount --lazy /mnt/e")
    _mount(a, "b")
    a.root("p2pfs-cli disk replace /mnt/e/p2pfs /mnt/b; umount --lazy /mnt/b")
    a.until("p2pfs-cli disk ls | grep ' missing '")
    a.root(page("if grep -q ' /mnt/b"))
    _add(page, a, "b")
    _expect(page, a, "ab")
    a.root(page("p2pfs-cli disk recover").replace("old1", "a").replace("old2", "b").strip() + " | grep 'recovered 0'")
    a.until("find /mnt/b/p2pfs/packs -name '*.pack' | grep .")
    a.root(f"{CHECK_MOVIE}; p2pfs-cli cat new | cmp - new")


def parity(page: Pages, a: Machine, *_: Machine) -> None:
    """With six disks in the cluster, store with parity, convert everything to it, and convert it back."""
    _add(page, a, "de")
    _expect(page, a, "abde")
    a.root("mkdir ~/videos; head -c 9M /dev/urandom > ~/videos/one; " + page("p2pfs-cli store --parity=4+2"))
    a.root(page("p2pfs-cli explain NAME", NAME="videos") + " | grep parity")
    a.root("p2pfs-cli convert --replicas=3 videos")
    for prefix in ("--parity=4+2 --wait", "--parity=4+2"):
        a.root(page(f"p2pfs-cli convert {prefix}"))
    a.root(page("p2pfs-cli convert --replicas=3 s3://") + "; p2pfs-cli convert --replicas=3 --wait")
    a.root(f"{CHECK_MOVIE}; p2pfs-cli cat videos/one | cmp - ~/videos/one")


def replace(page: Pages, a: Machine, b: Machine, c: Machine, d: Machine) -> None:
    """Join the fourth machine over ssh. Then drain one node, forget a dead one and revoke a stolen one."""
    d.root(write_command(".ssh/authorized_keys", a.root("ssh-keygen -q -N '' -f ~/.ssh/id_rsa; cat .ssh/id_rsa.pub")))
    a.root(f"ssh-keyscan {d.ip} > .ssh/known_hosts; " + page("p2pfs-cli invite --once |", HOST=d.ip))
    d.root("systemctl enable --now p2pfs-node")
    settle(a, b, c, d)
    b.root("p2pfs-cli drain; " + page("p2pfs-cli drain --cancel"))
    b.root(page("p2pfs-cli drain --wait"))
    b.root(page("p2pfs-node install --remove"))
    settle(a, c, d)
    c.close()
    a.until("p2pfs-cli peers | grep dead")
    a.root(page("p2pfs-cli forget NAME", NAME=c.name))
    a.root(page("p2pfs-cli forget --revoke NAME", NAME=d.name))
    a.root(CHECK_MOVIE)


def master_keys(page: Pages, a: Machine, b: Machine, *_: Machine) -> None:
    """ENCRYPTION: manage master keys, which the service keeps beside its configuration."""
    a.root("set -e\n" + page("p2pfs-cli s3 kms new payroll"))
    a.root(page("p2pfs-cli s3 kms new NAME", NAME="mail"))
    b.until("grep -q payroll /etc/p2pfs/keys/master-keys")
    a.root(page("p2pfs-cli s3 kms import FILE", FILE="master-keys.txt") + " | grep 'added  payroll version 1'")
    a.root("cd $(mktemp -d); export P2PFS_PASSPHRASE=words; " + page("p2pfs-cli s3 kms export --passphrase"))


def restore_data_dir(page: Pages, a: Machine, *_: Machine) -> None:
    """RECOVERY: the last node loses its data directory, and restores it from its disks."""
    a.root(f"systemctl stop p2pfs-node; find {DATA_DIR} -mindepth 1 -delete; ! systemctl start p2pfs-node")
    a.root("systemctl stop p2pfs-node; " + page("p2pfs-node restore -c"))
    a.root(f"systemctl start p2pfs-node; {CHECK_MOVIE}")
    a.root(page("p2pfs-cli ledger accept-loss") + " | grep 'open again'")
    a.root("echo y | " + page("p2pfs-node accept\n"))
    a.until(CHECK_OBJECT)


def restore_machine(page: Pages, a: Machine, *_: Machine) -> None:
    """RECOVERY: the last node loses its configuration too, and comes back with its recovery kit."""
    a.root("export P2PFS_PASSPHRASE=words; " + page("p2pfs-cli recovery-kit"))
    a.root(f"systemctl stop p2pfs-node; find {DATA_DIR} /etc/p2pfs -mindepth 1 -delete")
    restore = page("p2pfs-node restore /mnt/a").replace("/mnt/c", "/mnt/e")
    a.root("export P2PFS_PASSPHRASE=words; printf 'node.kit\\ny\\n' | " + restore + CHECK_MOVIE)
    a.until(CHECK_OBJECT)
    a.root(f"cp -p {DATA_DIR}/secret /etc/p2pfs")  # the next step backs it up from there


def restore(page: Pages, a: Machine, *_: Machine) -> None:
    """Lose everything except a backup, then restore one file and the buckets."""
    a.root("mkdir backup; cd backup; cp /etc/p2pfs/secret .; p2pfs-cli s3 export buckets")
    a.root("cd backup; " + page("p2pfs-cli export -o", FILE="movie", NAME="movie.mkv"))
    a.root("cd backup; p2pfs-cli recovery-kit node.kit")
    a.root(f"systemctl stop p2pfs-node; find {DATA_DIR} /etc/p2pfs -mindepth 1 -delete")
    a.root(page("p2pfs-node init -c"))
    a.root(f"cd backup; {page('p2pfs-cli import --name', NAME='movie.mkv', FILE='movie')}; {CHECK_MOVIE}")
    a.root("cat backup/secret >> /etc/p2pfs/secret; " + page("systemctl reload p2pfs-node"))
    a.until(f"test $({page('grep -c BEGIN', DATA_DIR=DATA_DIR)}) = 2")
    a.root("cd backup; " + page("p2pfs-cli s3 kms import node.kit"))
    a.root(f"cd backup; p2pfs-cli s3 import buckets; {CHECK_OBJECT}")
