"""`--help` and `manual`."""

import json

import pytest

from p2pfs.cli.run_command import COMMANDS, main
from p2pfs.cli.usage import OVERVIEW


def test_the_overview_names_every_verb_on_one_screen():
    lines, groups = OVERVIEW.splitlines(), OVERVIEW.split("\n\n")[2].splitlines()
    assert len(lines) < 24 and max(map(len, lines)) < 80
    assert sorted(verb for it in groups for verb in it.split()[1:]) == sorted(COMMANDS)


@pytest.mark.parametrize("name", ["s3", "S3.md", "../docs/S3.md#make-an-access-key"])
def test_a_page_is_found_as_links_name_it(name, capsys):
    assert main(["--json", "manual", name]) == 0
    assert json.loads(capsys.readouterr().out)["path"].endswith("/docs/S3.md")


def test_a_mistyped_page(capsys):
    assert main(["manual", "operation"]) == 3
    assert "did you mean operations?" in capsys.readouterr().err
