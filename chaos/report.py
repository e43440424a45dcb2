"""Renders the report of a chaos run as one self-contained HTML page: its faults, its load, and each
checker's verdict.
"""

from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import Final

from raftq.chaos.checkers import Analysis
from raftq.chaos.checkers.verdict import Event, Finding, Verdict
from raftq.chaos.history_db import HistoryDb
from raftq.chaos.timeline import Timeline

_STYLE: Final = Path(__file__).with_name("report.css")
_HEADLINES: Final = {
    "valid": "Held: every promise was kept",
    "undecided": "Undecided: the run does not tell",
    "violated": "Violated: a promise was broken",
}


def render_page(db: HistoryDb, analysis: Analysis) -> str:
    """Return the HTML of the report. `analysis` must be the result of checking the history in `db`."""
    run = analysis.run
    title = f"{run.workload} under {', '.join(run.nemeses) or 'no fault'}"
    body = [
        (
            f'<header class="{analysis.outcome}"><h1>{_HEADLINES[analysis.outcome]}</h1><p>{escape(title)}, '
            f"{run.seconds:g} s on {len(run.nodes)} {run.cluster} nodes, seed {run.seed}</p></header>"
        ),
        f'<dl class="figures">{"".join(_figures(analysis))}</dl>',
        f"<figure>{Timeline(db).svg()}<figcaption>{_LEGEND}</figcaption></figure>",
        f"<table>{''.join(_rows(analysis))}</table>",
        (
            f"<footer><p>The same again: <code>{escape(run.command)}</code></p><p>raftq {escape(run.raftq)}. What is "
            "drawn follows from the seed; real time does not, so it is a run of the same kind.</p></footer>"
        ),
    ]
    style = _STYLE.read_text(encoding="utf-8")
    head = f'<meta charset="utf-8"><title>{escape(title)}: {analysis.outcome}</title><style>{style}</style>'
    return f'<!doctype html><html lang="en"><head>{head}</head><body>{"".join(body)}</body></html>'


def _figures(analysis: Analysis) -> Iterator[str]:
    messages = analysis.verdicts["messages"].counts
    available = analysis.verdicts["availability"].counts
    figures = {
        "operations": f"{analysis.operations:,}",
        "faults": f"{analysis.faults:,}",
        "acknowledged": f"{messages['acknowledged']:,.0f}",
        "lost": f"{messages['lost']:,.0f}" if "lost" in messages else "?",
        "doubled": f"{messages['doubled']:,.0f}",
        "longest without success": f"{available['longest_seconds']:.1f} s" if available else "-",
    }
    for name, value in figures.items():
        bad = name in ("lost", "doubled") and value != "0"
        yield f"<div{' class=bad' if bad else ''}><dt>{name}</dt><dd>{value}</dd></div>"


def _rows(analysis: Analysis) -> Iterator[str]:
    """Yield one table row per checker, the worst verdicts first."""
    worst_first = sorted(
        analysis.verdicts.items(), key=lambda item: ("violated", "undecided", "valid").index(item[1].outcome)
    )
    for name, verdict in worst_first:
        yield (
            f'<tr class="{verdict.outcome}"><th>{name}</th><td><b>{verdict.outcome}</b></td>'
            f"<td>{escape(verdict.says)}{''.join(_findings(verdict))}</td></tr>"
        )


def _findings(verdict: Verdict) -> Iterator[str]:
    for index, finding in enumerate(verdict.findings):
        shown = " open" if index == 0 else ""
        yield f"<details{shown}><summary>{escape(finding.says)}</summary>{_slice(finding)}</details>"


def _slice(finding: Finding) -> str:
    lines = "".join(map(_event, finding.slice))
    return f"<table class=slice><tr><th>line<th>began<th>ended<th>client<th></tr>{lines}</table>" if lines else ""


def _event(event: Event) -> str:
    ended = "never" if event.ended is None else f"{event.ended:.3f}"
    cells = (f"{event.line:,}", f"{event.began:.3f}", ended, event.client, event.says)
    return f"<tr>{''.join(f'<td>{escape(cell)}' for cell in cells)}</tr>"


_LEGEND: Final = (
    '<i class="ok"></i>succeeded <i class="bad"></i>refused or unknown <i class="p50"></i>median '
    '<i class="p99"></i>99 % '
    '<i class="leader"></i>leads <i class="follower"></i>follows <i class="down"></i>down or silent '
    '<i class="band"></i>a fault is there'
)
