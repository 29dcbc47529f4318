"""The manual matches the code: settings, errors, names, rules, links and the first program."""

import ast
import asyncio
import contextlib
import hashlib
import inspect
import os
import pkgutil
import re
import signal
import sys
import textwrap
from asyncio.subprocess import Process
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import clusterconsensus
from clusterconsensus import ConsensusError, Settings, errors, store, sync
from clusterconsensus.cli.main import build_parser
from clusterconsensus.store.model import errors as store_errors
from tests.harness.async_processes import async_process
from tests.harness.ports import free_ports
from tests.harness.processes import ROOT
from tests.support.documents import DOCS, FENCE, PAGES, TEXTS, page, read, states
from tests.support.patience import PATIENCE

SIZES = (("GiB", 1024**3), ("MiB", 1024**2), ("KiB", 1024))
RULE = re.compile(r"\b([DERSLXIMWKTV]\d{1,2}[a-g]?|[IC]-\d{1,2})\b")
COMMIT = re.compile(r"\b(?=[a-f]*\d)(?=\d*[a-f])(?:[\da-f]{7,12}|[\da-f]{40})\b")
LINK = re.compile(r"\]\(([^)\s]+)\)")
SOLD = re.compile(r"^([abc]) sold apple number (\d+)$")


def items(text: str) -> list[str]:
    """Return the items of a text's lists, each as one line."""
    return [" ".join(item.split()) for item in re.findall(r"^- (.*(?:\n  .*)*)", text, re.M)]


def entries(text: str) -> dict[str, tuple[str, str]]:
    """Return the list items of the form ```name` (detail): text``, by name."""
    found: dict[str, tuple[str, str]] = {}
    for item in items(text):
        if match := re.fullmatch(r"`(\w+)` \((.+?)\):(.*)", item):
            assert match[1] not in found, f"{match[1]} is listed twice"
            found[match[1]] = match[2], match[3]
    return found


# -- reference


def written(name: str, default: object) -> str:
    """Format a value as the page does: bytes in the largest unit that divides them."""
    if isinstance(default, int) and "bytes" in name:
        unit, size = next(each for each in SIZES if default % each[1] == 0)
        return f"{default // size} {unit}"
    return str(default)


def test_every_setting_is_documented_with_its_default() -> None:
    documented = entries(page("reference/settings"))
    fields = {field.name: field for field in msgspec.structs.fields(Settings)}
    assert documented.keys() == fields.keys()
    for name, (default, meaning) in documented.items():
        assert default == written(name, fields[name].default), name
        assert meaning, name


def error_classes(module: object = errors) -> dict[str, type[ConsensusError]]:
    return {
        name: found
        for name, found in inspect.getmembers(module, inspect.isclass)
        if issubclass(found, ConsensusError)
    }


def test_every_error_is_documented_with_its_attributes() -> None:
    text = page("reference/errors")
    classes = error_classes() | error_classes(store_errors)
    assert entries(text).keys() == classes.keys()
    for section in text.split("\n#"):
        heading = section.partition("\n")[0].strip("# ").lower()
        for name, (code, advice) in entries(section).items():
            found = classes[name]
            retryable = "retryable" if found.retryable else "not retryable"
            assert code == f"`{found.code}`", name
            assert heading == f"{found.outcome.value}, {retryable}", name
            assert advice, name


def test_documented_error_hierarchy_matches_classes() -> None:
    tree = re.findall(
        r"^    ([ │├└─]*)(\w+Error|Refusal)\b", inspect.getdoc(errors) or "", re.MULTILINE
    )
    above: list[str] = []
    documented = {}
    for branch, name in tree:
        above = [*above[: len(branch) // 4], name]
        documented[name] = above[-2:-1] or ["Exception"]
    assert documented == {
        name: [found.__bases__[0].__name__] for name, found in error_classes().items()
    }


def test_error_codes_are_unique() -> None:
    own = {name: found for name, found in error_classes().items() if "code" in vars(found)}
    assert error_classes().keys() - own.keys() == {"QueryError", "Refusal"}
    assert len({found.code for found in own.values()}) == len(own)


def generated(reference: str) -> set[str]:
    """Return the names that a reference page documents, expanding modules."""
    found: set[str] = set()
    for path in re.findall(r"^::: ([\w.]+)$", reference, re.MULTILINE):
        if inspect.ismodule(module := sys.modules.get(path)):
            found |= {name for name, each in vars(module).items() if inspect.isclass(each)}
        found.add(path.rpartition(".")[2])
    return found


def test_the_reference_has_every_public_name() -> None:
    assert set(clusterconsensus.__all__) - generated(page("reference/api")) == {
        "__version__",
        "Store",
    }
    assert set(store.__all__) <= generated(page("reference/api-store"))
    pages = page("reference/api") + page("reference/api-store")
    assert [name for name in sync.__all__ if f"::: clusterconsensus.sync.{name}" not in pages] == []


def test_help_and_manual_say_that_an_admin_can_download_all_data(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit):
        build_parser().parse_args(["certs", "client", "--help"])
    assert "downloading all data" in " ".join(capsys.readouterr().out.split())
    assert states("admin-downloads-all-data")


# -- messages


def texts(node: ast.AST) -> Iterator[str]:
    """The strings that an expression is made of, with ``…`` for what varies."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(
            str(part.value) if isinstance(part, ast.Constant) else "…" for part in node.values
        )
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield re.sub(r"%[rsd]", "…", node.value)


@pytest.mark.slow
def test_troubleshooting_messages_exist_in_source() -> None:
    symptoms = [item.split("**")[1] for item in items(page("operating/troubleshooting"))]
    quoted = [text for symptom in symptoms for text in re.findall(r"`([^`]+)`", symptom)]
    messages = [text for text in quoted if "…" in text or text.count(" ") > 1]
    assert len(messages) > 20
    printed = "\n".join(
        text
        for path in members()
        for node in ast.walk(ast.parse(read(path)))
        for text in texts(node)
    )
    for message in messages:
        parts = [re.escape(part) for part in message.strip("… ").split("…")]
        assert re.search(".*".join(parts), printed), message


# -- rules


def defined_rules() -> set[str]:
    """Return the page's rules, and the pitfalls that they prevent."""
    text = page("internals/protocol")
    return {*re.findall(rf"\*\*{RULE.pattern}", text), *re.findall(r"\bC-\d+", text)}


def sources() -> Iterator[Path]:
    return (ROOT / "src").rglob("*.py")


def members() -> Iterator[Path]:
    """Return the production source, without simulation and test code."""
    package = ROOT / "src/clusterconsensus"
    tries = [package / "simulation", package / "verification"]
    return (path for path in sources() if not any(map(path.is_relative_to, tries)))


@pytest.mark.slow
def test_every_rule_that_the_source_cites_is_on_the_protocol_page() -> None:
    defined = defined_rules()
    for path in sources():
        cited = set(RULE.findall(read(path)))
        assert cited <= defined, f"{path} cites {sorted(cited - defined)}"


@pytest.mark.slow
def test_the_source_cites_every_rule() -> None:
    """The protocol page names no modules, so readers search the source for rule numbers."""
    cited = {rule for path in members() for rule in RULE.findall(read(path))}
    rules = {rule for rule in defined_rules() if rule[0] in "DERSLXIMWV" and "-" not in rule}
    assert rules - cited == {"E12"}  # which follows from others


def public_docstrings(node: ast.AST) -> Iterator[str]:
    """Yield the docstrings of a definition, and of its attributes and public methods."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Expr) and isinstance(child.value, ast.Constant):
            yield str(child.value.value)
        elif not getattr(child, "name", "_").startswith("_"):
            yield from public_docstrings(child)


@pytest.mark.slow
def test_public_docstrings_cite_no_rules() -> None:
    pages = page("reference/api") + page("reference/api-store")
    names = re.findall(r"^::: ([\w.]+)$", pages, re.MULTILINE)
    # Importing the Django backends needs a configured project.
    listed = [pkgutil.resolve_name(name) for name in names if ".django." not in name]
    for each in {base for found in listed for base in getattr(found, "__mro__", [found])}:
        if getattr(inspect.getmodule(each), "__name__", "").startswith("clusterconsensus"):
            docstrings = public_docstrings(ast.parse(inspect.getsource(each)))
            assert RULE.findall(" ".join(docstrings)) == [], each


def test_no_rule_is_missing_from_the_protocol_page() -> None:
    last = {
        "D": 10,
        "E": 14,
        "R": 10,
        "S": 6,
        "L": 4,
        "X": 6,
        "I": 6,
        "M": 9,
        "W": 8,
        "K": 8,
        "T": 5,
        "V": 7,
    }
    expected = {f"{letter}{n}" for letter, end in last.items() for n in range(1, end + 1)}
    expected |= {"I0", *(f"I-{n}" for n in range(1, 23)), *(f"R1{part}" for part in "abcdefg")}
    assert expected <= defined_rules()


def test_design_page_names_existing_modules() -> None:
    package = ROOT / "src/clusterconsensus"
    layers = "|".join(path.name for path in package.iterdir() if path.is_dir())
    named = re.findall(rf"\b(?:{layers})/[\w/]+", LINK.sub("", page("internals/design")))
    assert len(named) > 10
    for module in named:
        assert (package / f"{module}.py").exists() or (package / module).is_dir(), module


# -- pages


def slug(heading: str) -> str:
    plain = re.sub(r"[^\w\- ]", "", heading.replace("`", "")).strip().lower()
    return plain.replace(" ", "-")


def anchors(path: Path) -> set[str]:
    text = read(path)
    headings = {slug(heading) for heading in re.findall(r"^#+ (.*)$", text, re.MULTILINE)}
    return headings | set(re.findall(r"^::: ([\w.]+)$", text, re.MULTILINE))


@pytest.mark.parametrize("path", TEXTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_relative_link_resolves(path: Path) -> None:
    for link in LINK.findall(read(path)):
        if re.match(r"[a-z]+:", link):
            continue
        file, _, anchor = link.partition("#")
        target = (path.parent / file).resolve() if file else path
        assert target.exists(), f"{path.name}: {link}"
        if anchor:
            assert anchor in anchors(target), f"{path.name}: {link}"


def test_feature_levels_are_explained_only_for_upgrades_and_in_the_protocol() -> None:
    mentions = {path.name for path in TEXTS if re.search(r"\blevel\s+\d", read(path))}
    assert {"compatibility.md", "protocol.md"} <= mentions
    assert mentions <= {
        "CHANGELOG.md",
        "older-releases.md",
        "upgrading.md",
        "compatibility.md",
        "protocol.md",
    }


@pytest.mark.parametrize("path", TEXTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_no_page_names_a_commit(path: Path) -> None:
    """Users cannot see which commit they run, so pages name versions."""
    assert COMMIT.findall(read(path)) == []


@pytest.mark.slow
def test_paths_of_the_manual_in_other_files_exist() -> None:
    files = [*sources(), *TEXTS, *(ROOT / "examples").rglob("*.py")]
    for path in files:
        for file, anchor in re.findall(r"(?<![/\w])docs/([\w/-]+\.md)(?:#([\w-]+))?", read(path)):
            assert (DOCS / file).exists(), f"{path}: {file}"
            assert not anchor or anchor in anchors(DOCS / file), f"{path}: {anchor}"


def test_the_navigation_lists_every_page() -> None:
    navigation = read(ROOT / "mkdocs.yml").partition("\nnav:")[2]
    listed = re.findall(r": (\S+\.md)$", navigation, re.MULTILINE)
    pages = {str(path.relative_to(DOCS)) for path in PAGES}
    assert sorted(listed) == sorted(["changelog.md", *pages])


@pytest.mark.parametrize("source", sorted(DOCS.glob("diagrams/*.d2")), ids=lambda path: path.name)
def test_diagram_is_shown_and_was_drawn_from_its_current_source(source: Path) -> None:
    picture, digest = source.with_suffix(".svg"), hashlib.sha256(source.read_bytes()).hexdigest()
    assert f"<!-- source: {digest[:16]} -->" in read(picture), "run `make diagrams`"
    assert any(f"diagrams/{picture.name})" in read(path) for path in PAGES)


@pytest.mark.parametrize("path", TEXTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_example_compiles_and_imports_existing_names(path: Path) -> None:
    for _, code in FENCE.findall(read(path)):
        tree = compile(
            textwrap.dedent(code),
            path.name,
            "exec",
            ast.PyCF_ALLOW_TOP_LEVEL_AWAIT | ast.PyCF_ONLY_AST,
        )
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom) and node.module == "clusterconsensus":
                for alias in node.names:
                    assert alias.name in clusterconsensus.__all__, f"{path.name}: {alias.name}"


# -- the example with three members


class Shop:
    """The example that the README names, as processes."""

    def __init__(self, directory: Path) -> None:
        code = read(ROOT / "examples/apple_shop.py").replace("ttl=5", "ttl=1")
        assert "asyncio.sleep(1)" in code
        code = code.replace("asyncio.sleep(1)", "asyncio.sleep(0.02)")
        for old, new in zip((7001, 7002, 7003), free_ports(3), strict=True):
            assert code.count(f"127.0.0.1:{old}") == 1
            code = code.replace(f"127.0.0.1:{old}", f"127.0.0.1:{new}")
        (directory / "shop.py").write_text(code, encoding="utf-8")
        self._directory = directory
        self.processes: dict[str, Process] = {}
        self._stack = contextlib.AsyncExitStack()
        self.sold: list[int] = []

    async def start(self, name: str) -> None:
        with (self._directory / f"{name}.errors").open("ab") as complaints:
            starting = async_process(
                [sys.executable, "shop.py", name],
                cwd=self._directory,
                env={**os.environ, "PYTHONPATH": str(ROOT / "src"), "HOME": str(self._directory)},
                stdout=asyncio.subprocess.PIPE,
                stderr=complaints,
            )
            self.processes[name] = await self._stack.enter_async_context(starting)

    async def next(self, name: str) -> int:
        """Wait for the next number that a member sells."""
        output = self.processes[name].stdout
        assert output is not None
        line = (await output.readline()).decode()
        found = SOLD.match(line)
        assert found is not None, f"{name} printed {line!r}"
        assert found[1] == name
        number = int(found[2])
        self.sold.append(number)
        return number

    def complaints(self) -> str:
        """Return the processes' stderr, for failure messages."""
        files = sorted(self._directory.glob("*.errors"))
        return "\n".join(f"{file.name}:\n{read(file)}" for file in files)

    async def sells_beyond(self, name: str, number: int) -> None:
        while await self.next(name) <= number:
            pass

    async def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        with contextlib.suppress(ProcessLookupError):  # it has ended by itself
            process.send_signal(signal.SIGKILL)
        await process.communicate()

    async def close(self) -> None:
        await self._stack.aclose()


@pytest.mark.slow
def test_the_apple_shop_of_the_readme_survives_a_kill(tmp_path: Path) -> None:
    async def run() -> list[int]:
        shop = Shop(tmp_path)
        try:
            for name in "abc":
                await shop.start(name)
            await asyncio.gather(*(shop.sells_beyond(name, 10) for name in "abc"))
            await shop.kill("a")
            more = max(shop.sold) + 20
            await asyncio.gather(*(shop.sells_beyond(name, more) for name in "bc"))
            await shop.start("a")
            await shop.sells_beyond("a", more)
        finally:
            await shop.close()
            print(shop.complaints())  # pytest shows it if the test fails
        return shop.sold

    async def limited() -> list[int]:
        async with asyncio.timeout(PATIENCE):
            return await run()

    sold = asyncio.run(limited())
    assert len(sold) == len(set(sold)), "a number was sold twice"
