"""Holds the shell scripts that `p2pfs-cli completion SHELL` prints. Their candidates come from `cli/complete.py`."""

from p2pfs import errors
from p2pfs.cli.invocation import Invocation
lazy from p2pfs.config import ALL_OPTIONS

BASH = r"""# bash completion for p2pfs-cli and p2pfs-node
_p2pfs_cli() {
    local lines program=${1/#\~/$HOME}
    type -P "$program" >/dev/null || program=p2pfs-cli
    mapfile -t lines < <("$program" __complete bash "${COMP_LINE:0:COMP_POINT}" "$2" 2>/dev/null)
    COMPREPLY=("${lines[@]:1}")
    if [[ ${lines[0]} == files ]]; then
        compopt -o bashdefault -o default
    elif [[ ${#COMPREPLY[@]} -eq 1 && ${COMPREPLY[0]} == *[/=] ]]; then
        compopt -o nospace
    fi
}
complete -F _p2pfs_cli p2pfs-cli
_p2pfs_node() {
    local words='@VERBS@'
    [[ $2 == -* ]] && words='@FLAGS@'
    [[ $3 == -o ]] && words='@OPTIONS@'
    mapfile -t COMPREPLY < <(compgen -W "$words" -- "$2")
    [[ ${#COMPREPLY[@]} -eq 1 && ${COMPREPLY[0]} == *= ]] && compopt -o nospace
}
complete -o bashdefault -o default -F _p2pfs_node p2pfs-node
"""

ZSH = r"""#compdef p2pfs-cli p2pfs-node
# zsh completion for p2pfs-cli and p2pfs-node
_p2pfs_cli() {
    local program=${~words[1]}
    whence -p -- $program >/dev/null || program=p2pfs-cli
    local -a lines=("${(@f)$($program __complete words "${(@Q)words[2,CURRENT-1]}" "${(Q)PREFIX}" 2>/dev/null)}")
    if [[ $lines[1] == files ]]; then
        compset -P '--[a-z-]#='
        _files
        return
    fi
    shift lines
    compadd -S '' -- ${(M)lines:#*[/=]}
    compadd -- ${lines:#*[/=]}
}
_p2pfs_node() {
    if [[ $words[CURRENT-1] == -o ]]; then
        compadd -S '' -- @OPTIONS@
    elif [[ $PREFIX == -* ]]; then
        local -a flags=(@FLAGS@)
        compadd -S '' -- ${(M)flags:#*=}
        compadd -- ${flags:#*=}
    else
        compadd -- @VERBS@
        _files
    fi
}
_p2pfs() {
    case $service in
        (p2pfs-node) _p2pfs_node ;;
        (*) _p2pfs_cli ;;
    esac
}
if [[ $funcstack[1] == _p2pfs* ]]; then
    _p2pfs "$@"
else
    compdef _p2pfs p2pfs-cli p2pfs-node
fi
"""

FISH = r"""# fish completion for p2pfs-cli and p2pfs-node
function __p2pfs_cli
    set -l words (commandline -opc)
    set -l current (commandline -ct | string unescape)
    set -l lines ($words[1] __complete words $words[2..-1] "$current" 2>/dev/null)
    if test "$lines[1]" = files
        set -l option (string match -r -- '^--[a-z-]+=' $current)
        for file in (__fish_complete_path (string replace -- "$option" '' "$current"))
            echo "$option$file"
        end
    else
        printf '%s\n' $lines[2..-1]
    end
end
complete -c p2pfs-cli -f -a '(__p2pfs_cli)'
complete -c p2pfs-node -a '@VERBS@'
complete -c p2pfs-node -a '@FLAGS@' -n 'string match -q -- "-*" (commandline -ct)'
complete -c p2pfs-node -s o -x -a '@OPTIONS@'
"""

SCRIPTS = {"bash": BASH, "zsh": ZSH, "fish": FISH}
NODE_VERBS = "setup init join s3 restore accept install"
NODE_FLAGS = "--config= --listen= --data= --check-config --print-config --new-secret --help --version"


def completion(call: Invocation) -> int:
    """Print the completion script for one shell."""
    print(script(call.options["SHELL"]), end="")
    return 0


def script(shell: str) -> str:
    """Return the script that a shell sources once. Raises UsageError for an unsupported shell."""
    if shell not in SCRIPTS:
        raise errors.UsageError(f"{shell[:40]!r}: there is completion for {', '.join(SCRIPTS)}")
    options = " ".join(f"{name}=" for name in ALL_OPTIONS)
    return SCRIPTS[shell].replace("@VERBS@", NODE_VERBS).replace("@FLAGS@", NODE_FLAGS).replace("@OPTIONS@", options)
