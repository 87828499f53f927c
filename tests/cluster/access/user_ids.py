"""The ids that policies see for each kind of caller."""

from devtools.harness.sessions import Caller


def user_id(caller: Caller) -> str:
    return caller.sts(Action="GetCallerIdentity").texts("UserId")[0]
