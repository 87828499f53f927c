"""Implements `help` and `--help`, with each command's examples and exit codes, and `manual`."""

import re
import textwrap
from pathlib import Path
lazy import pydoc

from p2pfs import errors
from p2pfs.base import ini
from p2pfs.cli import usage
from p2pfs.cli.invocation import Invocation
from p2pfs.cli.usage import OVERVIEW, PROGRAM, USAGE
lazy from p2pfs.cli import usage_errors

COMMON_SECTIONS = ("Options of all verbs", "~/.config", "Exit codes")

EXAMPLES = {
    "store": """\
  p2pfs-cli store --name=photos ~/photos              store a directory under a name
  tar c src | p2pfs-cli store --name=src.tar -        store a program's output
  p2pfs-cli store --exclude='*.o' --dry-run src       show what would be stored
  p2pfs-cli store ~/photos --name=s3://backups/2024/  store each file as an object
  p2pfs-cli store --encrypt ~/diary                   store it encrypted and print its link
""",
    "get": """\
  p2pfs-cli get photos /tmp/                          download it as /tmp/photos
  p2pfs-cli get photos/2024/a.jpg                     download one file into the current directory
  p2pfs-cli get --update --delete photos ~/photos     synchronize ~/photos; fetch only the differences
  p2pfs-cli get step-2000 --like=step-1000            fetch only what differs from a local file
  p2pfs-cli get s3://backups/2024/ photos             download a folder of a bucket
  p2pfs-cli get https://HOST/share/SECRET/            download from a share link, without a node
  p2pfs-cli get src.tar -o - | tar x                  pipe it into a program
""",
    "mount": """\
  p2pfs-cli mount ~/p2pfs
  p2pfs-cli mount s3://media/films/ ~/films
""",
    "cat": """\
  p2pfs-cli cat notes.txt
  p2pfs-cli cat backup.img --offset=1GiB --length=4KiB | xxd
""",
    "ls": """\
  p2pfs-cli ls 'photo*'                               list matching names
  p2pfs-cli ls photos/2024                            list a directory
  p2pfs-cli ls -r photos                              list everything inside it
  p2pfs-cli ls --versions photos                      list all versions of photos
  p2pfs-cli ls --versions work/thesis.md              list the changes of one file inside work
  p2pfs-cli ls --removed                              list what can be restored, and until when
  p2pfs-cli --json ls | jq -r .cid                    for scripts
""",
    "find": """\
  p2pfs-cli find thesis                               all that has this in its name
  p2pfs-cli find '*.md' work                          search only work
  p2pfs-cli find --versions 'notes/*.txt'             also what was changed or removed since
""",
    "diff": """\
  p2pfs-cli diff photos@2026-12-24 photos             what changed since that day
  p2pfs-cli diff photos@3w photos                     or in the last three weeks
  p2pfs-cli diff photos ~/photos                      what changed since the last store
""",
    "stat": """\
  p2pfs-cli stat photos photos/2024/a.jpg
  sha256sum a.jpg | p2pfs-cli stat -                  check whether this exact file is stored
""",
    "df": """\
  p2pfs-cli df
""",
    "du": """\
  p2pfs-cli du                                        each folder, name and bucket at the top
  p2pfs-cli du nlp/
  p2pfs-cli du s3://backups/2024/
""",
    "cp": """\
  p2pfs-cli cp nlp/model.bin s3://releases/           becomes s3://releases/model.bin
  p2pfs-cli cp site s3://www/v2/                      each file of site becomes an object in v2/
""",
    "explain": """\
  p2pfs-cli explain photos
""",
    "mv": """\
  p2pfs-cli mv draft.md thesis.md                     rename it, with its history
  p2pfs-cli mv nlp/ archive/nlp/                      move a folder of names
""",
    "rm": """\
  p2pfs-cli rm photos                                 remove the name and all its versions
  p2pfs-cli rm -r nlp/old/ s3://logs/2024/            remove whole folders
  p2pfs-cli rm --keep-last=3 photos                   remove all but the 3 newest versions
  p2pfs-cli rm --older-than=30d --dry-run photos      show what would be removed
""",
    "restore": """\
  p2pfs-cli restore photos                            undo rm
  p2pfs-cli restore --dry-run 'photos/*'              show what would be restored
""",
    "id": """\
  p2pfs-cli id movie.mkv                              print the same CID as `ipfs add`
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
  p2pfs-cli status || mail -s 'p2pfs is not healthy' root </dev/null
""",
    "top": """\
  p2pfs-cli top
""",
    "doctor": """\
  p2pfs-cli doctor
""",
    "test-alert": """\
  p2pfs-cli test-alert
""",
    "audit": """\
  p2pfs-cli audit --wait
""",
    "scrub": """\
  p2pfs-cli scrub --wait
""",
    "gc": """\
  p2pfs-cli gc --dry-run                              show how much space would be freed
  p2pfs-cli gc --empty-trash                          free the space of everything removed so far, for good
""",
    "raise": """\
  p2pfs-cli raise                                     after [cluster] replicas was raised
  p2pfs-cli raise --replicas=5 photos
""",
    "convert": """\
  p2pfs-cli convert --parity=4+2                      everything that is stored
  p2pfs-cli convert --parity=4+2 --wait photos s3://backups/2025/
  p2pfs-cli convert --replicas=3 photos
""",
    "can-stop": """\
  p2pfs-cli can-stop && systemctl restart p2pfs-node
""",
    "drain": """\
  p2pfs-cli drain --wait && systemctl stop p2pfs-node     decommission a node
  p2pfs-cli drain --cancel                                return it to service
""",
    "forget": """\
  p2pfs-cli forget node-c                             the node has failed permanently
  p2pfs-cli forget --revoke node-c                    the node was stolen
""",
    "disk": """\
  p2pfs-cli disk ls
  p2pfs-cli disk add /mnt/e                           after you have mounted a new disk there
  p2pfs-cli disk replace /mnt/b /mnt/e                a dead or working disk, by the one at /mnt/e
  p2pfs-cli disk replace /mnt/b /mnt/b                a dead disk, by a new one in its place
  p2pfs-cli disk drain --wait /mnt/b/p2pfs            empty a disk before you remove it
  p2pfs-cli disk forget 3f9a01c2                      the disk has failed permanently
  p2pfs-cli disk recover /mnt/old1 /mnt/old2          the disks of a dead member
""",
    "recovery-kit": """\
  p2pfs-cli recovery-kit --passphrase nas.kit         then keep the file on another machine
""",
    "grant": """\
  p2pfs-cli grant --write=nlp/ --read=datasets/ -o alice alice
                                                      give alice a project, and data to read
  p2pfs-cli grant --write='*' -o laptop laptop        store and remove everywhere, but not administer
  p2pfs-cli grant ls                                  who has access, to what, and until when
  p2pfs-cli grant revoke alice                        end all certificates of that name
""",
    "https": """\
  p2pfs-cli https ca                                  save it for browsers and other clients
  p2pfs-cli https on                                  as root, on the node
""",
    "invite": """\
  p2pfs-cli invite --once | ssh host p2pfs-node join -
""",
    "share": """\
  p2pfs-cli share photos/2024                         a folder, for a week
  p2pfs-cli share --expires=1h s3://backups/db.sql    an object, for an hour
  p2pfs-cli share ls
""",
    "token": """\
  p2pfs-cli token --role=read --expires=7d
  p2pfs-cli token --write=nlp/runs/
""",
    "web": """\
  xdg-open "$(p2pfs-cli web --role=read)"
""",
    "apply": """\
  p2pfs-cli apply --dry-run buckets.ini
  p2pfs-cli apply buckets.ini                         the page s3 of the manual describes the file
""",
    "s3": """\
  p2pfs-cli s3 mb backups
  p2pfs-cli s3 key new --bucket=backups               print credentials for aws, restic and others
  p2pfs-cli s3 key new --name=laptop --bucket=photos,mail --expires=90d
  p2pfs-cli s3 key new --role=backup --bucket=backups --prefix=laptop/
  p2pfs-cli s3 key new --role=restic --bucket=pc      restic cannot destroy its backups with this key
  p2pfs-cli s3 key import --name=loki --bucket=logs loki.env
  p2pfs-cli s3 key import --dry-run s3-iam-info.zip   show the rights that keys from MinIO would get
  p2pfs-cli s3 key ls
  p2pfs-cli s3 kms export --passphrase master-keys.txt
  p2pfs-cli s3 kms rotate --wait default
  p2pfs-cli s3 quota backups 500GiB
  p2pfs-cli s3 parity backups 4+2
  p2pfs-cli s3 export --keep=14 /mnt/backup/buckets   a nightly backup
  p2pfs-cli s3 import /mnt/backup/buckets s3://photos/2024/
""",
    "mirror": """\
  p2pfs-cli mirror add --credentials=offsite home 10.0.0.1:4801
  p2pfs-cli mirror sync --wait home
  p2pfs-cli mirror restore --as-of=2h home s3://photos s3://saved
  p2pfs-cli mirror promote --dry-run home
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
    "manual": """\
  p2pfs-cli manual
  p2pfs-cli manual recovery
""",
    "help": """\
  p2pfs-cli help store
""",
}
"""The examples on each command's help page."""

EXIT_CODES = {
    "store": (10, "stored, but something was left out; standard error lists it"),
    "find": (3, "nothing matches"),
    "diff": (1, "there are differences"),
    "get": (10, "some objects of a folder cannot be files; standard error lists them"),
    "explain": (1, "a block has too few replicas, or a stripe too few blocks"),
    "status": (1, "the cluster is not healthy"),
    "doctor": (1, "a problem was found"),
    "test-alert": (1, "a target did not accept the message"),
    "audit": (1, "with --wait: something is missing or cannot be read"),
    "scrub": (1, "with --wait: a corrupt block could not be fetched again"),
    "gc": (1, "garbage collection is blocked"),
    "can-stop": (1, "this node is needed"),
    "drain": (1, "with --wait: some data has not reached the other nodes"),
    "disk": (1, "drain --wait: blocks are left; recover: a block is damaged"),
    "recovery-kit": (1, "the kit lacks a master key"),
    "grant": (10, "ls, revoke: the list may be incomplete; standard error says why"),
    "s3": (1, "export or import skipped something, and lists it"),
    "mirror": (1, "something was not copied or restored, or an alert is open"),
    "ledger": (1, "restore left conflicts, and lists them"),
}
"""Exit codes that have a specific meaning for a command."""
INDEX = "readme"


def help_(call: Invocation) -> int:
    """Print a command's help page, or the list of commands."""
    verb = call.options["VERB"]
    print(page(verb) if verb else OVERVIEW, end="")
    return 0


def help_for(words: list[str]) -> str:
    """Return the help text for a command line with `--help`. Raises UsageError for an unknown command."""
    verb = next((word for word in words if word in EXAMPLES), None)
    if verb is None and not words[0].startswith("-"):
        verb = words[0]  # `add --help`: the error suggests the command that was meant
    return page(verb) if verb else OVERVIEW


def page(verb: str) -> str:
    """Return a command's description, usage, options and examples. Raises UsageError for an unknown command."""
    if verb == "all":
        return USAGE
    if verb == "options":
        return "\n\n".join(it for it in USAGE.split("\n\n") if it.startswith(COMMON_SECTIONS)) + "\n"
    if verb not in EXAMPLES:
        raise errors.UsageError(usage_errors.unknown_verb(verb, list(EXAMPLES)))
    lines = usage.verb_usages(verb)
    parts = [f"{PROGRAM} {name}: {text}" for name, text in descriptions(verb)]
    parts.append("Usage:\n" + "\n".join(f"  {PROGRAM} {line.rstrip()}" for line in lines))
    if options := usage.usage_options(lines):
        parts.append("Options:\n" + "\n".join(options))
    if any("REF" in line or "OLD NEW" in line for line in lines):
        parts.append("REF, the name of something stored:\n" + usage.section("REF, "))
    if verb in EXIT_CODES:
        code, meaning = EXIT_CODES[verb]
        parts.append(f"Exit code {code}: {meaning}. Others: {PROGRAM} help options")
    parts.append("Examples:\n" + EXAMPLES[verb])
    global_names = " ".join(usage.option_names(text)[-1] for text in usage.global_options())
    parts.append(f"Options of all verbs (see {PROGRAM} help options):\n  {global_names}")
    return "\n\n".join(part.strip("\n") for part in parts) + "\n"


def descriptions(verb: str) -> list[tuple[str, str]]:
    """Return the name and description of a command, or of each of its subcommands, from the usage text."""
    titles = ("content", "the cluster", "mirrors", "your shell")
    entries = (
        text.strip().partition("  ") for title in titles for text in usage.entries(f"Verbs for {title}")
    )
    return [
        (name, textwrap.fill(re.sub(r"\n +", " ", text.strip()), 100, initial_indent=" " * 20).lstrip())
        for name, _, text in entries if name.split()[0] == verb
    ]


def manual(call: Invocation) -> int:
    """Show a page, in a pager on a terminal. It may be named as a link names it: `../S3.md#connect-a-client`."""
    root = find_root()
    pages = {it.stem.lower(): it for pattern in ("*.md", "docs/*/*.md", "docs/*.md") for it in root.glob(pattern)}
    name = Path((call.options["PAGE"] or INDEX).partition("#")[0]).stem.lower()
    if name not in pages:
        raise errors.NotFound(f"the manual has no page {name[:40]!r}{ini.did_you_mean(name, sorted(pages))}")
    text = pages[name].read_text("utf-8")
    if name == INDEX:
        text += f"\n`p2pfs-cli manual PAGE` shows a page. The folders docs/ and conf/ are in {root}.\n"
    if call.output.is_json:
        call.output.result({"page": name, "path": str(pages[name]), "text": text}, text)
    else:
        pydoc.pager(text)
    return 0


def find_root() -> Path:
    """Return the checkout, or the installed folder with the same `docs` and `conf`. Raises NotFound."""
    parents = Path(__file__).resolve().parents
    for root in (parents[2], *(it / "share/doc/p2pfs" for it in parents)):
        if (root / "docs/recover.py").is_file():
            return root
    raise errors.NotFound("the manual is missing from share/doc/p2pfs, which minimal systems leave out")
