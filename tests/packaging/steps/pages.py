"""Reads the code blocks of the documents, so that tests run what readers see."""

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


def blocks(page: str, heading: str) -> list[str]:
    """Returns the indented code blocks between a heading and the next one.

    Callers unpack the list, so a block that is added to the page fails until a test runs it.
    """
    text = (ROOT / "docs" / page).read_text()
    section = re.search(rf"^#+ {re.escape(heading)}\n(.*?)(?=^#+ |\Z)", text, re.M | re.S)
    if section is None:
        raise ValueError(f"{page} has no section {heading!r}")
    paragraphs = section[1].strip("\n").split("\n\n")
    return [textwrap.dedent(it) + "\n" for it in paragraphs if it.startswith("    ")]


def fill(block: str, **values: str) -> str:
    """Replaces placeholders such as ADDRESS. Each one must be in the block."""
    for name, value in values.items():
        if not re.search(rf"\b{name}\b", block):
            raise ValueError(f"no placeholder {name} in: {block}")
        block = re.sub(rf"\b{name}\b", value.replace("\\", "\\\\"), block)
    return block
