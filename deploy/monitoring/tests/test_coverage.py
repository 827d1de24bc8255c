"""Every alert has promtool tests and a row in the manual."""

import re
from pathlib import Path

HERE = Path(__file__).resolve().parent
ALERTS = set(re.findall(r"- alert: (\w+)", (HERE.parent / "alerts.yml").read_text()))


def test_every_alert_has_a_firing_and_a_quiet_case():
    cases = "".join(path.read_text() for path in HERE.glob("*.yml"))
    assert set(re.findall(r"alertname: (\w+)\s+exp_alerts:\s+- ", cases)) == ALERTS
    assert set(re.findall(r"alertname: (\w+)}", cases)) == ALERTS


def test_every_alert_is_in_the_manual():
    page = (HERE.parents[2] / "docs/operations/monitoring.md").read_text()
    assert {"Evershard" + name for name in re.findall(r"^\| `([A-Z]\w+)`", page, re.MULTILINE)} == ALERTS
