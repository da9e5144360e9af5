"""Contains what the metrics' charts and the timeline share, and finds Plotly's script for the page.

A *plot* is a figure in Plotly's JSON format (https://plotly.com/javascript/reference/), which consists of a layout and
of *traces*, such as lines or bars. Plots are plain dictionaries, so the report can be computed without Plotly.
In the browser, `templates/plots.js` passes the plots to Plotly. Colors are variables of `templates/report.css`.
"""

from __future__ import annotations

import html
import textwrap
from collections.abc import Sequence
from typing import Any

from raylaunch._internal.core.system.masking import without_url_passwords
from raylaunch._internal.text import shorten

Json = dict[str, Any]

#: The maximum number of characters in a tooltip, and in each of its lines. Plotly 7.3 doesn't wrap lines.
TOOLTIP_LENGTH = 200
TOOLTIP_WIDTH = 40

#: The symbol for each kind of mark.
MARKERS = {
    "failure": {"symbol": "triangle-down", "size": 11, "color": "var(--bad)"},
    "planned": {"symbol": "diamond-open", "size": 8, "color": "var(--quiet)"},
    "non-finite": {"symbol": "square", "size": 7, "color": "var(--waiting)"},
}
#: Each kind of mark has its own row, so that the kinds don't hide each other. 0 is the plot's bottom, and 1 is its top.
MARK_HEIGHTS = {"failure": 0.97, "planned": 0.9, "non-finite": 0.02}


def plotly_script() -> str | None:
    """Return the source of plotly.js, or None if Plotly isn't installed."""
    try:
        from plotly.offline import get_plotlyjs
    except ImportError:
        return None
    return str(get_plotlyjs())


def plot(traces: Sequence[Json], *, has_legend: bool = False, **axes: Json) -> Json:
    """Return a plot in the page's style. In addition to `axes`, the plot has the invisible axis "y2" for marks."""
    axis_style = {"gridcolor": "var(--line)", "zeroline": False, "automargin": True}
    return {
        "data": [trace for trace in traces if trace["x"]],
        "layout": {
            **{name: axis_style | axis for name, axis in axes.items()},
            "yaxis2": {"overlaying": "y", "range": [0, 1], "fixedrange": True, "visible": False},
            "barmode": "overlay",
            "showlegend": has_legend,
            "legend": {"orientation": "h", "yref": "container", "y": 0, "yanchor": "bottom"},
            "margin": {"l": 56, "r": 16, "t": 40, "b": 24},
            "font": {"family": "system-ui, sans-serif", "color": "var(--quiet)"},
            "paper_bgcolor": "var(--back)",
            "plot_bgcolor": "var(--back)",
            "hoverlabel": {"align": "left", "bgcolor": "var(--soft)", "font": {"color": "var(--text)"}},
            "modebar": {"bgcolor": "var(--back)", "color": "var(--quiet)", "activecolor": "var(--text)"},
        },
    }


def marks(kind: str, events: Sequence[tuple[float | str, str]]) -> Json:
    """Return a row of marks. Each event consists of a place on the horizontal axis and the text of a tooltip."""
    return {
        "uid": kind,
        "name": f"{kind} <b>{len(events):,}</b>",
        "mode": "markers",
        "x": [x for x, _ in events],
        "y": [MARK_HEIGHTS[kind]] * len(events),
        "yaxis": "y2",
        "marker": MARKERS[kind],
        "cliponaxis": False,
        "hovertext": [tooltip(text) for _, text in events],
        "hoverinfo": "text",
    }


def tooltip(text: str) -> str:
    """Return the markup with which a tooltip or a label shows a text literally.

    Plotly 7.3 interprets tags such as `<a href>` in all texts, but doesn't decode `&quot;`.
    Never put text from the run into a `hovertemplate`, where Plotly also expands `%{...}`.
    """
    lines = textwrap.wrap(shorten(without_url_passwords(text), TOOLTIP_LENGTH), width=TOOLTIP_WIDTH)
    return "<br>".join(html.escape(line, quote=False) for line in lines)
