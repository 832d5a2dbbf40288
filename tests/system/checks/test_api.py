"""The API against its own OpenAPI description, at a running cluster of three.

Schemathesis (PyPI) sends what the description allows and what it forbids, with all its checks; Spectral (npm) lints the
description; a client that openapi-python-client (PyPI) generates stores and reads bytes under a key with `/`.
"""

import http.client
import json
import os
import shutil
import subprocess

from cluster import ROOT, WORK, Cluster, Failed, check, note, npm_with, python_with, run, say

# Generating the requests takes many minutes of CPU time, and the case shares its core with others.
SCHEMATHESIS_SECONDS_MAX = 3000

# The test of the generated client: it writes and reads binary data, under a key with characters
# that are special in a path.
CLIENT = '''
import importlib, io, json, pathlib, re, sys
package, url, description = sys.argv[1:]
sys.path.insert(0, str(pathlib.Path(package).parent))
name = pathlib.Path(package).name
paths = json.loads(pathlib.Path(description).read_text())["paths"]
def function(method):
    operation = paths["/kv/{key}"][method]
    snake = lambda text: re.sub(r"[^a-z0-9]+", "_", re.sub(r"(?<=[a-z0-9])([A-Z])", r"_\\1", text).lower()).strip("_")
    return importlib.import_module(f"{name}.api.{snake(operation['tags'][0])}.{snake(operation['operationId'])}")
client = importlib.import_module(name).Client(base_url=url)
File = importlib.import_module(name + ".types").File
value, key = bytes(range(256)) * 16, "generated/client/a b%2F?#é"
put = function("put").sync_detailed(key, client=client, body=File(payload=io.BytesIO(value)))
assert put.status_code in (200, 201), (put.status_code, put.content)
assert put.parsed.ok is True and put.parsed.key == key, put.parsed
got = function("get").sync_detailed(key, client=client)
assert got.status_code == 200, (got.status_code, got.content)
assert got.content == value, got.content[:80]
read = got.parsed.payload.read()
assert read == value, read[:80]
merged = function("patch").sync_detailed("generated/merged", client=client, body={"a": 1})
assert json.loads(merged.content).get("value") == {"a": 1}, merged.content
print(f"{put.parsed.message} and read {len(read)} bytes, version {put.parsed.version}")
'''

# The server must reject a request that violates the description. 413, 414 and 431 extend the list
# of Schemathesis: they say exactly what is too long. 503 and 504 are no defects. A busy machine may
# need longer than 50 ms, the minimum of `?timeout=`, and a node rejects a repair while too many
# run.
SCHEMATHESIS = """
[checks.negative_data_rejection]
expected-statuses = [400, 401, 403, 404, 405, 406, 409, 413, 414, 415, 422, 428, 429, 431, "5xx"]

[checks.not_a_server_error]
expected-statuses = ["2xx", "3xx", "4xx", 503, 504]

# No description knows whether a condition is true, an Idempotency-Key is new, or a range is within the value.
[checks.positive_data_acceptance]
expected-statuses = ["2xx", "3xx", 401, 403, 404, 409, 412, 416, 422, 429, "5xx"]

# A line that is wrong is counted and named, and harms no other of its import.
[[operations]]
include-path = "/import"
# Schemathesis cannot send an example of text for a media type of ours. The check `swagger` sends it.
phases.examples.enabled = false
checks.negative_data_rejection.expected-statuses = [200, 400, 408, 413, 414, 415, 431, "5xx"]

# A malformed operation is a result of its own, and harms no other of its batch.
[[operations]]
include-path = "/batch"
checks.negative_data_rejection.expected-statuses = [200, 400, 408, 413, 414, 431, "5xx"]

# A deep comparison takes thousands of round trips, and the node allows it five minutes.
[[operations]]
include-path = "/cluster/convergence"
request-timeout = 300
checks.max_response_time = 300

# Blanks alone are as no body, which asks for everything.
[[operations]]
include-path = "/repair"
checks.negative_data_rejection.expected-statuses = [202, 400, 408, 413, 414, 415, 431, "5xx"]

# Of the three nodes that are asked, none shall go. The tests of the API ask it.
[[operations]]
include-path = "/cluster/members/{node}/leave"
enabled = false

# It has no end. This script looks at it itself.
[[operations]]
include-path = "/watch"
enabled = false
"""

# By default Schemathesis tests headers only with letters and digits. The description cannot express
# that two parameters exclude each other. A conditional write needs three rounds between nodes: with
# a timeout of 50 ms, a busy machine could return 503.
HOOKS = r"""
import re
import string
import schemathesis
from hypothesis import strategies
from schemathesis.core import NOT_SET

TAG = '"018f3c5a1b2c0000-1-0"'
schemathesis.openapi.format("entity-tags", strategies.sampled_from(["*", TAG, f'W/{TAG}, "x,y" ,']))
CURSOR = "YQAII33b"
# What an import takes: any lines, as those that are wrong are named; rows need a first one that names their columns.
LINES = strategies.sampled_from([b"", b"\n", b'{"key":"moved/a","value":"1"}\n', b'{"key_base64":"/w==","value_base64":"AAE=","ttl":"1h"}',
    b'{"key":"moved/b","version":"0000000000050000-7-0","value":"v"}\n{"end":{"keys":1}}\n', b'{"key":"moved/a","deleted":true}\n[]\n\xff\n'])
ROWS = strategies.sampled_from([b"", b"key,value\nmoved/a,1\n", b"value,ttl,key\r\n\"a\nb\",1h,moved/b\r\n,,\r\n", b"key,deleted\nmoved/a,true"])
for kind, bodies in (("application/x-ndjson", LINES), ("application/jsonl", LINES), ("text/csv", ROWS)):
    schemathesis.openapi.media_type(kind, bodies)
schemathesis.openapi.format("cursor", strategies.just(CURSOR))
# Its limit is in bytes.
schemathesis.openapi.format("zone", strategies.text(string.ascii_letters, min_size=1, max_size=64))
REGISTER = {"if-match", "if-none-match", "if-unmodified-since", "idempotency-key"}


def one_kind_of_patch(case):
    # A PATCH is an addition, a merge or a change of the expiry time. Only an addition has bounds.
    query = case.query = dict(case.query or {})
    bounds = {name: query.pop(name) for name in ("min", "max") if name in query}
    if case.body is not NOT_SET:
        query.pop("add", None)
    elif "add" in query:
        query.update(zip(bounds, sorted(bounds.values(), key=int)))
    else:
        query.setdefault("ttl", "1h")


def only_a_create_waits(case):
    conditions = {name.lower(): value for name, value in (case.headers or {}).items() if name.lower().startswith("if-")}
    if conditions != {"if-none-match": "*"}:
        case.query.pop("wait", None)
    if "wait" not in case.query:
        case.query.pop("ticket", None)


@schemathesis.hook
def after_call(context, case, response):
    # A value is any bytes, even if its type is JSON. The schema of that type describes only view=record.
    is_value = case.operation.path in ("/kv/{key}", "/tfstate/{key}") and (case.query or {}).get("view") != "record"
    if is_value and case.method.upper() in ("GET", "HEAD") and response.status_code in (200, 206):
        response.headers["content-type"] = ["application/octet-stream"]


@schemathesis.hook
def map_case(context, case):
    if case.method.upper() == "PATCH" and case.operation.path == "/kv/{key}" and case.meta.generation.mode.is_positive:
        one_kind_of_patch(case)
    if case.headers and case.meta.generation.mode.is_positive:
        # A random time window would reject nearly every write before it is tried.
        for name, ms in (("A3-Not-Before", 0), ("A3-Deadline", 2**45)):
            if name in case.headers:
                case.headers[name] = str(ms)
    if case.query and case.method.upper() == "PUT" and case.operation.path == "/kv/{key}" and case.meta.generation.mode.is_positive:
        only_a_create_waits(case)
    is_write = case.method.upper() in ("PUT", "DELETE")
    if is_write and case.query and any(name.lower() in REGISTER for name in case.headers or {}):
        if case.query.get("consistency") in ("one", "all"):
            case.query["consistency"] = "linearizable"
        if re.fullmatch("([5-9][0-9]|[1-9][0-9]{2})ms", str(case.query.get("timeout"))):
            case.query["timeout"] = "10s"
    if case.query and case.query.get("ttl") == "keep" and case.query.get("consistency") in ("one", "all"):
        case.query["consistency"] = "linearizable"
    if case.query and re.fullmatch("[0-9]+(ms|s|m)", str(case.query.get("wait"))):
        # Others write seldom.
        case.query["wait"] = "50ms"
    if case.query and case.operation.path == "/export" and case.query.get("format") == "csv" and case.meta.generation.mode.is_positive:
        # They need a last line.
        case.query = {name: value for name, value in case.query.items() if name not in ("part", "partial")}
    if case.query and case.operation.path == "/import":
        # ?format= says the same as the Content-Type, for those that cannot send one.
        case.query.pop("format", None)
        # It must name a column of the body, which no description can say.
        case.query.pop("key_column", None)
    if case.query and re.fullmatch("[A-Za-z0-9_-]{6,1500}", str(case.query.get("cursor"))):
        # A node made it, or it is none; and it is not for use beside a key, or in the other direction.
        case.query["cursor"] = CURSOR
        if "after" in case.query or "reverse" in case.query:
            del case.query["cursor"]
    return case
"""


def described(cluster, folder):
    """The description as a file; every node must serve the same."""
    texts = {node.ask("GET", "/openapi.json").body for node in cluster.nodes}
    check(len(texts) == 1, "every node serves the same /openapi.json")
    path = os.path.join(folder, "openapi.json")
    with open(path, "wb") as file:
        file.write(texts.pop())
    checked_in = os.path.join(ROOT, "openapi", "openapi.json")
    same = os.path.exists(checked_in) and json.load(open(checked_in)) == json.load(open(path))
    check(same, "it is the checked-in openapi/openapi.json")
    return path


def schemathesis(python, url, folder, options):
    examples = 100 if options.ci else 200
    say(f"Schemathesis, all checks, {examples} examples an operation, seed {options.seed}")
    config, hooks = os.path.join(folder, "schemathesis.toml"), os.path.join(folder, "hooks.py")
    for path, text in ((config, SCHEMATHESIS), (hooks, HOOKS)):
        with open(path, "w") as file:
            file.write(text)
    command = [os.path.join(os.path.dirname(python), "st"), "--config-file", config, "run", f"{url}/openapi.json", "--checks", "all",
               # An aborted operation remains readable after its DELETE.
               # OpenAPI cannot describe PROPFIND, LOCK and UNLOCK, so the tests of the API check `Allow`.
               "--exclude-checks", "use_after_free,allow_header_conformance",
               "--max-examples", str(examples), "--seed", str(options.seed), "--request-timeout", "20", "--max-response-time", "20",
               "--continue-on-failure"]
    log = os.path.join(WORK, "schemathesis.log")
    environment = {**os.environ, "SCHEMATHESIS_HOOKS": "hooks", "PYTHONPATH": folder}
    with open(log, "wb") as out:
        # Schemathesis keeps a database of examples in its working directory.
        done = subprocess.run(command, cwd=WORK, env=environment, stdin=subprocess.DEVNULL, stdout=out, stderr=subprocess.STDOUT,
                              timeout=SCHEMATHESIS_SECONDS_MAX)
    text = open(log, errors="replace").read()
    if done.returncode != 0:
        say(text[-12_000:])
        raise Failed(f"Schemathesis found something (all of it: {os.path.relpath(log, ROOT)})")
    say("".join(f"    | {line}\n" for line in text.splitlines()[-14:] if line.strip()))
    note("Schemathesis finds nothing")


def watched(cluster, path):
    """A watch, against what is written meanwhile and what the description says of an event."""
    described = json.load(open(path))["components"]["schemas"]["KeyChange"]
    required, known = set(described["required"]), set(described["properties"])
    connection = http.client.HTTPConnection("127.0.0.1", cluster.nodes[0].http, timeout=20)
    connection.request("GET", "/watch?prefix=watched")
    answer = connection.getresponse()
    check(answer.status == 200 and answer.getheader("Content-Type") == "text/event-stream", "GET /watch is a stream of events")
    version = cluster.nodes[1].put("watched", b"v", ttl="60s").version
    event = {}
    while event.get("event", "cursor") == "cursor":
        event = {}
        for line in iter(lambda: answer.readline().decode().rstrip("\n"), ""):
            field, _, value = line.partition(": ")
            event[field] = value
    data = json.loads(event["data"])
    check(event["event"] == "put" and event["id"] and data["key"] == "watched" and data["version"] == version, f"it tells {event['data']}")
    check(required <= set(data) <= known and data["expires_at_ms"] > 0, "as the description says")
    connection.close()


def spectral(path, folder):
    home = npm_with("spectral", "@stoplight/spectral-cli@6")
    ruleset = os.path.join(folder, "ruleset.yaml")
    with open(ruleset, "w") as file:
        # The project has no address to name as its contact.
        file.write('extends: ["spectral:oas"]\nrules: {info-contact: off}\n')
    command = [os.path.join(home, "node_modules", ".bin", "spectral"), "lint", "--ruleset", ruleset,
               "--fail-severity", "hint", path]
    said = run(*command).strip()
    check("No results" in said, f"Spectral (spectral:oas): {said.splitlines()[0]}")


def generated_client(python, url, path, folder):
    package = os.path.join(folder, "generated_client")
    config = os.path.join(folder, "config.yaml")
    with open(config, "w") as file:
        file.write("package_name_override: generated_client\ncontent_type_overrides:\n")
        # The generator treats these line formats as bytes.
        file.writelines(f"  {kind}: application/octet-stream\n" for kind in ("application/x-ndjson", "application/jsonl", "text/csv", "application/vnd.sqlite3"))
    command = [os.path.join(os.path.dirname(python), "openapi-python-client"), "generate", "--path", path, "--meta",
               "none", "--config", config, "--output-path", package, "--overwrite", "--fail-on-warning"]
    environment = {**os.environ, "PATH": os.path.dirname(python) + os.pathsep + os.environ["PATH"]}
    run(*command, env=environment, cwd=folder)
    note("openapi-python-client generates a client without a warning")
    said = run(python, "-c", CLIENT, package, url, path).strip()
    note(f"the generated client: {said}")


def test_api(options):
    python = python_with("api", "schemathesis>=4,<5", "openapi-python-client")
    folder = os.path.join(WORK, "api")
    shutil.rmtree(folder, ignore_errors=True)
    os.makedirs(folder)
    with Cluster(rf=2) as cluster:
        url, failed = cluster.nodes[0].url, []
        path = described(cluster, folder)
        for part in (lambda: spectral(path, folder), lambda: generated_client(python, url, path, folder),
                     lambda: watched(cluster, path), lambda: schemathesis(python, url, folder, options)):
            try:  # A failure must not prevent the next tool from running.
                part()
            except Failed as problem:
                say(f"  FAILED: {problem}")
                failed.append(str(problem).splitlines()[0])
        for node in cluster.nodes:
            check(node.wait_ready(), f"{node.name} is well after it")
    if failed:
        raise Failed("; ".join(failed))
