"""MkDocs hooks that build the site from the Markdown pages where they are in the repository.

The pages keep their paths, so their relative links work both in the repository and on the site. A
link to a source file or a directory leads to a generated page that shows it.
"""

import posixpath
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

ROOT = Path(__file__).resolve().parents[2]
IMPORT_ROOTS = (
    "docs/site",
    ".",
    "distributed-lock-py/src",
    "queue-py",
    "cache-py",
    "secure-app-py",
)
SKIPPED_DIRECTORIES = {"data", "build", "vendor", "node_modules", "__pycache__"}
PICTURE_SUFFIXES = (".png", ".svg", ".webp")
# A fenced code block, which is left unchanged, or the target of a relative link.
_BLOCK_OR_LINK = re.compile(
    r"^ *```.*?^ *```|(?<=\]\()(?![a-z]+:|#)(?P<path>[^)\s#]+)(?P<anchor>#[^)\s]*)?(?=\))",
    re.MULTILINE | re.DOTALL,
)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pages and pictures, the linked sources, the reference, the stories and scripts."""
    sys.path[:0] = [str(ROOT / directory) for directory in IMPORT_ROOTS]
    import javascript
    import reference
    import stories

    for path, script in javascript.generate_files(ROOT / ".run/npm").items():
        files.append(File.generated(config, path, content=script))
    for path, content in stories.generate_files().items():
        files.append(File.generated(config, path, content=content))
    linked_sources: set[str] = set()
    pages = {page: (ROOT / page).read_text("utf-8") for page in _find_pages(ROOT)}
    for page, text in (pages | reference.generate_pages()).items():
        content = _redirect_links(page, text, linked_sources)
        files.append(File.generated(config, page, content=content))
    pictures = {path.relative_to(ROOT).as_posix() for path in ROOT.glob("docs/pictures/*")}
    pictures |= {source for source in linked_sources if source.endswith(PICTURE_SUFFIXES)}
    for picture in sorted(pictures):
        files.append(File.generated(config, picture, abs_src_path=str(ROOT / picture)))
    for source in sorted(linked_sources - pictures):
        files.append(
            File.generated(
                config,
                _source_page(source),
                content=_show_source(source),
                inclusion=InclusionLevel.NOT_IN_NAV,
            )
        )
    return files


def on_page_content(html: str, page: Page, **_: object) -> str:
    """Load Mermaid on the pages that have a diagram. The theme then does not download it."""
    import javascript

    if 'class="mermaid"' not in html:
        return html
    return f'{html}\n<script src="{get_relative_url(javascript.DIAGRAMS, page.url)}"></script>'


def on_post_page(output: str, page: Page, **_: object) -> None:
    """Reject a page that would load a script from the network."""
    if match := re.search(r'<script [^>]*src="(https?:[^"]*)', output):
        raise PluginError(f"{page.url} loads {match[1]}: add that script to javascript.py")


def _find_pages(directory: Path) -> Iterator[str]:
    for path in sorted(directory.iterdir()):
        if path.is_dir() and path.name not in SKIPPED_DIRECTORIES and not path.name.startswith("."):
            yield from _find_pages(path)
        elif path.suffix == ".md":
            yield path.relative_to(ROOT).as_posix()


def _redirect_links(page: str, text: str, linked_sources: set[str]) -> str:
    """Point links to sources at their generated pages, and add the sources to `linked_sources`."""
    directory = posixpath.dirname(page)

    def replace(match: re.Match[str]) -> str:
        path = match["path"]
        if path is None or path.endswith(".md"):
            return match[0]
        source = posixpath.normpath(posixpath.join(directory, path))
        if not (ROOT / source).exists():
            raise PluginError(f"{page} links to {path}, which does not exist")
        if (ROOT / source / "README.md").is_file():
            return posixpath.join(path, "README.md")
        linked_sources.add(source)
        if source.endswith(PICTURE_SUFFIXES):
            return match[0]
        return posixpath.relpath(_source_page(source), directory or ".")

    return _BLOCK_OR_LINK.sub(replace, text)


def _source_page(source: str) -> str:
    return f"source/{source.replace('/.', '/').lstrip('.')}.md"


def _show_source(source: str) -> str:
    path = ROOT / source
    head = f"---\nsearch:\n  exclude: true\n---\n\n# `{source}`\n\n"
    if path.is_dir():
        names = sorted(item.name for item in path.iterdir() if item.name not in SKIPPED_DIRECTORIES)
        return head + "".join(f"* `{name}`\n" for name in names)
    return f"{head}``````{path.suffix[1:] or 'text'}\n{path.read_text('utf-8')}``````\n"
