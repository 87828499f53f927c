"""What IAM calls a caller: an access key is a user, and its sessions have assumed the role of the same name.

Source: "Principal key values" and "aws:PrincipalArn" in AWS's IAM User Guide.
"""

from __future__ import annotations

from p2pfs.access.principal import Principal

ACCOUNT = "p2pfs"
ACCOUNT_ARN = f"arn:aws:iam::{ACCOUNT}:"
"""There is one account. Any account ID in a policy stands for it."""
PARENT = "p2pfs:parent"
"""The context key of a session's access key. No policy can name it."""


def user_id(principal: Principal) -> str:
    """Return `aws:userid`, which is also the UserId of GetCallerIdentity."""
    key = principal.access_key
    return f"{key}:{principal.session_name}" if principal.session_name else key or "anonymous"


def caller_arn(principal: Principal) -> str:
    """Return the ARN that STS reports. For a session, that is not `aws:PrincipalArn`."""
    if not principal.session_name:
        return f"{ACCOUNT_ARN}user/{principal.access_key}"
    return f"arn:aws:sts::{ACCOUNT}:assumed-role/{principal.access_key}/{principal.user or principal.id}"


def user_values(access_key: str) -> dict[str, str]:
    """Return the condition keys that name a user."""
    return {"aws:username": access_key, "aws:userid": access_key, "aws:principalarn": f"{ACCOUNT_ARN}user/{access_key}"}


def values(principal: Principal) -> dict[str, str]:
    """Return the condition keys that describe a caller."""
    key = principal.access_key
    if not key:
        return {"aws:principaltype": "Anonymous", "aws:userid": user_id(principal)}
    no_service = {"aws:principalisawsservice": "false", "aws:viaawsservice": "false"}
    if not principal.session_name:
        return {"aws:principaltype": "User", **user_values(key), **no_service}
    return no_service | {
        "aws:principaltype": "AssumedRole", "aws:userid": user_id(principal),
        "aws:principalarn": f"{ACCOUNT_ARN}role/{key}", PARENT: key,
    }
