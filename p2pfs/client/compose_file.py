"""Reads the services' variables from a compose file, as compose would set them. No message quotes a value."""

import functools
import re
from collections.abc import Container, Iterator

import yaml

from p2pfs import errors

_TAG = "tag:yaml.org,2002:"


def environments(text: str, names: Container[str]) -> list[tuple[str, dict[str, str]]]:
    """Return each service with those of its variables that are in `names`, in lowercase. Raises UsageError."""
    # Nodes, and not objects: a number keeps its spelling, and merges of merges cannot multiply.
    @functools.cache
    def mapping(node: yaml.Node | None) -> dict[str, yaml.Node]:
        pairs = node.value if isinstance(node, yaml.MappingNode) else []
        own = [(key.value, value) for key, value in pairs if isinstance(key, yaml.ScalarNode)]
        if len(found := dict(own)) < len(own):
            raise errors.UsageError("a name is set twice in one mapping")
        merged = found.pop("<<", None)
        for other in merged.value if isinstance(merged, yaml.SequenceNode) else [merged] * bool(merged):
            found = mapping(other) | found
        return found

    @functools.cache
    def variables(node: yaml.Node | None) -> dict[str, str]:
        found = _items(node) if isinstance(node, yaml.SequenceNode) else (
            (name, _text(name, value)) for name, value in mapping(node).items() if name.lower() in names
        )
        return {name.lower(): _literal(name, value) for name, value in found if name.lower() in names}

    try:
        services = mapping(mapping(yaml.compose(text, yaml.SafeLoader)).get("services"))
        return [(name, variables(mapping(it).get("environment"))) for name, it in services.items()]
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        raise errors.UsageError(f"{f'line {mark.line + 1}' if mark else 'this'} is not valid YAML") from None


def _items(node: yaml.SequenceNode) -> Iterator[tuple[str, str]]:
    for item in node.value:
        if isinstance(item, yaml.ScalarNode):
            name, _, value = item.value.partition("=")
            yield name, value


def _text(name: str, node: yaml.Node) -> str:
    if node.tag == f"{_TAG}null":
        return ""  # it comes from compose's own environment
    is_plain_number = node.tag == f"{_TAG}int" and re.fullmatch("[1-9][0-9]{0,17}", str(node.value))
    if not isinstance(node, yaml.ScalarNode) or not (node.tag == f"{_TAG}str" or is_plain_number):
        raise errors.UsageError(f"YAML does not read the value of {name} as text; put it in quotes")
    return str(node.value)


def _literal(name: str, value: str) -> str:
    if "$" in value.replace("$$", ""):
        raise errors.UsageError(f"compose fills in the value of {name}; import the output of `docker compose config`")
    return value.replace("$$", "$")
