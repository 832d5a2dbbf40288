"""Computes the text and colors that Grafana would show in tiles and timelines, using data from Prometheus.

This module fills in the variables and sends the queries as Grafana does. `panels.mjs` applies the
reducers, mappings and thresholds of Grafana's library to the responses.
"""

import json
import os
import re
import tempfile
import urllib.parse
from typing import Any, NamedTuple

import dashboards
from cluster import ROOT, Client, Failed, npm_with, run

LIBRARY = (f"@grafana/data@{dashboards.GRAFANA}", "react@18", "react-dom@18", "jsdom@26")
STEP = 2

Json = dict[str, Any]
# A label and its color.
State = tuple[str, str]
# The states of each series, keyed by legend. A tile has a single state, while a timeline has one per bar.
Shown = dict[str, list[State]]


class View(NamedTuple):
    """What the user has selected: the time range, and the node to show on the node dashboard."""

    begin: float
    end: float
    node: str
    # Replaces the default of the variable `job`.
    job: str | None = None


def ask(client: Client, path: str, **query: object) -> Any:
    """Queries Prometheus, and returns the response's data."""
    answer = client.ask("GET", path + ("?" + urllib.parse.urlencode(query) if query else ""))
    if not answer.ok:
        raise Failed(f"{query or path}: {answer}")
    return answer.json()["data"]


def options(client: Client, variable: Json, view: View, values: dict[str, str]) -> list[str]:
    """Returns the values in a variable's drop-down menu."""
    query = dashboards.filled(variable["query"]["query"], **values)
    if found := re.fullmatch(r"label_values\((.+), (\w+)\)", query):
        return ask(client, f"/api/v1/label/{found[2]}/values", start=view.begin, end=view.end, **{"match[]": found[1]})
    result = ask(client, "/api/v1/query", query=query.removeprefix("query_result"), time=view.end)["result"]
    labels = " ".join(f'{name}="{value}"' for one in result for name, value in one["metric"].items())
    return re.findall(variable["regex"].strip("/"), labels)


def variables(client: Client, dashboard: Json, view: View) -> dict[str, str]:
    """The text that replaces each variable in a query."""
    values = {"__rate_interval": "10s", "__range": f"{view.end - view.begin:.0f}s"}
    for variable in dashboard["templating"]["list"]:
        if variable["type"] != "query":
            continue
        offered = options(client, variable, view, values)
        if not variable["includeAll"]:
            offered = [node for node in offered if node == view.node]
        chosen = view.job if variable["name"] == "job" else None
        values[variable["name"]] = chosen or variable.get("allValue") or "|".join(map(re.escape, offered)).replace("\\", "\\\\")
    return values


def series(client: Client, target: Json, values: dict[str, str], view: View, is_instant: bool) -> list[tuple[str, list[Any]]]:
    """Runs a query, and returns each series as its legend and its (time, value) pairs."""
    query = dashboards.filled(target["expr"], **values)
    if is_instant:
        result = ask(client, "/api/v1/query", query=query, time=view.end)["result"]
    else:
        result = ask(client, "/api/v1/query_range", query=query, start=int(view.begin), end=view.end, step=STEP)["result"]

    def legend(labels: dict[str, str]) -> str:
        return re.sub(r"\{\{ *(\w+) *\}\}", lambda name: labels.get(name[1], ""), target.get("legendFormat", ""))

    return [(legend(one["metric"]), [one["value"]] if is_instant else one["values"]) for one in result]


def shown(client: Client, found: dict[str, Json], view: View) -> dict[tuple[str, str], Shown]:
    """Evaluates every tile and timeline, keyed by dashboard name and panel title."""
    inputs = {}
    for name, dashboard in found.items():
        values = variables(client, dashboard, view)
        for panel in dashboards.panels(dashboard):
            if panel["type"] in (*dashboards.TILES, "state-timeline"):
                data = [one for target in panel["targets"] for one in series(client, target, values, view, target.get("instant", False))]
                if len(dict(data)) < len(data):
                    raise Failed(f"{name}, {panel['title']}: two series have the same legend")
                inputs[name, panel["title"]] = {"panel": panel, "series": data, "step": STEP, "end": view.end}
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump(list(inputs.values()), file)
        file.flush()
        output = run(
            "node",
            "--no-warnings",
            os.path.join(ROOT, "tests", "system", "shared", "panels.mjs"),
            file.name,
            cwd=npm_with("grafana-data", *LIBRARY),
        )

    results = json.loads(output.splitlines()[-1])  # The library may print a banner first.
    return {
        key: {legend: [(text, colour) for text, colour in states] for legend, states in rows}
        for key, rows in zip(inputs, results, strict=True)
    }
