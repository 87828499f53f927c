"""The walk for one machine, and its recoveries. Each step continues from the previous one."""

from devtools.manual_test.machines import Machine
from devtools.manual_test.pages import Pages
from devtools.manual_test.using import write_command

RECEIVER_URL = "http://127.0.0.1:8099"
RECEIVER = """
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with open("/run/received", "a") as file:
            print(self.path, self.headers["Title"], body, file=file)
        self.send_response(204)
        self.end_headers()

    do_GET = do_POST

HTTPServer(("127.0.0.1", 8099), Handler).serve_forever()
"""
NO_MKFS = "mkfs.ext4() { :; }\n"
"""A container has no block devices. Its disks are tmpfs, which is empty whenever it is mounted."""
NO_SUDO = 'sudo() { "$@"; }\n'
NO_CERTBOT = 'certbot() { RENEWED_LINEAGE=~/issued sh -ec "${@: -1}"; }\n'
"""Runs only the hook, which is the last argument."""
SIGN = """openssl req -x509 -newkey rsa:3072 -nodes -days 825 -subj /CN=nas.example.org \\
    -addext subjectAltName=IP:10.0.0.1 -keyout /etc/p2pfs/privkey.pem -out /etc/p2pfs/fullchain.pem
chown p2pfs:p2pfs /etc/p2pfs/privkey.pem /etc/p2pfs/fullchain.pem
"""
PASSWORDS = "export P2PFS_PASSPHRASE=words RESTIC_PASSWORD=words\n"
RESTORE_ANSWERS = "printf 'node.kit\\ny\\n' | "
ALERT_S = 300


def walk(page: Pages, a: Machine, b: Machine, *_: Machine) -> None:
    """START: set up one machine from the package, with alerts and a kit. Another backs up to it with restic."""
    a.root(page("apt install ./"))
    for name in ("start", "recovery"):
        a.root(page(f"p2pfs-cli manual {name}"))
    a.root(NO_MKFS + page("mkfs.ext4 -L p2pfs-a") + _mount(page))
    a.root("echo | " + page("p2pfs-node setup").strip() + " > said; grep 'Wrote .*2+2' said")
    a.until(page("p2pfs-cli status\n"))

    a.root(write_command("/opt/receiver.py", RECEIVER) + "; systemd-run /usr/bin/python3 /opt/receiver.py")
    a.until(f"curl {RECEIVER_URL}")
    a.configure("alerts", "webhooks", f"ntfy {RECEIVER_URL}/topic")
    a.root(page("systemctl reload p2pfs-node &&") + "grep -F '(test)' /run/received")
    a.root(page("*/5 ", HEARTBEAT_URL=f"{RECEIVER_URL}/beat").partition(" root ")[2] + "grep /beat /run/received")
    a.root(PASSWORDS + page("p2pfs-cli recovery-kit"))

    a.root(page("p2pfs-cli s3 mb backups"))
    for name in ("restic.env", "p2pfs-ca.pem"):
        b.root(write_command(name, a.root(f"cat {name}")))
    b.root("head -c 20M /dev/urandom > /etc/large")  # only large objects get parity
    b.root(PASSWORDS + page("export $(cat restic.env)"))
    _restore_backup(page, b)
    b.root("mkdir /etc/restic; cp restic.env p2pfs-ca.pem /etc/restic; echo words > /etc/restic/password")
    b.root(page("#!/bin/sh -e"))
    printed = a.root("grep -E '^  (export AWS_|printf )' said")
    b.root(f"{PASSWORDS}{printed}\naws s3 ls | grep backups\n{page('restic -r')}")


def data_disk(page: Pages, a: Machine, b: Machine, *_: Machine) -> None:
    """RECOVERY: a data disk dies, the alert arrives after two minutes, and the disk is replaced."""
    a.root("umount --lazy /mnt/b")
    a.until("grep /mnt/b/p2pfs /run/received", ALERT_S)
    _restore_backup(page, b)
    a.root(NO_MKFS + NO_SUDO + page("umount --lazy --quiet /mnt/b"))
    a.until("p2pfs-cli status && find /mnt/b/p2pfs/packs -name '*.pack' | grep .")


def system_disk(page: Pages, a: Machine, b: Machine, *_: Machine) -> None:
    """RECOVERY: only the data disks and the kit are left, and the new system numbers its users differently."""
    a.root("dpkg --purge p2pfs; rm -r /etc/p2pfs /var/lib/p2pfs /run/received; chown -R 4321:4321 /mnt/?/p2pfs")
    a.root(page("apt install ./"))
    a.root(page("python3 /usr/share/doc/p2pfs/docs/recover.py") + "test -s recovered/config")
    a.root("! p2pfs-node setup /mnt/? 2> said; grep -F '`p2pfs-node restore /mnt/a/p2pfs' said")
    a.root(PASSWORDS + RESTORE_ANSWERS + page("p2pfs-node restore /mnt/a").strip() + " > said; grep Accepted said")
    a.until(page("p2pfs-cli ls s3://") + " | grep backups && p2pfs-cli status")
    a.root(page("p2pfs-node accept --clock") + " | grep 'trusts its clock'")
    a.root(page("p2pfs-cli test-alert") + "; grep -F '(test)' /run/received")
    _restore_backup(page, b)


def https(page: Pages, a: Machine, *_: Machine) -> None:
    """SECURITY: turn on HTTPS, give it a certificate, and let certbot's hook replace that without a reload."""
    fetch = f"curl --cacert /etc/p2pfs/fullchain.pem https://{a.ip}:4881/minio/health/live"
    a.configure("gateway", "auto_https", "off")
    a.root(page("systemctl reload p2pfs-node"))
    a.until(f"curl http://{a.ip}:4881/minio/health/live")
    a.root(page("p2pfs-cli https on") + "; " + fetch.replace("/etc/p2pfs/fullchain.pem", "p2pfs-ca.pem"))
    a.root(SIGN)
    for line in page("[gateway]\ntls_cert").splitlines()[1:]:
        a.configure("gateway", *line.split(" = "))
    a.root(page("systemctl reload p2pfs-node"))
    a.until(fetch)
    a.root("mkdir issued\n" + SIGN.replace("/etc/p2pfs", "issued") + NO_CERTBOT + page("certbot"))
    a.until(f"cmp issued/fullchain.pem /etc/p2pfs/fullchain.pem && {fetch}")


def take_over(page: Pages, a: Machine, b: Machine, *_: Machine) -> None:
    """RECOVERY: a mirror restores earlier states, and takes over. Both machines are then wiped for the next walk."""
    a.root("p2pfs-cli s3 mb photos; p2pfs-cli store LICENSE --name=s3://photos/2025/a")
    a.root("p2pfs-cli store LICENSE --name=backup.tar; p2pfs-cli grant --role=mirror --output=offsite offsite")
    b.root(page("apt install ./") + page("p2pfs-node init -c").replace(a.ip, b.ip))
    b.root(f"echo {a.root('tar c offsite | base64 -w0')} | base64 -d | tar x")
    b.root(f"p2pfs-cli mirror add --credentials=offsite home {a.ip}:4801; p2pfs-cli mirror sync --wait home")
    a.reinstall()
    b.root(page("p2pfs-cli mirror ls --removed", **{"2026-03-01T14:30": "$(date +%FT%T)", "2h": "1s"}))
    b.root(page("p2pfs-cli mirror promote --skip-sync --dry-run") + " --force")
    b.root(page("p2pfs-cli mirror promote --skip-sync home") + " --force")
    b.root("p2pfs-cli cat s3://photos/2025/a | cmp - LICENSE")
    b.reinstall()


def _mount(page: Pages) -> str:
    return page("options=nofail").replace("LABEL=", "").replace("ext4 ", "tmpfs size=1G,mode=0755,")


def _restore_backup(page: Pages, client: Machine) -> None:
    variables = page("export $(cat restic.env)").splitlines()[0]
    client.root(f"{PASSWORDS}{variables}; rm -rf restored .cache/restic\n{page('restic check')}")
