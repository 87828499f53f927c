"""Checks the requirements in setup.cfg: that their oldest versions work, and that the newest have no known advisories.

    python -m devtools.dependencies lowest [PYTEST ARGUMENT...]   the tests of `make test`, by default all
    python -m devtools.dependencies audit                         pip-audit; needs PyPI itself, not a mirror

Each uses its own environment below .deps.
"""

import configparser
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FOLDER = ROOT / ".deps"


def read_requirements(extra: str = "") -> list[str]:
    """The requirements of the package, or of one of its extras."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    text = setup["options.extras_require"][extra] if extra else setup["options"]["install_requires"]
    return [line for line in text.split("\n") if line and not line.startswith("#")]


def environment(name: str, *packages: str) -> Path:
    """Create an environment with these packages, and return its interpreter."""
    folder = FOLDER / name
    subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
    python = folder / "bin" / "python"
    subprocess.run([python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *packages], check=True)
    return python


def lowest(arguments: list[str]) -> int:
    """Run the tests with the lowest allowed version of each requirement, and the newest indirect dependencies."""
    python = environment(
        "lowest", *(line.replace(">=", "==") for line in read_requirements() + read_requirements("test"))
    )
    subprocess.run([python, "-m", "pip", "--disable-pip-version-check", "list"], check=True)
    command = [python, "-m", "pytest", "-m", "not slow", *arguments]
    return subprocess.run(command, cwd=ROOT, check=False).returncode


def audit() -> int:
    """Return 1 if a dependency has a known vulnerability or cannot be audited (--strict)."""
    python = environment("audit", "pip-audit")
    requirements = FOLDER / "requirements.txt"
    requirements.write_text("\n".join(read_requirements()) + "\n")
    return subprocess.run([python, "-m", "pip_audit", "--strict", "-r", requirements], check=False).returncode


if __name__ == "__main__":
    if sys.argv[1:2] == ["lowest"]:
        sys.exit(lowest(sys.argv[2:]))
    if sys.argv[1:] == ["audit"]:
        sys.exit(audit())
    sys.exit(__doc__)
