"""Holds the usage text, the single source for argument parsing, help, completion and man pages."""

from __future__ import annotations

USAGE = """\
p2pfs-cli: store files in a p2pfs cluster by their content, and get them back verified.

  p2pfs-cli store movie.mkv     keep a file or directory; prints CID  PATH
  p2pfs-cli ls                  what is stored
  p2pfs-cli get movie.mkv       get it back, from any node
  p2pfs-cli status              is anything lost, or at risk
  p2pfs-cli help VERB           one verb, with its options and examples

Usage:
  p2pfs-cli [options] store [--encrypt | --passphrase | --convergent | --plain] [--name=NAME]
                            [--replicas=N] [--chunker=C] [--hash=H] [--dry-run] [--keep=N] [--expires=TIME]
                            [--preserve | --no-preserve] [--strict] [--one-file-system] [--no-sha256]
                            [--exclude=PATTERN]... [--exclude-from=FILE]... [--] PATH...
  p2pfs-cli [options] get [--output=PATH] [--force] [--update] [--delete] [--dry-run] [--] REF [TARGET]
  p2pfs-cli [options] cat [--offset=SIZE] [--length=SIZE] [--] REF
  p2pfs-cli [options] ls [--versions] [--sort=COLUMN] [--reverse] [--] [REF]
  p2pfs-cli [options] ls --removed [--sort=COLUMN] [--reverse] [--] [PATTERN]...
  p2pfs-cli [options] stat [--] REF...
  p2pfs-cli [options] df
  p2pfs-cli [options] explain [--] REF
  p2pfs-cli [options] rm [--keep-last=N] [--older-than=TIME] [--dry-run] [--] REF...
  p2pfs-cli [options] restore [--dry-run] [--] REF...
  p2pfs-cli [options] id [--chunker=C] [--hash=H] [--one-file-system]
                         [--exclude=PATTERN]... [--exclude-from=FILE]... [--] PATH...
  p2pfs-cli [options] import [--name=NAME] [--replicas=N] [--] FILE
  p2pfs-cli [options] export --output=PATH [--force] [--] REF
  p2pfs-cli [options] peers
  p2pfs-cli [options] status
  p2pfs-cli [options] top
  p2pfs-cli [options] doctor
  p2pfs-cli [options] audit [--wait]
  p2pfs-cli [options] scrub [--wait]
  p2pfs-cli [options] gc [--dry-run]
  p2pfs-cli [options] raise [--replicas=N] [--] [REF]
  p2pfs-cli [options] can-stop
  p2pfs-cli [options] drain [--wait | --cancel]
  p2pfs-cli [options] forget [--revoke] [--] NODE
  p2pfs-cli [options] grant --role=ROLE [--expires=TIME] --output=DIR [--] NAME
  p2pfs-cli [options] invite [--expires=TIME] [--once]
  p2pfs-cli [options] token --role=ROLE [--expires=TIME]
  p2pfs-cli [options] web [--role=ROLE] [--expires=TIME]
  p2pfs-cli [options] snapshot [--] BUCKET
  p2pfs-cli [options] s3 key new [--bucket=BUCKET] [--role=ROLE]
  p2pfs-cli [options] s3 key ls
  p2pfs-cli [options] s3 key rm [--] ACCESS_KEY
  p2pfs-cli [options] s3 quota [--] BUCKET [SIZE]
  p2pfs-cli [options] s3 export [--metadata-only] [--keep=N] [--verify] [--] BACKUP
  p2pfs-cli [options] s3 import [--force] [--] BACKUP [SCOPE]
  p2pfs-cli [options] ledger conflicts [--history=ID] [SCOPE]
  p2pfs-cli [options] ledger restore [--history=ID] [--force] [SCOPE]
  p2pfs-cli [options] ledger discard [--history=ID] [SCOPE]
  p2pfs-cli [options] ledger transfer-leader [--] [NODE]
  p2pfs-cli [options] ledger accept-loss
  p2pfs-cli [options] completion SHELL
  p2pfs-cli [options] help [VERB]
  p2pfs-cli (-h | --help)
  p2pfs-cli --version

Verbs for content:
  store     keep files or directories, `-` for standard input; prints `CID  PATH`, and with --encrypt
            `LINK  PATH`: a REF that has the key in it, so keep it to yourself. What cannot be read,
            sockets and the like are left out and named; a .p2pfsignore says what else is
  get       fetch a whole file or directory, verified; it appears complete or not at all. A directory
            that is there becomes equal to REF with --update, and only what differs is fetched
  cat       write a file, or a range of it, to standard output
  ls        what is stored, each name once, or the entries of a directory or bucket; `ls 'photo*'`:
            names like that; `ls s3://`: the buckets. Into a pipe it prints `CID  SIZE  NAME` of each pin,
            with --removed `CID  SIZE  UNTIL  NAME`
  stat      size, kind, dates, number of blocks and pins of a REF
  df        how much room the cluster has, and how much removed files still hold, until when
  explain   where each block of a REF should be and is, and what would fix what is missing
  rm        remove a name with all its versions, one version by its CID, or an object; until the
            blocks are collected, a day later or as gc_grace says, restore brings pins back
  restore   undo rm: of a name its newest version, of a CID that one; `restore 'photo*'`: all names
            like that which are gone, as ls --removed lists them
  id        the CID of a file or directory, without storing it and without a node
  import    take in a CAR file (`-` for standard input) and pin its roots
  export    write a REF as a CAR file
  snapshot  pin all that is in a bucket now as a directory, called BUCKET@DATE; nothing is copied

Verbs for the cluster; what they begin is the node's work, it goes on when you do not wait:
  peers     every member of the cluster
  status    is anything lost, at risk or short of copies, how much, until when; what the node is
            doing about it; exit code 0 only when healthy
  top       watch it: verdict, nodes, repair and scrub, what users move and how long they wait; q ends
            it. Where that is no terminal: one picture
  doctor    what is wrong with the nodes: clocks, disks, limits, who reaches whom, versions, settings
            that differ; what to do about each. Exit code 0 only when nothing is. Where no node
            answers it says why
  audit     compare what is pinned with this node's disk now: fetch what is missing, hand on what
            belongs to others; nodes do so by themselves after each change and once an hour
  scrub     re-read and verify every block of this node now; a bad one is fetched again
  gc        drop what no pin wants any more from this node now, instead of within the hour
  raise     have a REF, or all that is stored, keep as many copies as the cluster's setting says now,
            or N; what keeps more already goes on to; the nodes make the copies
  can-stop  may this node be switched off now? Exit code 0: all that is stored can still be read
  drain     give all that is on this node to the others; with --wait, stop the node after exit 0
  forget    strike a dead member that will not come back, by its name or id; with --revoke, refuse a
            stolen member, or a client or token by the id that was printed, from now on
  grant     make a folder for --tls-dir, with which NAME may use the cluster from a machine without
            a node; prints the id with which to take that back
  invite    print a token that lets a new machine join: p2pfs-node join TOKEN there does the rest;
            who has it meanwhile can join as well
  token     print a token for HTTP: curl -H "Authorization: Bearer TOKEN" (docs/API.md); it works at
            every node of the cluster, and forget --revoke takes it back by its id
  web       print a link that opens the dashboard and logs your browser in; it has a token in it
  s3 key    make, list and remove access keys for S3 clients (docs/S3.md); every node takes them
  s3 quota  how much a bucket may hold; SIZE sets it, `none` takes it away
  s3 export  back up all buckets, with settings, access keys and versions, as of one moment, into the
            folder BACKUP; only content that the folder lacks is copied
  s3 import  merge BACKUP, a folder or a ledger.jsonl, into this cluster; nothing is deleted, and newer
            objects stay. SCOPE limits it to s3://BUCKET or s3://BUCKET/PREFIX
  ledger conflicts  list acknowledged changes of buckets that only a discarded history had, as after
            nodes were restored from old copies; SCOPE is s3://BUCKET or s3://BUCKET/PREFIX
  ledger restore  apply them; what they replace becomes an earlier version, or a conflict in turn
  ledger discard  give them up for good
  ledger transfer-leader  make NODE, or any other voter, the leader that orders changes of buckets
  ledger accept-loss  give up metadata that is lost, after importing what you have: buckets open again,
            and blocks that no object refers to are collected

Verbs for your shell:
  completion  print what completes verbs, options and names for bash, zsh or fish:
              eval "$(p2pfs-cli completion bash)" in ~/.bashrc
  help      this text, or what a verb does, with examples; VERB --help says the same

Options of all verbs:
  --node=ADDR        the node: path of a control socket, or HOST:PORT with --tls-dir; without it
                     $P2PFS_NODE, else control.sock in the default data directory
  --tls-dir=DIR      folder with the client's cert.pem, key.pem and ca.pem, for HOST:PORT; without it
                     $P2PFS_TLS_DIR
  --cluster=NAME     node and folder as the section [cluster NAME] of client.ini says, or
                     $P2PFS_CLUSTER
  --json             one JSON object per line on standard output; an error is one, too, after its
                     text on standard error
  -q --quiet         no progress and no remarks; results and errors only
  --timeout=TIME     deadline of the whole command, 30s or 10m; without it a command may take
                     as long as it advances, and ends after 60 s of silence
  --key-file=FILE    32 secret bytes (or 64 hex digits) in a file that is yours alone, made by
                     (umask 077; openssl rand -hex 32 > FILE): for links that say #f=
  --passphrase-file=FILE  a file with the passphrase for links that say #p=, and to store so;
                     without it $P2PFS_PASSPHRASE, else it is asked for on the terminal
  -h --help          this text; after a verb, what that one does
  --version          the version

Options of some verbs:
  --name=NAME        the pin's name; without it the file's own. With several PATHs: not allowed.
                     s3://BUCKET/KEY: no pin, but an object of that bucket
  --replicas=N       copies to keep, instead of the cluster's setting
  --chunker=C        fixed-1MiB, fixed-256KiB, fastcdc-1MiB or fastcdc-256KiB: how a file is cut into blocks
  --hash=H           sha2-256 or blake3: what blocks are named by
  --encrypt          encrypt before anything reaches a node; the key is in the link, or outside
                     of it with --key-file. Names and structure are encrypted, too; nodes see
                     sizes and the number of files, and the pin has no name without --name
  --passphrase       encrypt, with a key from a passphrase, outside of the link
  --convergent       encrypt, each file with a key from its content and the --key-file: equal files
                     are stored once, so nodes see which are equal, and whoever has the key file
                     can find out whether you store a file that he knows
  --plain            do not encrypt, whatever client.ini says
  --dry-run          say what would be stored, fetched, removed, restored or collected, and change nothing
  --exclude=PATTERN  leave out what .gitignore would with this line; may be given several times
  --exclude-from=FILE  as many patterns as the file has lines
  --one-file-system  leave out what is mounted below PATH
  --no-sha256        do without the name sha256:HEX, for which the holes of a sparse file are hashed, too;
                     CID and checks stay the same
  --strict           store nothing when anything has to be left out
  --preserve         keep modes and times; CIDs are others then
  --no-preserve      do not, whatever client.ini says
  --keep=N           remove all but the N newest versions of the name, once this one is stored;
                     of s3 export: all but the N newest exports, and the blocks that only they need
  --metadata-only    export no content: an import then needs the blocks to be in the cluster
  --verify           hash the blocks that the backup has already, and replace damaged ones
  --history=ID       only the conflicts of this history: the first column of ledger conflicts
  --update           make a directory that is there equal to REF; what is only there stays
  --delete           with --update: what is only there goes
  --versions         each version of a name, with its date; removed ones that can be restored, too
  --removed          names that are gone, what was removed last first, and until when restore can bring
                     each back; with PATTERNs those like that
  --sort=COLUMN      name, size or date; without it the newest come first
  --reverse          the other way round
  --keep-last=N      leave the N newest versions
  --older-than=TIME  only versions that were stored longer ago, 30d
  --wait             wait for the end, show progress, tell what was done; Ctrl-C ends the waiting only
  --cancel           stop draining, and take the shards back
  --once             the token lets one machine in, and no second one
  -o PATH --output=PATH  where to put it; `-` is standard output, an existing folder: into it, a pipe: written to
  --force            overwrite an existing file; of s3 import and ledger restore: replace newer objects and
                     other settings, too, which become conflicts; never what is locked
  --revoke           no node serves it any more; who knows the secret can come back with another
                     identity, so replace the secret, too
  --role=ROLE        read: see what is stored, and how the cluster is; store: add to it, too;
                     admin: everything, removing among it. Without it an access key is for store
  --bucket=BUCKET    the access key is for this bucket only
  --expires=TIME     how long it is good, 10m or 90d; without it 365d (grant), 1h (invite),
                     30d (token), 1d (web); what is stored is kept for good
  --offset=SIZE      first byte, 1048576 or 1MiB; without it 0
  --length=SIZE      how many bytes; without it to the end

REF, the name of something stored:
  bafy...                   a CID                  bafy.../docs/a.txt   a path inside it
  photos                    a pin's name           photos/2024/a.jpg    a path inside it
  sha256:9f86d081...        the SHA-256 of a stored file; a line that sha256sum printed will do
  BUCKET/KEY                an object that came by S3, if no pin is called so; s3://BUCKET/KEY: in any case
  ipfs://bafy...            as other IPFS tools write it
  p2pfs:bafy...#k=...       the link of something encrypted; p2pfs:bafy.../docs/a.txt#k=... inside
  -                         read from standard input: arguments can be seen by other users

~/.config/p2pfs/client.ini (or in $XDG_CONFIG_HOME) may say for all that you do:
  [client]
  # as --node and --tls-dir
  node = nas:4801
  tls_dir = ~/.config/p2pfs/tls
  [cluster work]
  # the same two for --cluster=work
  node = 10.0.0.1:4801
  tls_dir = ~/.config/p2pfs/work
  [store]
  # yes: keep modes and times
  preserve = no
  # always or never
  encrypt = never
  # link, key-file, passphrase or convergent
  key = link
  key_file = ~/.config/p2pfs/key

Exit codes:
  0  done                            6  no space
  1  a check found something wrong   7  cannot reach the node
  2  usage                           8  too few nodes for the wanted durability
  3  not found                       9  refused: an identity, a limit, an existing file
  4  deadline passed               10  stored, but something was left out
  5  data corrupt                 130  interrupted

Examples:
  p2pfs-cli store --name=photos ~/photos          keep a directory
  tar c src | p2pfs-cli store --name=src.tar -    keep what a program writes
  p2pfs-cli get photos /tmp/                      get it back as /tmp/photos
  p2pfs-cli store --encrypt ~/diary               keep what no node can read; prints its link
  p2pfs-cli cat backup.img --offset=1GiB --length=4KiB | xxd
  p2pfs-cli --json ls | jq -r .cid                for scripts
  p2pfs-cli invite --once | ssh host p2pfs-node join -     a new node on another machine
  p2pfs-cli can-stop && systemctl restart p2pfs-node       restart one when the others can do without
  p2pfs-cli drain --wait && systemctl stop p2pfs-node      take a node away
  p2pfs-cli grant --role=store -o alice alice     let alice store from her own machine
  P2PFS_NODE=nas:4801 p2pfs-cli --tls-dir=~/.config/p2pfs/tls peers
"""
