"""Relative links in the manuals point to existing files, headings and definitions."""

import re
from pathlib import Path

import pytest

from scripts.tests.manual_pages import all_pages
from scripts.tests.sandbox import ROOT

CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
PYTHON_LINK = re.compile(r"\[([^]]*)\]\(([^)\s#]+\.py)(?:#[^)]*)?\)")
SHIPPED_PACKAGES = {"lock_manager", "message_queue", "mesi_cache", "secure_store", "nodekit"}
# The pages whose subject is the code. All others are the user manual.
DEVELOPER_PAGE = re.compile(
    r"CONTRIBUTING\.md|docs/(architecture|tour|tour\.id)\.md|.*/(DESIGN|FORMATS)\.md"
    r"|(nodekit|testkit|testkit/rehearsal)/README\.md"
)
# A file name, an identifier, or a word that announces source code.
ANNOUNCES_CODE = re.compile(r"\.py\b|^`[^`]+`$|\b(docstring|source|code|tests?)\b")


def read_prose(page: Path) -> str:
    """Return the text of a page without its code blocks."""
    return CODE_BLOCK.sub("", page.read_text(encoding="utf-8"))


def heading_anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the headings of a page."""
    headings = re.findall(r"^#+ (.*)$", read_prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", all_pages())
def test_link_targets_exist(page: str) -> None:
    source = ROOT / page
    for link in re.findall(r"\]\(([^)\s]+)\)", read_prose(source)):
        if re.match(r"[a-z]+:", link):
            continue
        path, _, anchor = link.partition("#")
        target = (source.parent / path).resolve() if path else source
        assert target.exists(), f"{link}: no such file"
        if anchor:
            assert anchor in heading_anchors(target), f"{link}: no such heading"


@pytest.mark.parametrize("page", [p for p in all_pages() if not DEVELOPER_PAGE.fullmatch(p)])
def test_user_manual_links_only_to_python_files_that_it_names(page: str) -> None:
    """A recipe or a test may be linked by its file name. Rules for users belong on a page."""
    for text, path in PYTHON_LINK.findall(read_prose(ROOT / page)):
        target = (ROOT / page).parent.joinpath(path).resolve().relative_to(ROOT)
        assert SHIPPED_PACKAGES.isdisjoint(target.parts), f"{path}: link to a reference page"
        assert target.name in text, f"[{text}]: name {target.name} in the link's text"


@pytest.mark.parametrize(
    "page",
    [page for page in all_pages() if DEVELOPER_PAGE.fullmatch(page) and "DESIGN" not in page],
)
def test_developer_pages_announce_links_to_code(page: str) -> None:
    """The design pages are left out, because they link each rule to the code that enforces it."""
    links = PYTHON_LINK.findall(read_prose(ROOT / page))
    assert [text for text, _ in links if not ANNOUNCES_CODE.search(text)] == []


@pytest.mark.parametrize("page", ["docs/tour.md", "docs/tour.id.md"])
def test_tour_links_to_existing_definitions(page: str) -> None:
    """A link in the guided tour whose text is a name points to the file that defines it."""
    links = re.findall(r"\[`(\w+)`\]\(([\w./-]+\.py)\)", read_prose(ROOT / page))
    assert len(links) >= 20
    for name, path in links:
        code = (ROOT / "docs" / path).read_text(encoding="utf-8")
        assert re.search(rf"^\s*(async )?(def|class) {name}\b", code, re.MULTILINE), (name, path)


@pytest.mark.parametrize("page", ["README.md", "README.id.md"])
def test_readme_images_exist(page: str) -> None:
    images = re.findall(r'src(?:set)?="([^"]+)"', read_prose(ROOT / page))
    assert images
    assert all((ROOT / image).is_file() for image in images)


@pytest.mark.parametrize("name", ["README", "docs/tour"])
def test_translation_has_the_same_sections_and_links(name: str) -> None:
    def outline(page: str) -> tuple[list[str], set[str]]:
        text = read_prose(ROOT / page)
        targets = re.findall(r"\]\((?!#|README|(?:docs/)?tour)([^)\s]+)\)", text)
        return re.findall(r"^#+", text, re.MULTILINE), set(targets)

    assert outline(f"{name}.id.md") == outline(f"{name}.md")


@pytest.mark.parametrize(
    "link",
    [
        "deploy/kubernetes.md#remove-nodes",
        "deploy/kubernetes.md#restore",
        "deploy/machines.md#change-a-nodes-python",
        "deploy/machines.md#convert-an-existing-node",
        "deploy/machines.md#install-python",
        "docs/classroom.md",
        "docs/data-directories.md",
        "docs/disks.md",
        "queue-py/DESIGN.md#adding-a-message-field",
        "secure-app-py/docs/operating.md",
    ],
)
def test_pages_that_messages_name_exist(link: str) -> None:
    """Installed releases keep printing these names. test_monitoring.py covers the alerts' links."""
    page, _, anchor = link.partition("#")
    assert anchor in {"", *heading_anchors(ROOT / page)}
