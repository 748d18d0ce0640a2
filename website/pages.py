"""Writes the Markdown pages from which Zensical builds the site (`make docs`).

The files in docs/ are written for a code host, where a link can lead to any file of the repository. The site has no
repository to link to, so each such file or folder becomes a page below repository/. The cost: the site is built from a
copy, so Zensical's messages name the copy, and its preview server does not see changes.
"""

import json
import os
import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

_CODE_OR_LINK = re.compile(
    r"^ *(?P<fence>`{3,})[^`\n]*\n.*?^ *(?P=fence)$|(?P<ticks>`+).+?(?P=ticks)|\]\((?P<target>[^\s():#]+)(?=[#)])",
    re.DOTALL | re.MULTILINE,
)
"""A code block, inline code, or the path of a relative link. Code is matched so that links in it are skipped."""
_API_NAME = re.compile(r"^\| `(raylm\.\w+)`", re.MULTILINE)
_NAMED_PAGE = re.compile(r"(?<![\w`/])docs/([a-z0-9-]+\.md(?:#[\w-]+)?)")
_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"


class BrokenLinkError(Exception):
    """A page links to a file that the repository does not have."""


def write_pages(root: Path, output: Path) -> None:
    """Writes the pages of root/docs, and of all files that they link to. Raises BrokenLinkError for a missing file."""
    pending = sorted((root / "docs").glob("*.md"))
    written: set[Path] = set()
    while pending:
        source = pending.pop()
        if source in written:
            continue
        written.add(source)
        page = output / _locate_page(source, root)
        page.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix == ".md":
            text, targets = _redirect_links(source.read_text(encoding="utf-8"), source, root)
            page.write_text(_adapt_markdown(text, source), encoding="utf-8")
            pending += targets
        elif source.is_relative_to(root / "docs"):
            shutil.copyfile(source, page)
        elif source.is_dir():
            files = _list_files(source)
            page.write_text(_render_folder(source, files, root), encoding="utf-8")
            pending += files
        else:
            page.write_text(_render_file(source, root), encoding="utf-8")
            shutil.copyfile(source, page.with_name(source.name))


def link_named_pages(text: str) -> str:
    """Turns each `docs/NAME.md` in a docstring into a link that shows the page's title."""

    def link(match: re.Match[str]) -> str:
        page = ROOT / "docs" / match[1].partition("#")[0]
        title = page.read_text(encoding="utf-8").splitlines()[0].removeprefix("# ")
        return f"[{title}]({match[1]})"

    return _NAMED_PAGE.sub(link, text)


def render_named_pages(root: Path) -> str:
    """Returns a page that links to each page that a docstring or an error message names.

    Zensical checks the links of Markdown files, but not those in the entries of the Python API.
    """
    items = [
        f"- `{file.relative_to(root)}`: [{name}]({name})\n"
        for file in sorted((root / "raylm").rglob("*.py"))
        for name in sorted(set(_NAMED_PAGE.findall(file.read_text(encoding="utf-8"))))
    ]
    return f"{_NOT_SEARCHED}# Pages that the code names\n\n{''.join(items)}"


def _locate_page(source: Path, root: Path) -> Path:
    """Returns the path in the site of a file or folder of the repository."""
    if source.is_relative_to(root / "docs"):
        return source.relative_to(root / "docs")
    return Path("repository", f"{source.relative_to(root)}".removesuffix(".md") + ".md")


def _format_link(source: Path, target: Path, root: Path) -> str:
    return os.path.relpath(_locate_page(target, root), _locate_page(source, root).parent)


def _redirect_links(text: str, source: Path, root: Path) -> tuple[str, list[Path]]:
    """Returns the text with links to pages of the site, and the files and folders that it links to."""
    targets: list[Path] = []

    def redirect(match: re.Match[str]) -> str:
        if not match["target"]:
            return match[0]
        target = (source.parent / match["target"]).resolve()
        if not target.exists() or not target.is_relative_to(root):
            line = text.count("\n", 0, match.start()) + 1
            raise BrokenLinkError(f"{source.relative_to(root)}:{line}: the repository has no {match['target']}.")
        targets.append(target)
        return f"]({_format_link(source, target, root)}"

    return _CODE_OR_LINK.sub(redirect, text), targets


def _adapt_markdown(text: str, source: Path) -> str:
    """Returns a page for Python-Markdown, which would show the backslash of an escaped pipe in code in a table."""
    text = _CODE_OR_LINK.sub(lambda match: match[0].replace("\\|", "|") if match["ticks"] else match[0], text)
    if source.name == "python-api.md":
        return "".join(map(_add_docstrings, re.split(r"(?m)^(?=## )", text)))
    if source.name == "configuration.md":
        return link_named_pages(text)
    return text


def _add_docstrings(section: str) -> str:
    """Appends mkdocstrings' entry for each name in the table of a section, and links the names to their entries."""
    entries = "".join(f"\n::: {name}\n" for name in _API_NAME.findall(section))
    return _API_NAME.sub(r"| [`\1`][\1]", section) + entries + "\n"


def _list_files(folder: Path) -> list[Path]:
    """Returns the files below a folder, without empty files, hidden files and Python's caches."""
    files = [path for path in sorted(folder.rglob("*")) if path.is_file() and path.stat().st_size]
    return [file for file in files if not re.search(r"(^|/)(\.|__pycache__)", str(file.relative_to(folder)))]


def _render_folder(folder: Path, files: list[Path], root: Path) -> str:
    items = "".join(f"- [`{file.relative_to(folder)}`]({_format_link(folder, file, root)})\n" for file in files)
    return f"{_NOT_SEARCHED}# `{folder.relative_to(root)}/`\n\nA folder in raylm's repository.\n\n{items}"


def _render_file(file: Path, root: Path) -> str:
    text = file.read_text(encoding="utf-8")
    body = _render_notebook(text) if file.suffix == ".ipynb" else _render_code(text, file.suffix[1:] or file.name)
    download = f'<a href="{file.name}" download>Download it</a>'
    return f"{_NOT_SEARCHED}# `{file.relative_to(root)}`\n\nA file in raylm's repository. {download}.\n\n{body}\n"


def _render_notebook(text: str) -> str:
    parts = []
    for cell in json.loads(text)["cells"]:
        source = "".join(cell["source"])
        parts.append(_render_code(source, "python") if cell["cell_type"] == "code" else re.sub("(?m)^#", "##", source))
    return "\n\n".join(parts)


def _render_code(code: str, language: str) -> str:
    fence = "```" + max(re.findall("`+", code), key=len, default="")
    return f"{fence}{language.lower()}\n{code.rstrip()}\n{fence}"


def main() -> None:
    """Replaces website/build/pages, and deletes the site that was built from it."""
    build = ROOT / "website/build"
    shutil.rmtree(build, ignore_errors=True)
    try:
        write_pages(ROOT, build / "pages")
    except BrokenLinkError as error:
        sys.exit(f"error: {error}")
    (build / "pages/named-pages.md").write_text(render_named_pages(ROOT), encoding="utf-8")
    shutil.copy(ROOT / "website/style.css", build / "pages")


if __name__ == "__main__":
    main()
