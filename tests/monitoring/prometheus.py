"""Scrapes the test's cluster, and has `promtool` tell which shipped alerts would fire if its state lasted."""

import contextlib
import json
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator, Sequence

from steps import REPOSITORY, eventually, http
from support import TIMEOUT

RULES = REPOSITORY / "contrib/prometheus/alerts.yml"
# The text of each rule, by its name.
ALERTS = dict(re.findall(r"- alert: (\w+)\n((?:        .*\n)+)", RULES.read_text()))
PORTS = [9101, 9102, 9103, 9201, 9202, 9203, 9204, 9300]

# The value of each series.
Scrape = dict[str, float]


def scrape() -> Scrape:
    """The series of all processes, labelled as Prometheus does it."""
    series = {}
    for port in PORTS:
        target = f'job="zabfs",instance="{port}"'
        try:
            status, text = http(f"http://127.0.0.1:{port}/metrics")
        except OSError:
            status, text = 0, ""
        series[f"up{{{target}}}"] = float(status == 200)
        for name, labels, value in re.findall(r"^(\w+)\{(.*)\} (\S+)$", text, re.MULTILINE):
            series[f"{name}{{{target},{labels}}}"] = float(value)
    return series


def values(name: str, history: list[Scrape], minutes: int) -> str:
    """A series with one scrape a minute. Then a gauge keeps its last value, and a counter its last rate."""
    seen = [one.get(name) for one in history]
    known = " ".join("stale" if value is None else f"{value:f}" for value in seen)
    before, last = seen[-2:][0], seen[-1]
    if last is None:
        return known
    is_counter = name.split("{")[0].endswith(("_total", "_bucket"))
    rate = max(last - before, 0) if is_counter and before is not None else 0
    return f"{known} {last + rate:f}+{rate:f}x{minutes}"


def disagreement(history: list[Scrape], among: Sequence[str], firing: Sequence[str]) -> str:
    """What `promtool` says unless, of the alerts `among`, exactly `firing` ever fire."""
    rules = "".join(ALERTS[name] for name in among)
    used = {"up", *re.findall(r"\bzabfs_\w+", rules)}
    waits = [int(number) * {"m": 1, "h": 60}[unit] for number, unit in re.findall(r"for: (\d+)(\w)", rules)]
    minutes = max(waits, default=0) + len(history) + 5
    series = [name for name in set().union(*history) if name.split("{")[0] in used]
    alerts = f'ALERTS{{alertstate="firing",alertname=~"{"|".join(among)}"}}'
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values(name, history, minutes)} for name in series],
        "promql_expr_test": [
            {
                "expr": f"group by (alertname) (count_over_time({alerts}[{minutes}m]))",
                "eval_time": f"{minutes}m",
                "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in firing],
            }
        ],
    }
    # Hours take long to evaluate by the minute.
    step = "5m" if minutes > 60 else "1m"
    with tempfile.NamedTemporaryFile("w", suffix=".yml") as file:
        json.dump({"rule_files": [str(RULES)], "evaluation_interval": step, "tests": [test]}, file)
        file.flush()
        command = [os.environ["PROMTOOL"], "test", "rules", file.name]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    return "" if result.returncode == 0 else result.stdout + result.stderr


def wait_until_silent(*alerts: str) -> None:
    eventually(lambda: disagreement([scrape(), scrape()], alerts, []), lambda said: not said)


@contextlib.contextmanager
def firing(*alerts: str) -> Iterator[list[Scrape]]:
    """The alerts are silent before the block, and fire after it. It may add scrapes to the history."""
    wait_until_silent(*alerts)
    history = [scrape()]
    yield history
    eventually(lambda: disagreement([*history, scrape()], alerts, alerts), lambda said: not said)
