"""Holds the examples and command-specific exit codes for the help page of each command."""

from __future__ import annotations

EXAMPLES = {
    "store": """\
  p2pfs-cli store --name=photos ~/photos              keep a directory under a name
  tar c src | p2pfs-cli store --name=src.tar -        keep what a program writes
  p2pfs-cli store --exclude='*.o' --dry-run src       what would be kept
  p2pfs-cli store --encrypt ~/diary                   keep what no node can read; prints its link
""",
    "get": """\
  p2pfs-cli get photos /tmp/                          as /tmp/photos
  p2pfs-cli get photos/2024/a.jpg                     one file of it, into this folder
  p2pfs-cli get --update --delete photos ~/photos     make ~/photos equal to it; only what differs is fetched
  p2pfs-cli get src.tar -o - | tar x                  into a program
""",
    "cat": """\
  p2pfs-cli cat notes.txt
  p2pfs-cli cat backup.img --offset=1GiB --length=4KiB | xxd
""",
    "ls": """\
  p2pfs-cli ls 'photo*'                               names like that
  p2pfs-cli ls photos/2024                            what is in a directory
  p2pfs-cli ls --versions photos                      all that was stored as photos
  p2pfs-cli ls --removed                              what restore can bring back, and until when
  p2pfs-cli --json ls | jq -r .cid                    for scripts
""",
    "stat": """\
  p2pfs-cli stat photos photos/2024/a.jpg
  sha256sum a.jpg | p2pfs-cli stat -                  is this very file stored?
""",
    "df": """\
  p2pfs-cli df
""",
    "explain": """\
  p2pfs-cli explain photos
""",
    "rm": """\
  p2pfs-cli rm photos                                 the name with all its versions
  p2pfs-cli rm --keep-last=3 photos                   all but the 3 newest
  p2pfs-cli rm --older-than=30d --dry-run photos      what would go
""",
    "restore": """\
  p2pfs-cli restore photos                            undo rm
  p2pfs-cli restore --dry-run 'photos/*'              what would come back
""",
    "id": """\
  p2pfs-cli id movie.mkv                              the CID that `ipfs add` prints, too
""",
    "import": """\
  p2pfs-cli import --name=site site.car
""",
    "export": """\
  p2pfs-cli export photos -o photos.car
""",
    "snapshot": """\
  p2pfs-cli snapshot backups                          prints CID  backups@DATE
""",
    "peers": """\
  p2pfs-cli peers
  P2PFS_NODE=nas:4801 p2pfs-cli --tls-dir=~/.config/p2pfs/tls peers
""",
    "status": """\
  p2pfs-cli status || mail -s 'p2pfs is not well' root </dev/null
""",
    "top": """\
  p2pfs-cli top
""",
    "doctor": """\
  p2pfs-cli doctor
""",
    "audit": """\
  p2pfs-cli audit --wait
""",
    "scrub": """\
  p2pfs-cli scrub --wait
""",
    "gc": """\
  p2pfs-cli gc --dry-run                              how much would be freed
""",
    "raise": """\
  p2pfs-cli raise                                     after [cluster] replicas was raised
  p2pfs-cli raise --replicas=5 photos
""",
    "can-stop": """\
  p2pfs-cli can-stop && systemctl restart p2pfs-node
""",
    "drain": """\
  p2pfs-cli drain --wait && systemctl stop p2pfs-node     take a node away
  p2pfs-cli drain --cancel                                keep it after all
""",
    "forget": """\
  p2pfs-cli forget node-c                             it is broken, and will not come back
  p2pfs-cli forget --revoke node-c                    it was stolen
""",
    "grant": """\
  p2pfs-cli grant --role=store -o alice alice         let alice store from her own machine
""",
    "invite": """\
  p2pfs-cli invite --once | ssh host p2pfs-node join -
""",
    "token": """\
  p2pfs-cli token --role=read --expires=7d
""",
    "web": """\
  xdg-open "$(p2pfs-cli web --role=read)"
""",
    "s3": """\
  p2pfs-cli s3 key new --bucket=backups               prints what aws, restic and others read
  p2pfs-cli s3 key ls
  p2pfs-cli s3 quota backups 500GiB
  p2pfs-cli s3 export --keep=14 /mnt/backup/buckets   every night
  p2pfs-cli s3 import /mnt/backup/buckets s3://photos/2024/
""",
    "ledger": """\
  p2pfs-cli ledger conflicts
  p2pfs-cli ledger restore s3://photos
  p2pfs-cli ledger discard
  p2pfs-cli ledger transfer-leader node-b
""",
    "completion": """\
  eval "$(p2pfs-cli completion bash)"                 in ~/.bashrc
  eval "$(p2pfs-cli completion zsh)"                  in ~/.zshrc, after compinit
  p2pfs-cli completion fish | source                  in ~/.config/fish/config.fish
""",
    "help": """\
  p2pfs-cli help store
""",
}
"""The examples on each command's help page."""

CODES = {
    "store": (10, "stored, but something was left out; standard error names it"),
    "explain": (1, "a block has fewer copies than wanted"),
    "status": (1, "the cluster is not healthy"),
    "doctor": (1, "something is wrong"),
    "audit": (1, "with --wait: something is missing or cannot be read"),
    "scrub": (1, "with --wait: a bad block could not be fetched again"),
    "gc": (1, "something holds the collection up"),
    "can-stop": (1, "this node is needed"),
    "drain": (1, "with --wait: the others do not have all of it"),
    "s3": (1, "export or import left something out, and names it"),
    "ledger": (1, "restore left conflicts, and names them"),
}
"""Exit codes that have a specific meaning for a command."""
