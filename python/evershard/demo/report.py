"""What the demo found: figures to JSON, a picture, and a few lines on the terminal.

Not here: how the figures came about.
"""

from __future__ import annotations

import json
import pathlib
import statistics
from typing import Any

AUC_MIN = 0.76


def verdict(report: dict[str, Any]) -> list[str]:
    """What is wrong, in words; empty when everything holds."""
    run, audit, problems = report["with_kills"], report["audit"], []
    if run["auc"] < AUC_MIN:
        problems.append(f"test AUC {run['auc']:.4f} is below {AUC_MIN}")
    if report["undisturbed"] is not None and report["undisturbed"]["auc"] < AUC_MIN:
        problems.append(f"test AUC of the undisturbed run, {report['undisturbed']['auc']:.4f}, is below {AUC_MIN}")
    if len(report["kills"]) < report["kills_wanted"]:
        problems.append(f"{len(report['kills'])} leaders were killed, not {report['kills_wanted']}")
    if len(report["rank_kills"]) < report["rank_kills_wanted"]:
        problems.append(f"{len(report['rank_kills'])} ranks were killed, not {report['rank_kills_wanted']}")
    if audit["lost_units"]:
        problems.append(f"{audit['lost_units']} units of acknowledged pushes are lost ({audit['lost_rows']} rows)")
    if audit["doubled_units"]:
        problems.append(f"{audit['doubled_units']} units were applied twice ({audit['doubled_rows']} rows)")
    if audit["errors"]:
        problems.append("pushes without a known outcome: " + "; ".join(audit["errors"]))
    if same_bits(report) is False:
        problems.append("the models of both runs differ, though the workers went in step")
    if report["scrub"] is not None and not report["scrub"]["equal"]:
        problems.append(f"replicas differ in shards {report['scrub']['different']}: {report['scrub']['problem']}")
    return problems


def same_bits(report: dict[str, Any]) -> bool | None:
    """Whether both runs ended with the same model, to the bit; None where that is not to be expected."""
    if report["staleness"] != 0 or report["undisturbed"] is None:
        return None
    return report["with_kills"]["bits"] == report["undisturbed"]["bits"]


def workers_of(report: dict[str, Any]) -> str:
    return f"{report['workers']} {'DDP ranks' if report['ddp'] else 'workers'}"


def gap_figures(kills: list[dict[str, Any]]) -> dict[str, float | None]:
    """Median and maximum over kills and workers, in milliseconds."""
    gaps = [gap for kill in kills for gap in kill["gaps_ms"].values()]
    if not gaps:
        return {"p50_ms": None, "max_ms": None}
    return {"p50_ms": round(statistics.median(gaps), 1), "max_ms": round(max(gaps), 1)}


def write_json(report: dict[str, Any], path: pathlib.Path) -> None:
    """Everything, machine-readable."""
    path.write_text(json.dumps(report, indent=2) + "\n")


def write_picture(report: dict[str, Any], path: pathlib.Path) -> None:
    """The loss by step, with the kills marked."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, axis = pyplot.subplots(figsize=(10, 2.9), layout="constrained")
    # The undisturbed run's line is wider, so that it shows behind an identical one.
    runs = [("undisturbed", "0.75", 4.0, report["undisturbed"]), ("with kills", "tab:blue", 1.0, report["with_kills"])]
    for label, colour, width, run in runs:
        if run is None:
            continue
        axis.plot(run["loss_by_step"], color=colour, linewidth=width, label=f"{label}: test AUC {run['auc']:.4f}")

    def note(x: float, y: float, text: str, colour: str) -> None:
        axis.annotate(text, (x, y), xycoords=("data", "axes fraction"), fontsize=8, color=colour)

    for kill in report["kills"]:
        axis.axvline(kill["step"], color="tab:red", linewidth=1)
        note(kill["step"], 0.03, f" kill -9 node {kill['node']} ({kill['led']} leaders)", "tab:red")
    for kill in report["rank_kills"]:
        axis.axvline(kill["resumed_step"], color="tab:orange", linewidth=1)
        note(kill["resumed_step"], 0.92, f" kill -9 rank {kill['rank']}", "tab:orange")
    killed = f"{len(report['kills'])} leaders"
    if ranks := len(report["rank_kills"]):
        killed += f" and {ranks} rank{'s' * (ranks > 1)}"
    lost, doubled = report["audit"]["lost_units"], report["audit"]["doubled_units"]
    figure.suptitle(
        f"MovieLens 100k, {workers_of(report)}, {report['nodes']} servers, {report['shards']} shards: "
        f"{killed} killed, {lost} lost, {doubled} doubled" + (", identical models" if same_bits(report) else "")
    )
    axis.set_ylabel("training loss")
    axis.set_xlabel("step")
    axis.margins(y=0.15)  # Room for the notes.
    axis.grid(alpha=0.25)
    axis.legend(loc="upper right", fontsize=8)
    figure.savefig(path, dpi=120)
    pyplot.close(figure)


def text(report: dict[str, Any]) -> str:
    """The short report."""
    run, calm, audit, gaps = report["with_kills"], report["undisturbed"], report["audit"], report["gaps"]
    lines = [
        "",
        f"MovieLens 100k on {report['nodes']} servers, {report['shards']} shards, {workers_of(report)}",
        "",
    ]
    rows = [("test AUC", f"{run['auc']:.4f}" + (f"    undisturbed run: {calm['auc']:.4f}" if calm else ""))]
    rate = f"{run['rows_per_s']:,.0f} rows/s, {run['steps_per_s']:.0f} steps/s"
    rows.append(("throughput", rate + (f"    undisturbed run: {calm['rows_per_s']:,.0f} rows/s" if calm else "")))
    nodes = ", ".join(f"node {kill['node']} (led {kill['led']})" for kill in report["kills"])
    rows.append(("leaders killed", f"{len(report['kills'])}    {nodes}"))
    if gaps["p50_ms"] is not None:
        rows.append(("gap seen by workers", f"p50 {gaps['p50_ms']:.0f} ms, max {gaps['max_ms']:.0f} ms"))
    if report["rank_kills"]:
        ranks = ", ".join(
            f"rank {kill['rank']} (all resumed at step {kill['resumed_step']} after {kill['resumed_at_s'] - kill['at_s']:.1f} s)"
            for kill in report["rank_kills"]
        )
        rows.append(("ranks killed", f"{len(report['rank_kills'])}    {ranks}"))
    rows.append(("audit pushes", f"{audit['pushes']:,} acknowledged ({audit['rows']:,} rows)"))
    rows.append(("lost", f"{audit['lost_units']}"))
    rows.append(("doubled", f"{audit['doubled_units']}"))
    if (scrub := report["scrub"]) is not None:
        same = f"bit-identical in {scrub['shards']} shards" if scrub["equal"] else f"DIFFER in {scrub['different']}"
        rows.append(("replicas", same))
    if (same := same_bits(report)) is not None:
        rows.append(("model", "bit-identical to the undisturbed run" if same else "DIFFERS from the undisturbed run"))
    rows.append(("time", f"{report['seconds']:.0f} s"))
    lines += [f"  {name:<20}  {value}" for name, value in rows]
    problems = verdict(report)
    lines.append("")
    held = "Nothing lost, nothing doubled" + (", replicas equal" if scrub else "")
    held += ", the same bits as undisturbed." if same_bits(report) else "."
    lines += [f"  FAILED: {problem}" for problem in problems] or [f"  {held}"]
    return "\n".join(lines)
