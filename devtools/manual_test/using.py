"""The user's steps on a running cluster. Each step continues from the previous one."""

import shlex

from devtools.manual_test.machines import Machine, settle
from devtools.manual_test.pages import Pages

FILES = """mkdir -p photos/2024 src diary
for file in movie.mkv a.jpg photos/2024/a.jpg db.dump build.log diary.txt diary/day src/main.c; do
    head -c 2500000 /dev/urandom > $file
done
echo hello > photos/a.txt"""


def write_command(path: str, text: str) -> str:
    """Return a shell command that writes `text` to `path`."""
    return f"mkdir -p $(dirname {path}); printf %s {shlex.quote(text)} > {path}"


def content(page: Pages, a: Machine, *_: Machine) -> None:
    """USING: store, get, list and remove."""
    a.alice(FILES)
    a.alice(f"truncate -s 64G backup.img; {page('p2pfs-cli store --no-sha256')}; rm backup.img")
    a.alice("p2pfs-cli store --name=logs/a build.log")
    for prefix in ("store --name=photos", "store --keep", "store --expires", "get photos /tmp/",
                  "get photos ~", "cat backup", "ls", "ls --versions photos", "stat photos",
                  "rm photos", "ls --removed", "restore NAME", "rm 'logs", "restore 'logs", "rm --keep-last",
                  "rm --older-than", "df", "id movie", "export photos", "import photos", "help VERB"):
        a.alice(page(f"p2pfs-cli {prefix}", VERB="store", NAME="photos"))
    for prefix in ("ls 'photo", "ls photos/"):
        a.alice(f"p2pfs-cli {page(prefix)} | grep .")
    a.alice("mkdir work; echo draft > work/thesis.md; p2pfs-cli store work")
    a.alice(page("p2pfs-cli find thesis") + " | grep work/thesis.md")
    a.alice(page("p2pfs-cli ls --versions work/") + " | grep added")
    a.alice(page("p2pfs-cli diff photos"))
    a.alice("diff -r photos /tmp/photos")
    a.alice("echo new | tee new.jpg today.log > notes.txt; " + page("p2pfs-cli mv photos"))
    a.alice(page("p2pfs-cli store --name=album/") + "; p2pfs-cli rm album/new.jpg; p2pfs-cli mv album photos")
    a.alice(page("p2pfs-cli store --append"))
    a.alice(page("p2pfs-cli store --if-version", ID="none"))
    a.alice(page("tar c src"))
    a.alice(page("printf '%s\\n' '.cache"))
    a.alice(page("MAILTO").partition(" alice ")[2])


def encryption(page: Pages, a: Machine, *_: Machine) -> None:
    """ENCRYPTION: decrypt a file from its link, with and without p2pfs."""
    store, *gets = page("p2pfs-cli store --encrypt diary").splitlines()
    link = a.alice(store).split()[0]
    cid, key = link.removeprefix("p2pfs:").split("#k=")
    a.export(LINK=link)
    for get in gets:
        a.alice(get.replace("p2pfs:bafkrei…#k=AAEC…", link))
    a.alice("cmp back diary.txt; cmp again diary.txt")
    a.root(f"KEY={key}\n" + page("p2pfs-cli get ipfs://bafkrei", **{"bafkrei…": cid}) + "cmp file ~alice/diary.txt")


def http(page: Pages, a: Machine, *_: Machine) -> None:
    """API, GATEWAY and DASHBOARD: use curl and IPFS clients."""
    cid = a.alice("p2pfs-cli id photos").split()[0]
    a.alice(page("URL=") + "cmp copy.mkv movie.mkv")
    a.alice(page("TOKEN=$(", **{"CID/path/file": f"{cid}/a.txt"}).strip() + " | cmp - photos/a.txt")
    a.alice(page("p2pfs-cli web  "))
    a.export(TOKEN=a.alice(page("p2pfs-cli token --role=store")), GATEWAY="http://127.0.0.1:4880", CID=cid)
    a.alice(page("tar -C photos"))
    a.configure("gateway", "anonymous", "read")
    a.root(page("systemctl reload p2pfs-node"))
    a.until(f"curl http://127.0.0.1:4880/ipfs/{cid}/a.txt")
    a.alice("ln -s /opt/tools/node_modules; PATH=$PATH:$PWD/node_modules/.bin\n" + page('curl "$GATEWAY'))
    a.alice("diff -r out photos")
    a.alice(page("IPFS_GATEWAY=") + " | grep hello")


def clients(page: Pages, a: Machine, b: Machine, *_: Machine) -> None:
    """SECURITY: grant a client access, use it and revoke it."""
    grant, remote_command = page("p2pfs-cli grant --write='*'").splitlines()
    granted = b.alice(grant).split()[-1]
    b.alice(remote_command)
    b.alice(write_command(".config/p2pfs/client.ini", page("[client]\n")) + "; cp -a laptop .config/p2pfs/work")
    b.alice(page("p2pfs-cli --cluster=work ls"))
    a.root(page("p2pfs-cli grant ls"))
    b.alice(f"! {remote_command}")
    a.root(page("p2pfs-cli forget --revoke ID", ID=granted))
    b.alice("rm -r .config")  # from here on, this is a node again
    b.alice(page("p2pfs-cli grant --write=nlp/"))
    alice, bob = (f"p2pfs-cli --node={a.ip}:4801 --tls-dir={it}" for it in ("alice", "bob"))
    b.alice(f"echo weights | {alice} store --keep=7 --name=nlp/model - && {alice} ls nlp/ && ! {bob} cat nlp/model")
    token = a.alice(page("p2pfs-cli token --write=nlp/")).split()[0]
    a.alice(f"curl -H 'Authorization: Bearer {token}' http://127.0.0.1:4880/api/v1/files/nlp/model | grep weights")
    a.alice(page("p2pfs-cli du") + " | grep nlp/")
    a.alice(page("p2pfs-cli rm -r"))
    b.alice("mkdir authority; cd authority\n" + page("umask 077"))


def folders_and_links(page: Pages, a: Machine) -> None:
    """S3 and USING: move folders to and from the bucket `photos`, and share them."""
    for prefix in ("s3 mb drafts", "s3 rb", "ls --versions s3://", "store DIR --name=s3://"):
        a.alice(page(f"p2pfs-cli {prefix}", DIR="photos"))
    a.alice(page("p2pfs-cli cp photos", BUCKET="photos"))
    a.alice("cd $(mktemp -d); " + page("p2pfs-cli get s3://photos/2024/ "))
    a.alice("p2pfs-cli store --name=backup/a a.jpg")
    names = {"CID/path": a.alice("p2pfs-cli store photos").split()[0] + "/a.txt", "BUCKET/KEY": "photos/2024/a.jpg"}
    links = [a.alice(page(f"p2pfs-cli share {it}", **names)) for it in ("--expires", "CID", "backup/", "photos/")]
    a.alice(f"cd $(mktemp -d); {page('p2pfs-cli get LINK', LINK=links[2].split()[0])}; cmp backup/a ~/a.jpg")
    a.alice(page("p2pfs-cli share ls"))
    a.alice(page("p2pfs-cli share revoke", LINK=links[0].split()[0]))


def buckets(page: Pages, a: Machine, b: Machine, c: Machine, d: Machine) -> None:
    """S3: run a standalone server, migrate from it to the cluster, and use the cluster's buckets."""
    d.alice(FILES)
    server_pid = d.alice(
        f"(export P2PFS_S3_LISTEN=0.0.0.0:4881; exec {page('p2pfs-node s3 --data=p2pfs')}) &> said & echo $!"
    )
    d.until("grep AWS_SECRET ~alice/said")
    key, secret = (d.alice(f"grep -oP '{name}=\\K\\S+' said") for name in ("KEY_ID", "SECRET_ACCESS_KEY"))
    d.alice(page("export AWS_").replace("…", key, 1).replace("…", secret) + "cmp a.jpg b.jpg")

    output = a.alice(page("p2pfs-cli s3 key new  ") + "export -p | grep AWS_ >> .variables")
    spare = output.partition("KEY_ID=")[2].split()[0]
    for machine in (a, b, c):  # the Raft leader copies
        machine.root(f"echo {d.ip} old >> /etc/hosts")
    a.alice(write_command("minio.env", f"MINIO_ROOT_USER={key}\nMINIO_ROOT_PASSWORD={secret}\n"))
    a.alice(page("p2pfs-cli mirror add --credentials=minio.env").replace("https://minio:9000", "http://old:4881"))
    a.alice(page("p2pfs-cli mirror promote old") + page("p2pfs-cli mirror rm --force old"))
    d.alice(f"kill {server_pid}; tail --pid={server_pid} -f /dev/null")
    a.alice("mkdir -p drive/{a/b/c,d/e}; touch drive/{a,a/b/c,d/e}/xl.meta")
    a.alice(f"cd drive; test \"$({page('find . -name xl.meta')})\" = ./a")
    server_pid = d.root(f"{page('p2pfs-node s3 --data=/data')} &> said & echo $!")
    d.until("grep AWS_SECRET said")
    d.root(f"kill {server_pid}; tail --pid={server_pid} -f /dev/null")
    a.alice("aws s3 cp a.jpg s3://photos/public/")
    a.alice(write_command("app.env", "AWS_ACCESS_KEY_ID=app\nAWS_SECRET_ACCESS_KEY=the-secret-of-app\n"))
    a.alice(page("p2pfs-cli s3 key import --name") + page("p2pfs-cli s3 key new --role=restic"))
    a.alice(page("p2pfs-cli s3 key import --role=admin"))
    a.alice(write_command("buckets.ini", page("[bucket logs]")) + "\n" + page("(umask 077; openssl rand -hex 20"))
    for prefix in ("put-bucket-versioning", "put-bucket-policy", "create-bucket", "put-bucket-cors"):
        a.alice(page(f"aws s3api {prefix}"))
    a.alice(page("aws s3 cp diary.txt s3://photos/ --sse AES256"))
    a.alice(page("openssl rand"))
    a.alice(f"AWS_DEFAULT_REGION=us-east-1 {page('aws sts get-caller-identity')} | grep UserId")
    a.root(page("p2pfs-cli s3 kms rebind", **{"BUCKET/KEY": "photos/diary.txt"}))
    a.alice("aws s3 cp diary.txt s3://photos/")  # a bucket with an encrypted object has no snapshot
    a.configure("s3", "website_listen", "127.0.0.1:4882")
    a.root(page("systemctl reload p2pfs-node"))
    a.until("command curl --silent http://127.0.0.1:4882/")  # any response: this host name is no bucket's
    a.alice(f"mkdir site; echo welcome > site/index.html\n{page('aws s3 mb s3://blog').strip()} | grep welcome")
    for prefix in ("s3 key rm", "s3 quota", "s3 parity", "ls s3://", "ls s3://photos", "rm s3://", "store a.jpg",
                  "snapshot photos"):
        a.alice(page(f"p2pfs-cli {prefix}", ACCESS_KEY=spare))
    a.alice(f"mkdir got; cd got; {page('p2pfs-cli get s3://photos/2024/a')}")
    folders_and_links(page, a)

    a.alice(f"mv photos photos.old; ({page('mkdir -p ~/photos')}) &> mount.log &")
    a.until("su alice -c 'cmp ~/a.jpg ~/photos/public/a.jpg'")
    a.alice("fusermount3 -u photos")
    copy = f"{page('rclone copy')} src p2pfs:photos/restic/src"  # the key for backups may write below restic/
    a.alice(f"set -a; . ./restic.env; {copy}; echo >> src/main.c; if {copy} --retries=1; then false; fi\n"
            f"{copy} --ignore-existing")
    a.alice(write_command(".config/p2pfs/s3.env", a.alice(page("p2pfs-cli s3 key new"))))
    a.alice(write_command(".config/systemd/user/photos.service", page("[Unit]\nDescription=The ")))
    # She stands for a user who is logged in. Otherwise logind stops her units 10 s after an `su` has ended.
    a.root("loginctl enable-linger alice; systemctl start user@$(id -u alice)")
    a.alice(page("systemctl --user enable --now photos") + "; cp db.dump photos/")
    a.until("p2pfs-cli cat s3://photos/db.dump | cmp - ~alice/db.dump")
    _mounts(page, a)


def one_address(page: Pages, a: Machine, b: Machine, c: Machine, d: Machine) -> None:
    """S3: put HAProxy in front of the nodes, and read through it while one of them is stopped."""
    def listen_on(address: str) -> None:
        for machine in (a, b, c):
            machine.configure("s3", "listen", address)
            machine.root(page("systemctl reload p2pfs-node"))

    listen_on("0.0.0.0:4881")
    d.root(page("apt install haproxy"))
    d.root(f"printf %s {shlex.quote(page('listen p2pfs'))} >> /etc/haproxy/haproxy.cfg")
    d.root(page("systemctl reload haproxy"))
    b.root(page("systemctl stop p2pfs-node"))
    read = f"aws --no-verify-ssl --endpoint-url=https://{d.ip}:4890 s3 cp s3://photos/db.dump - | cmp - db.dump"
    a.alice(f"for _ in 1 2 3; do {read}; done")
    b.root(page("systemctl start p2pfs-node"))
    d.root("systemctl disable --now haproxy")
    settle(a, b, c)
    listen_on("127.0.0.1:4881")


def _mounts(page: Pages, a: Machine) -> None:
    """USING: mount by hand, and at login. Only alice can enter her mounts."""
    def compare(path: str) -> None:
        a.until(f"runuser -u alice -- cmp ~alice/db.dump ~alice/{path}")

    a.alice("p2pfs-cli store --name=s3://photos/2024/db.dump db.dump; rm -rf 2024; mkdir 2024")
    for command, top, path in (
        ("mkdir ~/p2pfs\n", "p2pfs", "buckets/photos/2024/db.dump"), ("p2pfs-cli mount s3:", "2024", "db.dump"),
    ):
        a.alice(f"({page(command)}) &> mount.log &")
        compare(f"{top}/{path}")
        a.alice(f"fusermount3 -u {top}")
    a.alice(write_command(".config/systemd/user/p2pfs-mount.service", page("[Unit]\nDescription=p2pfs mount")))
    a.alice(page("systemctl --user enable --now p2pfs-mount"))
    compare("p2pfs/buckets/photos/2024/db.dump")
    a.alice("systemctl --user disable --now p2pfs-mount; rmdir p2pfs")
