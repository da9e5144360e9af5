"""The documentation site: `make docs` builds it with Sphinx from the Markdown files of this folder.

GitHub shows the same files, so they use ordinary links. This module converts them for Sphinx: the lists of links in
`index.md` and `decisions.md` become the site's navigation, links out of `docs/` become downloads,
the links of `reference/api.rst` lead to the site's pages, and `reference/status.md` gets the gauges.
"""
# ruff: noqa: INP001 - Sphinx runs it

from __future__ import annotations

import re
from typing import Any

from sphinx.application import Sphinx
from sphinx.pycode import ModuleAnalyzer

from raylaunch._internal.plugins.status.driver_metrics import GAUGES
from raylaunch._version import __version__

project = "raylaunch"
author = "the raylaunch authors"
release = version = __version__
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx.ext.intersphinx",
    "sphinxcontrib.mermaid",
]
exclude_patterns = ["_build"]
# The callbacks' libraries are large, and only their names matter here.
autodoc_mock_imports = [
    "accelerate",
    "transformers",
    "lightning",
    "ray.data",
    "ray.train",
    "raylaunch.train._ray_train_private",
]
html_theme = "furo"
html_title = f"raylaunch {release}"

myst_heading_anchors = 4  # links to headings, as on GitHub
myst_fence_as_directive = ["mermaid"]

default_role = "py:obj"  # what is in single backquotes in a docstring is code, and a link if it has a page
autodoc_preserve_defaults = True
autodoc_typehints = "signature"
autodoc_member_order = "bysource"
python_use_unqualified_type_names = True
python_maximum_signature_line_length = 80
napoleon_numpy_docstring = False

# These inventories are plain text (version 1) and written by hand, so that the build needs no network. A name in a
# docstring becomes a link if an inventory lists it.
intersphinx_mapping = {
    "torch": ("https://docs.pytorch.org/docs/stable/", "inventories/torch.txt"),
    "ray": ("https://docs.ray.io/en/latest/", "inventories/ray.txt"),
}


def prepare(_app: Sphinx, page: str, source: list[str]) -> None:
    """Convert a page from GitHub's Markdown to Sphinx's."""
    text = source[0]
    if page in ("index", "explanation/decisions"):
        text = re.sub(r"^(#+ (.*)\n)((?:(?!#).*\n)+)", _with_toctree, text, flags=re.MULTILINE)
    if page == "reference/status":
        text += _table_of_gauges()
    if page == "reference/api":  # Sphinx checks that the page of a `:doc:` exists, but allows no anchor.
        text = re.sub(r"`([^`<]+) <([\w./-]+)\.md(?:#[\w-]+)?>`__", r":doc:`\1 <\2>`", text)
    up = "../" * (page.count("/") + 1)
    text = text.replace(f"]({up}ARCHITECTURE.md", f"]({up[3:]}explanation/architecture.md")
    source[0] = text.replace(f"]({up}", f"](path:{up}")


def _with_toctree(section: re.Match[str]) -> str:
    """Return a section of a list of pages, with the same list for Sphinx."""
    pages = re.findall(r"^- \[(.*?)\]\(([^)#]+)\)", section[0], flags=re.MULTILINE)
    if not pages:
        return section[0]
    entries = "\n".join(f"{title} <{page}>" for title, page in pages)
    return f"{section[0]}\n```{{toctree}}\n:hidden:\n:caption: {section[2]}\n\n{entries}\n```\n\n"


def _table_of_gauges() -> str:
    rows = [f"| `ray_{name}` | {about} | {label or ''} |\n" for name, (about, label) in GAUGES.items()]
    return "\n| gauge | value | another label |\n|---|---|---|\n" + "".join(rows)


def mark_up(_app: Sphinx, what: str, _name: str, _object: Any, _options: Any, lines: list[str]) -> None:
    """Mark calls in a docstring as links, and indented examples as code, which Sphinx would take for quotations."""
    lines[:] = [re.sub(r"(?<!`)`([\w.]+)\(\)`", r":py:func:`\1`", line) for line in lines]
    if what == "attribute":
        lines.insert(0, "\\")  # an invisible line: napoleon reads text before a colon in the first line as a type
    for at in range(len(lines) - 1, 1, -1):
        above = next((line for line in reversed(lines[:at]) if line), "")
        if lines[at].startswith("    ") and not lines[at - 1] and not above.startswith(" "):
            lines[at:at] = [".. code-block:: python", ""]


def copy_source_details(_app: Sphinx) -> None:
    """Give each public package the `#:` comments, the overloads and the order of the definitions that it exports.

    autodoc looks for these in the source of an object's `__module__`, which names the public package.
    """
    for suffix in ("", ".distutils", ".elastic", ".state", ".testing", ".torchrun"):
        public = ModuleAnalyzer.for_module(f"raylaunch{suffix}")
        public.analyze()
        for module in re.findall(r"from (raylaunch\S*\._\S+) import", public.code):
            private = ModuleAnalyzer.for_module(module)
            private.analyze()
            public.attr_docs.update({(owner, name): text for (owner, name), text in private.attr_docs.items() if owner})
            public.overloads.update(private.overloads)
            public.tagorder.update(private.tagorder)


def setup(app: Sphinx) -> None:
    """Sphinx calls this function."""
    app.connect("builder-inited", copy_source_details)
    app.connect("source-read", prepare)
    app.connect("autodoc-process-docstring", mark_up, priority=400)  # before napoleon
