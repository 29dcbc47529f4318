"""MkDocs hooks: clean up rendered docstrings, and redirect the URLs of moved pages."""

import re
from pathlib import Path
from typing import Any

MOVED = {
    "comparison": "alternatives.html",
    "divergence": "protocol.html",
    "examples": "index.html",
    "testing-your-parts": "extending.html",
    "transports": "extending.html",
}
"""The redirect target of each page that no longer exists."""


RULES = re.compile(r" \([A-Z]-?\d+[a-z]?(?:(?:, | to )[A-Z]-?\d+[a-z]?)*\)")
"""Citations of protocol rules, which are meant for maintainers and hidden in the reference."""


def on_page_content(content: str, page: Any, **_: Any) -> str:
    """Remove rule citations, and the double colons that introduce examples in docstrings."""
    if page.file.src_uri.startswith("api"):
        content = RULES.sub("", content)
    return content.replace("<p>::</p>", "").replace("::</p>", ":</p>")


def on_post_build(config: Any) -> None:
    """Write a redirect page for each moved page."""
    for old, new in MOVED.items():
        page = f'<meta http-equiv="refresh" content="0; url={new}"><a href="{new}">{new}</a>\n'
        Path(config["site_dir"], f"{old}.html").write_text(page, encoding="utf-8")
