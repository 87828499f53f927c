"""Holds the usage text, the single source for parsing, help, completion and man pages, and extracts its parts."""

OVERVIEW = """\
p2pfs-cli: store files in a p2pfs cluster, and get them back verified.

Usage: p2pfs-cli [options] VERB ...

  Files        store  get  cat  ls  find  stat  du  mount
  Versions     diff  mv  rm  restore
  Buckets      s3  apply  snapshot  cp
  Health       status  df  top  doctor  explain  test-alert
  Machines     peers  invite  disk  can-stop  drain  forget
  Backups      recovery-kit  mirror  export  import
  Access       share  web  token  grant  https
  Maintenance  audit  scrub  gc  raise  convert  ledger
  Others       id  completion  manual  help

  p2pfs-cli store movie.mkv     store a file or directory
  p2pfs-cli get movie.mkv       download it from any node
  p2pfs-cli s3 key new          make a key for S3 clients
  p2pfs-cli status              show whether data is lost or at risk
  p2pfs-cli web                 print a link to the console

  p2pfs-cli help VERB           what a verb does, its options and examples
  p2pfs-cli help options        --node, --json and others; exit codes
  p2pfs-cli manual              the manual
"""
"""What `--help` prints: one screen of 80 by 24."""

USAGE = """\
p2pfs-cli: store files in a p2pfs cluster by their content, and get them back verified.

Usage:
  p2pfs-cli [options] store [--encrypt | --passphrase | --convergent | --plain] [--name=NAME]
                            [--replicas=N] [--chunker=C] [--hash=H] [--dry-run] [--keep=N] [--expires=TIME]
                            [--preserve | --no-preserve] [--strict] [--one-file-system] [--no-sha256]
                            [--parity=CODE] [--like=REF] [--rehash] [--exclude=PATTERN]...
                            [--exclude-from=FILE]... [--tag=TAG]... [--if-version=ID] [--append] [--] PATH...
  p2pfs-cli [options] get [--output=PATH] [--force] [--update] [--delete] [--dry-run] [--use-umask]
                          [--like=REF] [--] REF [TARGET]
  p2pfs-cli [options] cat [--offset=SIZE] [--length=SIZE] [--] REF
  p2pfs-cli [options] mount [--allow-other] [--cache=SIZE] [--] (REF DIR | DIR)
  p2pfs-cli [options] ls [--versions] [--recursive] [--sort=COLUMN] [--reverse] [--] [REF]
  p2pfs-cli [options] ls --removed [--sort=COLUMN] [--reverse] [--] [PATTERN]...
  p2pfs-cli [options] find [--versions] [--] GLOB [REF]
  p2pfs-cli [options] diff [--exclude=PATTERN]... [--exclude-from=FILE]... [--] OLD NEW
  p2pfs-cli [options] stat [--] REF...
  p2pfs-cli [options] df
  p2pfs-cli [options] du [--fresh] [--] [PREFIX]
  p2pfs-cli [options] explain [--] REF
  p2pfs-cli [options] mv [--force] [--dry-run] [--] OLD NEW
  p2pfs-cli [options] rm [--recursive] [--keep-last=N] [--older-than=TIME] [--dry-run] [--] REF...
  p2pfs-cli [options] restore [--dry-run] [--] REF...
  p2pfs-cli [options] id [--chunker=C] [--hash=H] [--one-file-system]
                         [--exclude=PATTERN]... [--exclude-from=FILE]... [--] PATH...
  p2pfs-cli [options] import [--name=NAME] [--replicas=N] [--parity=CODE] [--] FILE
  p2pfs-cli [options] export --output=PATH [--force] [--use-umask] [--] REF
  p2pfs-cli [options] share ls
  p2pfs-cli [options] share revoke [--] LINK...
  p2pfs-cli [options] share [--expires=TIME] [--] REF
  p2pfs-cli [options] peers
  p2pfs-cli [options] status [--verbose] [--workers]
  p2pfs-cli [options] top
  p2pfs-cli [options] doctor
  p2pfs-cli [options] test-alert
  p2pfs-cli [options] audit [--wait]
  p2pfs-cli [options] scrub [--wait]
  p2pfs-cli [options] gc [--empty-trash] [--dry-run]
  p2pfs-cli [options] raise [--replicas=N] [--] [REF]
  p2pfs-cli [options] convert (--parity=CODE | --replicas=N) [--wait] [--] [REF...]
  p2pfs-cli [options] can-stop
  p2pfs-cli [options] drain [--wait | --cancel]
  p2pfs-cli [options] forget [--revoke] [--dry-run] [--] NODE
  p2pfs-cli [options] disk ls
  p2pfs-cli [options] disk add [--] DIR
  p2pfs-cli [options] disk replace [--] OLD NEW
  p2pfs-cli [options] disk drain [--wait | --cancel] [--] DISK
  p2pfs-cli [options] disk forget [--dry-run] [--] DISK
  p2pfs-cli [options] disk accept [--] DISK
  p2pfs-cli [options] disk recover [--] PATH...
  p2pfs-cli [options] disk upgrade
  p2pfs-cli [options] recovery-kit [--passphrase] [--] FILE
  p2pfs-cli [options] grant ls
  p2pfs-cli [options] grant revoke [--dry-run] [--] CLIENT...
  p2pfs-cli [options] grant [--role=ROLE] [--read=PREFIX]... [--write=PREFIX]... [--expires=TIME]
            --output=DIR [--] NAME
  p2pfs-cli [options] invite [--expires=TIME] [--once]
  p2pfs-cli [options] token [--role=ROLE] [--read=PREFIX]... [--write=PREFIX]... [--expires=TIME]
  p2pfs-cli [options] web [--role=ROLE] [--read=PREFIX]... [--write=PREFIX]... [--expires=TIME]
  p2pfs-cli [options] https ca
  p2pfs-cli [options] https on
  p2pfs-cli [options] snapshot [--] BUCKET
  p2pfs-cli [options] cp [--] REF TARGET
  p2pfs-cli [options] apply [--dry-run] [--] FILE
  p2pfs-cli [options] s3 mb [--] BUCKET
  p2pfs-cli [options] s3 rb [--] BUCKET
  p2pfs-cli [options] s3 key new [--name=NAME] [--bucket=BUCKET] [--role=ROLE] [--expires=TIME]
                                 [--prefix=PREFIX]
  p2pfs-cli [options] s3 key import [--name=NAME] [--bucket=BUCKET] [--role=ROLE] [--expires=TIME]
                                    [--prefix=PREFIX] [--profile=NAME] [--minio-root=USER]
                                    [--ignore-policy] [--dry-run] [--] [FILE]
  p2pfs-cli [options] s3 key ls
  p2pfs-cli [options] s3 key rm [--] ACCESS_KEY
  p2pfs-cli [options] s3 kms new [--] NAME
  p2pfs-cli [options] s3 kms ls
  p2pfs-cli [options] s3 kms rotate [--wait] [--] NAME
  p2pfs-cli [options] s3 kms export [--passphrase] [--force] [--] FILE
  p2pfs-cli [options] s3 kms import [--] FILE
  p2pfs-cli [options] s3 kms rm [--] NAME [KEY_VERSION]
  p2pfs-cli [options] s3 kms rebind [--] SCOPE
  p2pfs-cli [options] s3 quota [--] BUCKET [SIZE]
  p2pfs-cli [options] s3 parity [--] BUCKET [SETTING]
  p2pfs-cli [options] s3 export [--metadata-only] [--keep=N] [--verify | --trust-sizes] [--] BACKUP
  p2pfs-cli [options] s3 import [--force] [--] BACKUP [SCOPE]
  p2pfs-cli [options] ledger conflicts [--history=ID] [SCOPE]
  p2pfs-cli [options] ledger restore [--history=ID] [--force] [SCOPE]
  p2pfs-cli [options] ledger discard [--history=ID] [SCOPE]
  p2pfs-cli [options] ledger transfer-leader [--] [NODE]
  p2pfs-cli [options] ledger accept-loss
  p2pfs-cli [options] mirror add [--credentials=PATH] [--profile=NAME] [--retain=TIME] [--interval=TIME]
                      [--rate=SIZE] [--adopt] [--] NAME SOURCE [ONLY...]
  p2pfs-cli [options] mirror ls [--removed] [NAME]
  p2pfs-cli [options] mirror sync [--wait] NAME
  p2pfs-cli [options] mirror verify [--secret-file=FILE] NAME
  p2pfs-cli [options] mirror ack NAME
  p2pfs-cli [options] mirror restore [--as-of=TIME] [--incomplete] [--] NAME SOURCE TARGET
  p2pfs-cli [options] mirror promote [--as-of=TIME] [--incomplete] [--secret-file=FILE] [--force]
                      [--skip-sync] [--dry-run] NAME
  p2pfs-cli [options] mirror prune [--as-of=TIME] [--force] NAME
  p2pfs-cli [options] mirror rm [--force] [--discard-copy] NAME
  p2pfs-cli [options] completion SHELL
  p2pfs-cli [options] manual [PAGE]
  p2pfs-cli [options] help [VERB]
  p2pfs-cli (-h | --help)
  p2pfs-cli --version

Verbs for content:
  store     store files or directories (`-` for standard input) and print `CID  PATH`. With --encrypt it
            prints `LINK  PATH`; the link contains the key, so keep it secret. Unreadable files, sockets
            and the like are skipped and reported; a .p2pfsignore file excludes more
  get       download and verify a file or directory; it appears complete or not at all. With --update,
            synchronize a directory or file with REF and download only the differences
  cat       write a file, or a range of it, to standard output
  mount     show a directory, a bucket or everything as a read-only file system, until Ctrl-C;
            each read then has the --timeout, by default 30s
  ls        list stored names, or the entries of a directory or bucket; `ls 'photo*'` filters by pattern
            and `ls s3://` lists the buckets. Into a pipe it prints `CID  SIZE  NAME` for each version,
            or with --removed `CID  SIZE  UNTIL  NAME`
  find      search the names, and inside stored directories, everywhere or below REF. GLOB is a part of
            a file's name, or a pattern such as '*.md' or 'docs/**/*.md'; case matters if it has a capital
  diff      list what was added, removed and changed from OLD to NEW. Each is a REF, or one is a local
            path such as ./photos; exits with 0 only if they are equal
  stat      show the size, kind, dates, number of blocks and pins of a REF
  df        show the cluster's free space, and how much removed files still occupy and until when
  du        show what a name, a folder or s3://BUCKET takes: its SIZE, its SPACE on the disks with old
            versions and redundancy, and how much of that its removal FREES
  explain   show where each block of a REF is and should be, and how to repair missing ones
  mv        rename a name with all its versions, or each name in a folder; a NEW that ends with a slash is a
            folder. With --force, NEW may exist, and its own versions become the earlier ones
  rm        remove a name with all its versions, one version by its ID or date, or an object; restore
            brings pins back until garbage collection deletes their blocks (after gc_grace, one day by default)
  restore   undo rm: restore all versions of a name that were removed together, or one by its ID or date;
            `restore 'photo*'` restores all matching names that ls --removed lists
  id        print the CID of a file or directory without storing it; needs no node
  import    import a CAR file (`-` for standard input) and pin its roots
  export    write a REF as a CAR file
  share     print a link that opens one file or folder without a login, on every node; it shows new
            versions, unless REF names one. share ls lists links; share revoke ends them, by link or id
  snapshot  pin the current contents of a bucket as a directory named BUCKET@DATE; no data is copied
  cp        make objects at the TARGET s3://BUCKET/KEY of a stored file, directory or folder; no data is sent

Verbs for the cluster (work that they start continues on the node if you do not wait):
  peers     list the members of the cluster
  status    say whether the data is safe, what has failed and what to do about it; exits with 0
            only if the cluster is healthy
  top       show health, nodes, repair, scrub, throughput and latency live; q quits. Without a
            terminal, print one frame
  doctor    check the nodes' clocks, disks, limits, connectivity, versions and settings, and suggest
            fixes; exits with 0 only if it finds no problem. If no node responds, it explains why
  test-alert  send the current health to the webhooks and the command in this node's [alerts]
  audit     compare this node's disk with the pins now: fetch missing blocks and move those that
            belong elsewhere; nodes do this automatically after each change and once an hour
  scrub     re-read and verify every block of this node now; corrupt blocks are fetched again
  gc        run garbage collection on this node now instead of within the hour
  raise     raise the replication factor of a REF, or of all pins, to the cluster's setting or to N;
            it is never lowered, and the nodes create the replicas in the background
  convert   change REFs, s3://BUCKET[/PREFIX], or everything to parity or to replicas, with all
            versions; the nodes do it in the background, and the CIDs stay the same
  can-stop  check whether this node can be stopped now; exits with 0 if all data stays readable
  drain     move this node's data to the other nodes; with --wait, exit code 0 means it can be stopped
  forget    remove a dead member that will not return, by name or id; with --revoke, permanently
            reject a stolen member, a client, or a token by the id printed when it was issued.
            It first says what may be lost
  disk ls   list the disks of all nodes, with their state and space
  disk add  use the disk that is mounted at DIR too: create its folder, list it in node.ini, reload the
            node and show the progress. Run it on the node's machine, with sudo; nothing is formatted
  disk replace  like disk add for NEW; then copy or rebuild the blocks of OLD, an id, path or mount point,
            and forget it, unless a file needs it. After an interruption, run it again
  disk drain  move the blocks of a disk of this node, given by id or path, to its other disks;
            with --wait, exit code 0 means that the disk can be removed
  disk forget  stop expecting a drained, failed or missing disk of this node; disk drain --cancel undoes it.
            It first names the files that cannot be read without the disk; in a large store, use --dry-run
  disk accept  use a disk that status calls failing as a sound one again, until it gives a new reason
  disk recover  read the disks of a dead member, mounted at PATHs on this node's machine, and copy the
            blocks that the cluster lacks; nothing is written to them
  disk upgrade  let all nodes append blocks to packs, as new installations do. Older versions can then
            no longer open their data
  recovery-kit  write this node's configuration, secret and keys to FILE, for p2pfs-node restore; it
            replaces only an earlier kit that has nothing more
  grant     create a directory for --tls-dir that lets NAME use the cluster from a machine without
            a node. grant ls lists these certificates. grant revoke ends all of a CLIENT's name,
            or one by its id or by the path of its directory, such as ./alice. One from 0.10.0 is
            listed only once it has been used
  invite    print a token that lets a new machine join with p2pfs-node join; anyone who has
            the token can join while it is valid
  token     print a token for the HTTP API's header "Authorization: Bearer TOKEN"; it is valid on
            every node of the cluster, and forget --revoke revokes it by its id
  web       print a link that opens the console and logs your browser in; the link contains a token
  https     `ca` prints the authority that clients must trust for the node's own certificates. `on` sets
            [gateway] auto_https in its configuration and reloads it; other machines then need https://
  apply     create the buckets and access keys that FILE describes, and give them its settings. It can be
            repeated, and leaves alone what FILE does not name
  s3 mb     create a bucket
  s3 rb     delete a bucket that has no objects, versions or delete markers
  s3 key    create, list and remove access keys for S3 clients; they are valid on every node. `import`
            adds a key that applications already have, from FILE, standard input or a prompt: an env file,
            an AWS credentials or CSV file, or the JSON of mc. From MinIO's IAM export it adds all keys,
            with no more rights than they had. The last use in `ls` is recorded once an hour
  s3 kms    manage the master keys of server-side encryption. rotate makes a new version and rewraps the
            objects' keys; export saves all keys to FILE, as no other backup has them; rm removes an
            unused key, or one earlier version; rebind recovers objects that status names as lacking a MAC
  s3 quota  show a bucket's quota; SIZE sets it and `none` removes it
  s3 parity  show how a bucket stores new objects; SETTING is an erasure code such as 4+2, `off` for
            replicas, or `default` to follow the cluster
  s3 export  write a backup of all buckets and pins, with settings, access keys and versions, to the
            directory BACKUP; only content that is missing or damaged there is copied
  s3 import  merge BACKUP, a directory or a ledger.jsonl, into this cluster; nothing is deleted, and newer
            objects stay. SCOPE limits it to s3://BUCKET or s3://BUCKET/PREFIX
  ledger conflicts  list acknowledged bucket changes that exist only in a discarded history, as after
            nodes were restored from old backups; SCOPE is s3://BUCKET or s3://BUCKET/PREFIX
  ledger restore  apply those changes; what they replace becomes an earlier version or a new conflict
  ledger discard  discard those changes permanently
  ledger transfer-leader  make NODE, or any other voter, the Raft leader for bucket changes
  ledger accept-loss  accept the loss of metadata, or of most voters, after importing any backups:
            buckets are open, and blocks that no object refers to are garbage-collected

Verbs for mirrors:
  mirror add  keep a copy of SOURCE, another cluster's HOST:PORT or an S3 server's URL, or change a mirror's
            settings. ONLY is s3://BUCKET, s3://BUCKET/PREFIX or a pattern of pins
  mirror ls  list the mirrors, or one's buckets, keys, pins and failures; with --removed, what it retains
  mirror sync  start a round now; with --wait, exit code 0 means that the copy is complete
  mirror verify  compare everything, copy what is lacking, and look for the keys that a promotion needs
  mirror ack  confirm that a mass deletion at the source was intended, so that it can expire here
  mirror restore  give s3://BUCKET[/PREFIX] as it was the name s3://NEW_BUCKET, or a pin a new name
  mirror promote  run a last round, stop following, and make the copy this cluster's own; with --force, even
            if keys are missing or settings differ. --dry-run lists what would take effect
  mirror prune  after a promotion, delete the history that is later than the promoted state, or than --as-of
  mirror rm  remove a mirror; with --force, also the history that a promoted one retains

Verbs for your shell:
  completion  print the script that completes verbs, options and names in bash, zsh or fish:
              eval "$(p2pfs-cli completion bash)" in ~/.bashrc
  manual    show a page of the manual; without one, list the pages and say where their files are
  help      list the verbs, or show the help and examples for one (same as VERB --help); `help options`
            shows what all verbs have in common, and `help all` everything

Options of all verbs:
  --node=ADDR        path of the node's control socket, or HOST:PORT with --tls-dir; defaults to
                     $P2PFS_NODE, then to control.sock in the default data directory. Of several
                     HOST:PORT, separated by commas, the first that answers is used
  --tls-dir=DIR      directory with the client's cert.pem, key.pem and ca.pem, for HOST:PORT;
                     defaults to $P2PFS_TLS_DIR
  --cluster=NAME     take the node and TLS directory from [cluster NAME] in client.ini; defaults to
                     $P2PFS_CLUSTER
  --json             print one JSON object per line on standard output; an error is printed as an
                     object too, after its text on standard error
  -q --quiet         print only results and errors, without progress or remarks
  --timeout=TIME     deadline for the whole command, such as 30s or 10m; by default a command runs
                     while it makes progress, and fails after 60 s without a response
  --offline          take the newest version that the node knows, even if it is cut off and may have missed
                     one; a warning says how old that knowledge is
  --key-file=FILE    key of encrypted content: 32 secret bytes (or 64 hex digits) in a file that only
                     you can read; create one with (umask 077; openssl rand -hex 32 > FILE)
  --passphrase-file=FILE  file with the passphrase, for storing and for reading; defaults to
                     $P2PFS_PASSPHRASE, then to a prompt on the terminal
  -h --help          list the verbs, or show after a verb the help for that verb
  --version          print the version

Options of some verbs:
  --name=NAME        the pin's name, by default the file's; not allowed with several PATHs.
                     s3://BUCKET/KEY stores an object in that bucket instead of a pin, and
                     s3://BUCKET/PREFIX/ stores each file of a directory as an object.
                     For an access key, a label that `s3 key ls` shows
  --replicas=N       number of replicas, instead of the cluster's setting
  --parity=CODE      erasure code K+M, instead of the cluster's setting: 4+2 survives any two losses
                     in 1.5 times the space, and needs six disks. "off" stores replicas
  --chunker=C        how files are split: fixed-1MiB, fixed-256KiB, fastcdc-1MiB or fastcdc-256KiB
  --hash=H           hash function for CIDs: sha2-256 or blake3
  --encrypt          encrypt on the client; the key is in the link unless --key-file is given.
                     Names and structure are encrypted too; nodes see sizes and the number of
                     files. The pin has no name unless --name is given
  --passphrase       encrypt with a key derived from a passphrase; the link or export does not contain it
  --convergent       encrypt each file with a key derived from its content and the --key-file.
                     Identical files are stored once, so nodes see which are identical, and anyone
                     with the key file can test whether you store a known file
  --plain            do not encrypt, regardless of client.ini
  --dry-run          show what would be stored, fetched, changed, removed, collected or lost; change nothing
  --empty-trash      with gc: also free what was removed within gc_grace; it can then no longer be restored
  --exclude=PATTERN  skip files that match this .gitignore pattern; may be repeated
  --exclude-from=FILE  read exclude patterns from FILE, one per line
  --one-file-system  skip file systems mounted below PATH
  --no-sha256        do not compute the name sha256:HEX, which requires hashing the holes of a sparse
                     file; the CID and verification are unaffected
  --like=REF         send only the differences from this version; by default from the name's newest.
                     For get, the path of a local file: fetch only the differences from it
  --rehash           read every file, also those whose size, times and inode are as at the last store
  --strict           store nothing if any file has to be skipped
  --preserve         preserve modes and times; this changes the CIDs
  --no-preserve      do not preserve modes and times, regardless of client.ini
  --keep=N           after storing, keep the N newest versions of the name, the N newest that are complete and
                     not empty, and the tagged ones; for s3 export, remove all but the N newest exports, and the
                     blocks that only they need
  --tag=TAG          label the version, so that NAME@TAG means it until a later one gets that tag; may be repeated
  --if-version=ID    store only if this is still the newest version; with `none`, only if the name does not exist
  --append           add the file to the end of the name's newest version
  --metadata-only    export no content; an import then needs the blocks to be in the cluster
  --verify           also read the blocks that only earlier exports need
  --trust-sizes      trust each block of the backup that has the right size
  --history=ID       only the conflicts of this history (the first column of ledger conflicts)
  --credentials=PATH  the directory from the source's `grant`, or for S3 an env or AWS credentials file
  --retain=TIME      how long a mirror keeps what its source deletes or overwrites; at first 30d
  --interval=TIME    the pause between a mirror's rounds; at first 10s, or 15m for an S3 server
  --rate=SIZE        the most that a mirror fetches in a second, such as 10MiB; at first 0, for no limit
  --adopt            make this cluster's buckets of the same names part of the copy, as for a failback
  --as-of=TIME       use the last state up to a time, such as 2026-03-01T14:30, or up to 2h ago
  --secret-file=FILE  the source's cluster secret, to decrypt its access keys; it is not stored
  --skip-sync        promote the last complete state without asking the source, as when that is gone
  --discard-copy     delete all that a mirror has copied, although it is not promoted
  --incomplete       use what has arrived, even if the source never had just that state
  --update           synchronize a directory or file with REF; files that are not in REF stay
  --delete           with --update, delete files that are not in REF, but none that its store left out
  --use-umask        create files as the umask allows, even if they were private or REF does not say
  --versions         list each version of a name with its date, ID and author, including restorable removed ones;
                     for s3://BUCKET/KEY or a prefix, the versions and delete markers of objects;
                     for NAME/path, when it was added, changed and removed. With find, search all versions
  -r --recursive     also list everything inside directories, or with s3:// inside the buckets;
                     with rm, remove a whole folder of names or of a bucket
  --fresh            wait for a new count, also if it takes over five seconds
  --removed          list removed names, most recent first, and until when each can be restored;
                     PATTERNs filter the list
  --sort=COLUMN      sort by name, size or date; by default the newest come first
  --reverse          reverse the order
  --keep-last=N      keep the N newest versions, and the tagged ones
  --older-than=TIME  only versions that were last stored over TIME ago, such as 30d, and have no tag
  --wait             wait for completion, showing progress and the result; Ctrl-C only stops waiting
  --verbose          also show blocks, stripes, pins, the ledger and the audit
  --workers          also list the node's background work, with its progress and errors
  --cancel           stop draining, and use the node or disk again
  --once             let only one machine join with the token
  -o PATH --output=PATH  the destination: a path, an existing directory, a pipe, or `-` for standard output
  --force            overwrite an existing file; with --delete, delete even if REF does not say what was left out;
                     for s3 import and ledger restore, also replace newer objects
                     and differing settings, which become conflicts; locked objects are never replaced
  --revoke           make every node reject it; anyone who knows the cluster secret can return with
                     another identity, so replace the secret too
  --role=ROLE        read: read data and cluster status; store: also add data, and remove S3 objects;
                     admin: everything, including removing pins. Access keys default to store, and can be
                     backup: read and add S3 objects, but not delete or overwrite them; or restic: also remove
                     restic's locks. A certificate can be mirror: only copy everything as it is stored
  --read=PREFIX      in place of a role: may read the pins in this folder of names, such as datasets/, and sees
                     no others; repeatable; '*' is everything
  --write=PREFIX     like --read, and may also store, remove, restore and share there
  --bucket=BUCKET    restrict the access key to this bucket, or to several: photos,backups
  --prefix=PREFIX    restrict the access key to this folder in each of its buckets, such as loki/
  --profile=NAME     the section of an AWS credentials file that has several keys, a user in a CSV file,
                     or an access key in MinIO's IAM export
  --minio-root=USER  the name of MinIO's root user, to import its service accounts too
  --ignore-policy    give the key in --profile this --role, --bucket and --prefix, even if MinIO allowed less
  --expires=TIME     lifetime, such as 10m or 90d; defaults to 365d (grant), 1h (invite),
                     30d (token), 1d (web), 7d (share); stored data and access keys do not expire
                     by default
  --allow-other      let other users read the mount, as far as the modes allow
  --cache=SIZE       the memory for a mount's blocks; by default 32MiB
  --offset=SIZE      first byte, such as 1048576 or 1MiB; defaults to 0
  --length=SIZE      number of bytes; defaults to the rest of the file

REF, the name of something stored:
  bafy...                   a CID                  bafy.../docs/a.txt   a path inside it
  photos                    a pin's name           photos/2024/a.jpg    a path inside it
  photos@2026-12-24         the newest version at the end of that day; also @2026-12-24T18:30, and /path
  photos@3w                 the newest version three weeks ago; also @90m, @2d, and /path. Not for rm or restore
  photos@best               the version with that tag; also @ID, with an ID that ls --versions prints
  bafy...tkabd4             a version as ls prints it, or the start of its CID; /path may follow
  sha256:9f86d081...        the SHA-256 of a stored file; a line of sha256sum output also works
  BUCKET/KEY                an S3 object; if a pin has that name too, write s3://BUCKET/KEY or p2pfs://NAME
  nlp/                      for ls, get, du, cp and rm -r: the names that begin so, as a folder
  s3://BUCKET/PREFIX/       for get: the objects below it, as a directory
  ipfs://bafy...            a CID as an IPFS URL
  p2pfs:bafy...#k=...       a link to encrypted data; p2pfs:bafy.../docs/a.txt#k=... is a path inside it
  https://HOST/share/...    for get and cat: a share link, which needs no node
  -                         read the REF from standard input, because other users can see arguments

~/.config/p2pfs/client.ini (or in $XDG_CONFIG_HOME) sets defaults for all commands:
  [client]
  # same as --node and --tls-dir
  node = nas:4801
  tls_dir = ~/.config/p2pfs/tls
  [cluster work]
  # the same settings for --cluster=work
  node = 10.0.0.1:4801
  tls_dir = ~/.config/p2pfs/work
  [store]
  # yes: keep modes and times
  preserve = no
  # for new names; by default the node's
  chunker = fixed-1MiB
  # always or never
  encrypt = never
  # link, key-file, passphrase or convergent
  key = link
  key_file = ~/.config/p2pfs/key

Exit codes:
  0  done                            6  no space
  1  a check found something wrong   7  cannot reach the node
  2  usage                           8  too few nodes for the required durability
  3  not found                       9  refused: an identity, a limit, an existing file
  4  deadline passed               10  done, but something was left out
  5  data corrupt                  11  unavailable: the nodes or disks that may have it are down
                                  130  interrupted

Examples:
  p2pfs-cli store --name=photos ~/photos          store a directory
  tar c src | p2pfs-cli store --name=src.tar -    store a program's output
  p2pfs-cli get photos /tmp/                      download it as /tmp/photos
  p2pfs-cli store --encrypt ~/diary               store it encrypted and print its link
  p2pfs-cli cat backup.img --offset=1GiB --length=4KiB | xxd
  p2pfs-cli --json ls | jq -r .cid                for scripts
  p2pfs-cli invite --once | ssh host p2pfs-node join -     add a node on another machine
  p2pfs-cli can-stop && systemctl restart p2pfs-node       restart a node when that is safe
  p2pfs-cli drain --wait && systemctl stop p2pfs-node      decommission a node
  p2pfs-cli grant --role=store -o alice alice     let alice store from her own machine
  P2PFS_NODE=nas:4801 p2pfs-cli --tls-dir=~/.config/p2pfs/tls peers
"""

PROGRAM = "p2pfs-cli"
BARE_USAGES = ("(-h | --help)", "--version")
"""The usage lines without a command."""


def grammar(words: list[str]) -> str:
    """Return the subset of USAGE that can apply to `words`, for docopt.

    Parsing the full text takes 25 ms, and one command's subset 1 to 5 ms. The full text is returned if an option is
    abbreviated or does not belong to the command.
    """
    lines = [line for line in usages() if usage_verb(line) in words] or list(BARE_USAGES)
    options = [*global_options(), *usage_options(lines)]
    known = {"-", "--", *(name for text in options for name in option_names(text))}
    if any(word.startswith("-") and word.partition("=")[0] not in known for word in words):
        return USAGE
    return "\n".join(["Usage:", *(f"  {PROGRAM} {line}" for line in lines), "", "Options:", *options])


def usages() -> list[str]:
    """Return the usage lines without the program name. A long one contains newlines."""
    # Strip the trailing newline, because docopt stops at a blank line.
    return [line.rstrip("\n") for line in section("Usage").split(f"  {PROGRAM} ")[1:]]


def verb_usages(verb: str) -> list[str]:
    """Return the usage lines of one command."""
    return [line for line in usages() if usage_verb(line) == verb]


def usage_verb(line: str) -> str:
    """Return the command of a usage line. For a line without one, the result is not a command name."""
    return line.removeprefix("[options] ").split()[0]


def verbs() -> list[str]:
    """Return all commands in the order of the usage text."""
    return list(dict.fromkeys(usage_verb(line) for line in usages() if line.strip() not in BARE_USAGES))


def all_options() -> list[str]:
    """Return the descriptions of all options."""
    return [*global_options(), *entries("Options of some verbs")]


def global_options() -> list[str]:
    """Return the descriptions of the global options."""
    return entries("Options of all verbs")


def usage_options(lines: list[str]) -> list[str]:
    """Return the descriptions of the options that these usage lines mention."""
    named = {word.strip("[]().").partition("=")[0] for line in lines for word in line.split()}
    return [text for text in entries("Options of some verbs") if option_names(text)[-1] in named]


def option_names(option: str) -> list[str]:
    """Return the names in an option's description, with the long name last."""
    words = option.strip().partition("  ")[0].split()
    return [word.partition("=")[0] for word in words if word.startswith("-")]


def section(title: str) -> str:
    """Return the text under the heading that starts with `title`."""
    return USAGE.partition(f"\n{title}")[2].partition("\n")[2].partition("\n\n")[0]


def entries(title: str) -> list[str]:
    """Return the descriptions under a heading."""
    return split_entries(section(title))


def split_entries(text: str) -> list[str]:
    """Split text into descriptions, each with its further indented continuation lines."""
    return [entry.replace("\0", "\n   ") for entry in text.replace("\n   ", "\0").split("\n")]
