"""The HTML report of a run: a space-time diagram with explanations.

The report is one self-contained file. Members are horizontal lines, time runs to the right, and
messages are arrows between the lines. The script and style sheet are package data in ``page/``, and
the recording is embedded as JSON.

Texts in a recording come from state machines and clients, so they are untrusted. The JSON escapes
characters that could close the script element, the script inserts texts only as text nodes, and a
content security policy blocks all other scripts and resources.
"""

import base64
import hashlib
import html
from importlib import resources

import msgspec

from clusterconsensus.simulation.report.explanations import explain
from clusterconsensus.simulation.report.recording import Finding, Recording

SCRIPTS = (
    "model.js",
    "layout.js",
    "ink.js",
    "paint.js",
    "margins.js",
    "diagram.js",
    "lists.js",
    "main.js",
)
"""The scripts in execution order. They are wrapped in a single function."""

_KINDS = {
    "safety": "the cluster behaved incorrectly",
    "liveness": "the cluster failed to make progress",
    "crash": "the code raised an unexpected exception",
}


def _part(name: str) -> str:
    return (
        resources.files("clusterconsensus.simulation.report")
        .joinpath("page", name)
        .read_text("utf-8")
    )


def _hash(text: str) -> str:
    return base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()


def _json(value: object) -> str:
    """Encode JSON that is safe inside a script element. It contains no ``<``, and no Unicode line
    separators, which end a string in older JavaScript engines.
    """
    text = msgspec.json.encode(value).decode()
    for character in "<>&\u2028\u2029":
        text = text.replace(character, f"\\u{ord(character):04x}")
    return text


def moment(at: float, axis: str) -> str:
    """Format a time for use in a sentence: ``at 12.345 s`` or ``at step 7``."""
    return f"at step {at:g}" if axis == "steps" else f"at {at:.3f} s"


def verdict(finding: Finding | None, axis: str) -> str:
    """Summarize the outcome of a run in one sentence, without a full stop."""
    if finding is None:
        return "No violation was found"
    if finding.kind == "crash":
        return f"A member crashed {moment(finding.at, axis)}: {finding.rule}"
    return f"{finding.rule} violated {moment(finding.at, axis)}"


def render(recording: Recording) -> str:
    """Render a recording as a self-contained HTML page, to be saved as UTF-8."""
    script = '"use strict";\n(() => {\n' + "\n".join(_part(name) for name in SCRIPTS) + "\n})();\n"
    style = _part("report.css")
    finding = recording.violation
    explained = None
    if finding is not None:
        rule = "crash" if finding.kind == "crash" else finding.rule
        explained = explain(rule)._asdict()
    data = {
        "recording": recording,
        "verdict": verdict(finding, recording.axis),
        "sort": _KINDS[finding.kind] if finding is not None else "",
        "explanation": explained,
    }
    text = finding.text if finding is not None else ""
    parts = {
        "POLICY": (
            f"default-src 'none'; script-src 'sha256-{_hash(script)}'; "
            f"style-src 'sha256-{_hash(style)}'; base-uri 'none'; form-action 'none'"
        ),
        "TITLE": html.escape(f"{data['verdict']} · {recording.title}".strip(" ·")),
        "PLAIN": html.escape(f"{data['verdict']}. {text} Replay: {recording.command}"),
        "STYLE": style,
        "SCRIPT": script,
        "DATA": _json(data),
    }
    segments = _part("report.html").split("@@")
    # Every second part is a placeholder. Inserted text is never scanned for placeholders.
    return "".join(
        parts[segment] if index % 2 else segment for index, segment in enumerate(segments)
    )
