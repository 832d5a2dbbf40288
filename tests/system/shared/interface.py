"""A binary's public interface: its commands and flags, settings, metrics and REST operations.

`read` returns it in the format of `tests/released/interface.json`. `names` flattens that into a set of strings, so that two
binaries can be compared with a set difference.
"""

import json
import pathlib
import re
from collections.abc import Iterable, Iterator
from typing import Any

from cluster import ROOT, Node, run

Interface = dict[str, Any]
RELEASED_FILE = pathlib.Path(ROOT, "tests", "released", "interface.json")


def released() -> Interface:
    """Returns the interface of the newest release, which contains those of all earlier ones."""
    return dict(json.loads(RELEASED_FILE.read_text()))


def read(program: str, nodes: Iterable[Node]) -> Interface:
    """Reads a binary's interface. This needs running nodes, because most metrics appear only once they have a value."""
    nodes = list(nodes)
    return {
        "commands": dict(commands(program)),
        "settings": [setting["name"] for setting in json.loads(run(program, "config", "--output", "json"))],
        "metrics": sorted({metric for node in nodes for metric in metrics(node.ask("GET", "/metrics").body.decode())}),
        "rest": operations(nodes[0].ask("GET", "/openapi.json").json()),
    }


def names(interface: Interface) -> set[str]:
    """Returns one string for each item that a script or dashboard may depend on."""
    found = {f"setting {name}" for name in interface["settings"]}
    for command, flags in interface["commands"].items():
        found |= {f"command a3 {command}"} | {f"flag {flag} of a3 {command}" for flag in flags}

    for metric in interface["metrics"]:
        name, _, labels = metric.rstrip("}").partition("{")
        found |= {f"metric {name}"} | {f"label {label} of metric {name}" for label in labels.split(",") if label}

    for operation, about in interface["rest"].items():
        found.add(f"operation {operation}")
        found |= {f"{parameter} of {operation}" for parameter in about["parameters"]}
        found |= {f"status {status} of {operation}" for status in [*about["answers"], *about["problems"]]}
        for status, answer in about["answers"].items():
            for media_type, members in answer.items():
                found.add(f"{media_type} of {operation}, status {status}")
                found |= {f"member {member} of {operation}, status {status}, {media_type}" for member in members}
    return found


def commands(program: str, *command: str) -> Iterator[tuple[str, list[str]]]:
    """Yields a command and all its subcommands, each with the long flags that `--help` lists."""
    text = run(program, *command, "--help")
    yield " ".join(command), re.findall(r"^ +(?:-\w, )?(--[\w-]+)", text, re.MULTILINE)
    # A command and its description, below any heading.
    for name in re.findall(r"^  ([a-z][\w-]*)  +\S", text, re.MULTILINE):
        if name != "help":
            yield from commands(program, *command, name)


def metrics(text: str) -> Iterator[str]:
    """Yields each metric in a Prometheus scrape, with its label names."""
    for name, labels in re.findall(r"^(\w+)(\{.*\})? ", text, re.MULTILINE):
        keys = re.findall(r'(\w+)="', labels)
        yield f"{name}{{{','.join(keys)}}}" if keys else name


def operations(description: dict[str, Any]) -> dict[str, Any]:
    """The operations of an OpenAPI description."""
    schemas, found = description["components"]["schemas"], {}
    for path, methods in description["paths"].items():
        for method, operation in methods.items():
            responses = operation["responses"]
            found[f"{method.upper()} {re.sub('{[^}]*}', '{}', path)}"] = {
                "parameters": [f"{p['in']} {p['name']}" for p in operation.get("parameters", []) if p["in"] != "path"],
                "problems": [status for status in responses if status >= "400"],
                "answers": {
                    status: {media_type: sorted(members(content.get("schema", {}), schemas))
                             for media_type, content in response.get("content", {}).items()}
                    for status, response in responses.items() if status < "400"
                },
            }
    return found


def members(schema: dict[str, Any], schemas: dict[str, Any], above: tuple[str, ...] = ()) -> set[str]:
    """Returns the JSON fields that a schema describes, with dotted paths for nested fields."""
    found: set[str] = set()
    reference = schema.get("$ref", "").rpartition("/")[2]
    if reference and reference not in above:
        found |= members(schemas[reference], schemas, (*above, reference))
    for part in [schema.get("items"), *(part for word in ("allOf", "anyOf", "oneOf") for part in schema.get(word, []))]:
        if isinstance(part, dict):
            found |= members(part, schemas, above)
    for name, inner in schema.get("properties", {}).items():
        found |= {name} | {f"{name}.{below}" for below in members(inner, schemas, above)}
    return found
