"""The states that tiles and timelines must show while the cluster is healthy, and after nodes are killed."""

from collections.abc import Iterator
from typing import NamedTuple

from cluster import Client, Failed, program, run, say
from panels import Json, Shown, State, View, shown

NO_DATA, DOWN, YES, READY = ("no data", "gray"), ("down", "red"), ("yes", "green"), ("ready", "green")
OPEN, CLOSED = ("open", "green"), ("closed", "red")

Panels = dict[tuple[str, str], Shown]


class Moments(NamedTuple):
    """The key moments of a run, as Unix timestamps."""

    idle: float
    healthy: float
    # The third node has been dead for a minute.
    one_dead: float
    # `A3NodeDown` is firing for the third node.
    alerted: float
    all_dead: float


def differences(panels: Panels, **wanted: dict[str, State]) -> Iterator[str]:
    """Yields the tiles that differ from `wanted`, in which an empty string matches any text."""
    for dashboard, tiles in wanted.items():
        for title, (text, colour) in tiles.items():
            states = [state for row in panels.get((dashboard, title), {}).values() for state in row]
            if [(seen if text else "", seen_colour) for seen, seen_colour in states] != [(text, colour)]:
                yield f"{dashboard}, {title}: {states}, not {(text, colour)}"


def coloured(panels: Panels, colours: set[str], dashboard: str | None = None) -> Iterator[str]:
    """Yields the panels whose final state has one of these colors."""
    for (name, title), rows in panels.items():
        if dashboard in (None, name) and any(states[-1][1] in colours for states in rows.values()):
            yield f"{name}, {title}: {rows}"


def bars(panels: Panels, dashboard: str, title: str, row: str, *wanted: State) -> Iterator[str]:
    """Reports a timeline row unless it passes through the `wanted` states in order and ends in the last one."""
    states = panels[dashboard, title].get(row, [])
    remaining = iter(states)
    if not all(state in remaining for state in wanted) or states[-1] != wanted[-1]:
        yield f"{dashboard}, {title}, {row}: {states}, not {list(wanted)}"


def check_all(client: Client, found: dict[str, Json], nodes: list[str], at: Moments) -> None:
    """Checks the dashboards at each moment. `nodes` holds the `instance` labels of the three nodes."""
    first, _, victim = nodes
    version = run(program(), "--version").split()[1]
    wrong: dict[str, list[str]] = {}

    def look(end: float, node: str, job: str | None = None) -> Panels:
        return shown(client, found, View(at.idle, end, node, job))

    def counts(ready: int) -> dict[str, State]:
        return {
            "Nodes ready": (str(ready), "blue" if ready else "red"),
            "Nodes not ready": (str(3 - ready), "green" if ready == 3 else "red"),
        }

    idle = shown(client, found, View(at.idle - 10, at.idle, first))
    wrong["without clients"] = [*differences(idle, overview={"Failing": ("idle", "gray"), "p99": ("idle", "gray")})]

    panels = look(at.healthy, victim)
    wrong["while the cluster is healthy"] = [
        *differences(panels, overview={**counts(3), "Slots lost": ("0", "green"), "Failing": ("", "green")},
                     node={"Ready": YES, "Writable": YES, "Version": (version, "blue")}, healing={"Hints pending": ("0", "green")}),
        *coloured(panels, {"gray"}),
    ]
    alone = look(at.healthy, victim, job="a3")
    wrong["with other scrape jobs"] = [f"{key}: {panels[key]}, not {alone[key]}" for key in panels if panels[key] != alone[key]]

    panels = look(at.one_dead, victim)
    wrong["a minute after a node is killed"] = [
        *differences(panels, overview={**counts(2), "Slots lost": ("0", "green"), "Slots on fallbacks": ("", "orange")},
                     node={"Ready": DOWN, "Writable": DOWN, "Version": NO_DATA},
                     healing={"Nodes not ready": ("1", "red"), "Hints pending": ("", "orange")}),
        *coloured({key: rows for key, rows in panels.items() if key[1] == "Alerts firing"}, {"green", "gray"}),
        *coloured(panels, {"green", "blue"}, "node"),
        *bars(panels, "node", "Streams to peers", "n1", OPEN, NO_DATA),
        *(what for name in ("overview", "healing") for what in bars(panels, name, "Nodes", victim, READY, DOWN, READY, DOWN)),
    ]

    panels = look(at.alerted, first)
    wrong["when its alert fires"] = [
        *differences(panels, overview={"Alerts firing": ("", "red")}, node={"Ready": YES}),
        *bars(panels, "overview", "Nodes", first, READY),
        *bars(panels, "node", "Streams to peers", "n3", OPEN, CLOSED, OPEN, CLOSED),
    ]

    panels = look(at.all_dead, first)
    wrong["after all nodes are killed"] = [
        *differences(panels, overview={**counts(0), "Slots lost": NO_DATA, "Failing": NO_DATA}, node={"Ready": DOWN, "Writable": DOWN}),
        *coloured(panels, {"green", "blue"}),
        *(what for name in ("overview", "healing") for node in nodes for what in bars(panels, name, "Nodes", node, READY, DOWN)),
    ]

    panels = shown(client, found, View(at.all_dead - 1, at.all_dead, first))
    wrong["if no node ran in the whole time range"] = [*differences(panels, overview=counts(0)), *coloured(panels, {"green", "blue"})]

    report = "".join(f"\n    {when}: {what}" for when, places in wrong.items() for what in places)
    if report:
        raise Failed(f"tiles or timelines show a wrong state:{report}")
    say(f"  ok  {len(panels)} tiles and timelines show the right state: {'; '.join(wrong)}")
