"""An import either stores a file's records unchanged, or fails with one message that explains why.

The commands in docs/import.md run verbatim against etcd and Redis (Debian). One CSV file is imported in all common
dialects. LibreOffice (Debian) saves a sheet in several formats, and opens an export.
"""

import base64
import ctypes
import gzip
import itertools
import json
import os
import pathlib
import re
import shlex
import subprocess
from typing import NamedTuple

from cluster import (
    ROOT,
    Client,
    Cluster,
    Failed,
    Node,
    Skipped,
    check,
    debian,
    free_ports,
    note,
    program,
    run,
    say,
    spawn,
    unpacked,
    wait_until,
)

PAGE = pathlib.Path(ROOT, "docs", "import.md")
CLONE_NEWNET = 0x4000_0000
WAYS = (
    "a3 import {option} {file}",
    "a3 import {option} < {file}",
    "curl -sS --fail-with-body -X POST {node}/import{query} -T {file}",
    "curl -sS --fail-with-body {node}/import{query} --data-binary @{file}",
)


class Record(NamedTuple):
    """A value and its metadata."""

    value: str
    content_type: str = ""
    expires: bool = False


Records = dict[str, Record]

RECORDS = {
    "city": Record("Fes", "text/plain"),
    "count": Record("007"),
    "note": Record('a;b, "c"', expires=True),
    "user/1": Record('{"name": "Anas", "age": 30}', "application/json"),
    "price": Record("1234.50"),
    "lines": Record("first\nsecond | third\tfourth"),
    "é 中": Record("ünï 🦀"),
    "empty": Record(""),
}
VALUES = {key: Record(record.value) for key, record in RECORDS.items()}


class Shell:
    """A shell that runs commands against a node from a scratch directory."""

    def __init__(self, cluster: Cluster) -> None:
        self.node: Node = cluster.nodes[0]
        self.folder = pathlib.Path(cluster.folder, "files")
        self.commands = self.folder / "bin"
        self.commands.mkdir(parents=True)
        self.environment = {**os.environ, "PATH": f"{self.commands}:{os.environ['PATH']}", "A3_HOST": self.node.url}
        self.add_command("a3", program())

    def add_command(self, name: str, line: str) -> None:
        """Adds a wrapper command that runs `line` with its own arguments appended."""
        path = self.commands / name
        path.write_text(f'#!/bin/sh\nexec {line} "$@"\n')
        path.chmod(0o755)

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-o", "pipefail", "-c", command], check=False, cwd=self.folder, env=self.environment,
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60,
        )

    def output(self, command: str) -> str:
        done = self.run(command)
        if done.returncode != 0:
            raise Failed(f"{command}\nexited with code {done.returncode}: {done.stderr}")
        return done.stdout

    def check_import(self, what: str, file: str, records: Records, *refused: str, key_column: str = "") -> None:
        """Imports a file by every method and checks the stored records. `refused` lists the words expected in the error message."""
        for way in WAYS:
            option, query = (f"--key-column {key_column}", f"?key_column={key_column}") if key_column else ("", "")
            done = self.run(way.format(file=file, node=self.node.url, option=option, query=query))
            text, found = done.stdout + done.stderr, stored(self.node)
            fails = bool(refused) and (not records or way.startswith("a3"))
            if found != records or (done.returncode != 0) != fails or not all(word in text for word in refused):
                raise Failed(f"{what}: {way} exited with code {done.returncode}: {text}\nThe node has {found}")
            delete(self.node, list(found))
        note(f"{what}: {len(records)} records" + (f", and a message that mentions {' and '.join(refused)}" if refused else ""))


def export(node: Node) -> list[dict[str, str]]:
    lines = [json.loads(line) for line in node.ask("GET", "/export", timeout=60).body.splitlines()]
    if not lines or "end" not in lines[-1]:
        raise Failed(f"the export from {node.name} has no end marker: {lines[-1:]}")
    return lines[:-1]


def stored(node: Node) -> Records:
    return {
        line["key"]: Record(line.get("value", line.get("value_base64", "")), line.get("content_type", ""), "expires_at_ms" in line)
        for line in export(node)
    }


def delete(node: Node, keys: list[str]) -> None:
    node.ask("POST", "/import", "\n".join(json.dumps({"key": key, "deleted": True}) for key in keys), timeout=60)


# --- one CSV file in all common dialects -----------------------------------------------------------------------------


class Spelling(NamedTuple):
    """A CSV dialect, as written by a program or by hand."""

    encoding: str
    separator: str
    line_end: str
    # The letter case of the column names.
    names: str
    # The text above the header row.
    top: str
    # The numbers of empty columns before and after the table.
    margins: tuple[int, int]
    cells: str

    def is_plausible(self) -> bool:
        # Spaces after a separator occur only in handwritten files, which editors save as UTF-8.
        return self.cells != "spaced" or self.top != "sep=" and self.encoding == "utf-8"


SPELLINGS = (
    ("utf-8", "utf-8-sig", "utf-16-le", "utf-16-be"),
    (",", ";", "\t", "|"),
    ("\n", "\r\n", "\r"),
    ("lower", "title", "upper"),
    ("", "sep=", "My records"),
    ((0, 0), (1, 2)),
    ("plain", "quoted", "spaced"),
)


CLEAN = Spelling("utf-8", ",", "\n", "lower", "", (0, 0), "plain")


def csv_file(spelling: Spelling, prefix: str = "") -> bytes:
    """Returns the records as a CSV file, with `prefix` prepended to each key."""

    def cell(text: str) -> str:
        needs_quotes = any(sign in text for sign in (spelling.separator, '"', "\n"))
        if needs_quotes or text and spelling.cells == "quoted":
            return '"' + text.replace('"', '""') + '"'
        return text

    def row(*cells: str) -> str:
        before, after = spelling.margins
        between = spelling.separator + (" " if spelling.cells == "spaced" else "")
        return between.join(map(cell, ("",) * before + cells + ("",) * after)) + spelling.line_end

    names = ("key", "value", "content type" if spelling.names == "title" else "content_type", "ttl")
    rows = [row(*(getattr(name, spelling.names)() for name in names))]
    if spelling.top == "sep=":
        rows.insert(0, f"sep={spelling.separator}{spelling.line_end}")
    elif spelling.top:
        rows[:0] = [row(spelling.top, "", "", ""), row("", "", "", "")]
    for key, record in RECORDS.items():
        rows.append(row(prefix + key, record.value, record.content_type, "1h" if record.expires else ""))
    if spelling.encoding.startswith("utf-16"):
        rows.insert(0, "\ufeff")
    return "".join(rows).encode(spelling.encoding)


def spellings(node: Node) -> None:
    say("One CSV file in all common dialects")
    tried = [spelling for spelling in map(Spelling._make, itertools.product(*SPELLINGS)) if spelling.is_plausible()]
    client = Client(node.http)
    for number, spelling in enumerate(tried):
        file = csv_file(spelling, f"{number}/")
        answer = client.ask("POST", "/import", file)
        if not answer.ok or answer.json()["stored"] != len(RECORDS):
            raise Failed(f"{spelling}: {answer}\n{file!r}")
    found = stored(node)
    for number, spelling in enumerate(tried):
        records = {key: found.pop(f"{number}/{key}", None) for key in RECORDS}
        if records != RECORDS:
            raise Failed(f"{spelling}: stored as {records}")
    check(not found, f"all {len(tried)} dialects yield the same {len(RECORDS)} records")


# --- other stores ----------------------------------------------------------------------------------------------------


def commands_of_page() -> dict[str, tuple[str, str]]:
    """Maps each heading to the command that the page pipes into `a3 import`, and to its key columns."""
    sections = PAGE.read_text().split("\n## ")[1:]
    found = {
        text.partition("\n")[0]: re.search(r"```console\n\$ ([^`]*)\| a3 import(?: --key-column (\S+))?\n```", text) for text in sections
    }
    return {heading: (command[1], command[2] or "") for heading, command in found.items() if command}


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def fill_json(shell: Shell) -> Records:
    shell.folder.joinpath("settings.json").write_text(json.dumps({"port": 80, "name": "n1", "tags": ["a", "b"]}, indent=2))
    return {"port": Record("80"), "name": Record("n1"), "tags": Record('["a","b"]')}


def fill_consul(shell: Shell) -> Records:
    """Debian does not package Consul, so this writes a file in the format that Consul documents."""
    records = [{"key": key, "flags": 0, "value": encoded(record.value)} for key, record in VALUES.items()]
    shell.folder.joinpath("consul.json").write_text(json.dumps(records, indent="\t"))
    shell.add_command("consul", "cat consul.json #")
    return VALUES


def fill_etcd(shell: Shell) -> Records:
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    urls = {
        "--listen-client-urls": client,
        "--advertise-client-urls": client,
        "--listen-peer-urls": peer,
        "--initial-advertise-peer-urls": peer,
    }
    options = [*itertools.chain(*urls.items()), "--initial-cluster", f"default={peer}", "--data-dir", f"{shell.folder}/etcd"]
    spawn([unpacked("etcd-server", "etcd"), *options], f"{shell.folder}/etcd.log")
    shell.add_command("etcdctl", f"env ETCDCTL_API=3 {unpacked('etcd-client', 'etcdctl')} --endpoints {client}")
    wait_until("etcd responds", lambda: shell.run("etcdctl endpoint health").returncode == 0, 30)
    for key, record in VALUES.items():
        shell.output(shlex.join(["etcdctl", "put", "--", key, record.value]))
    return VALUES


def fill_redis(shell: Shell) -> Records:
    port = free_ports(1)[0]
    spawn([unpacked("redis-server", "redis-server"), "--port", str(port), "--bind", "127.0.0.1", "--save", ""], f"{shell.folder}/redis.log")
    shell.add_command("redis-cli", f"{unpacked('redis-tools', 'redis-cli')} -p {port}")
    wait_until("Redis responds", lambda: shell.run("redis-cli ping").stdout == "PONG\n", 30)
    for key, record in RECORDS.items():
        shell.output(shlex.join(["redis-cli", "set", key, record.value, *(["ex", "3600"] if record.expires else [])]))
    return {key: record._replace(content_type="") for key, record in RECORDS.items()}


def fill_dynamodb(shell: Shell) -> Records:
    """Writes files in the documented formats of a DynamoDB export and of `aws dynamodb scan`. `day` is the sort key."""
    shell.folder.joinpath("data").mkdir()
    exported = {"id": {"S": "a"}, "day": {"N": "1"}, "count": {"N": "12345678901234567890.10"}, "tags": {"SS": ["x", "y"]}}
    scanned = {
        "id": {"S": "a"},
        "day": {"N": "2"},
        "address": {"M": {"city": {"S": "Fes"}, "old": {"NULL": True}, "lines": {"L": [{"N": "2"}]}}},
    }
    for name, document in {"export": {"Item": exported}, "scan": {"Items": [scanned], "Count": 1}}.items():
        with gzip.open(shell.folder / "data" / f"{name}.json.gz", "wt") as file:
            file.write(json.dumps(document) + "\n")
    return {
        "a/1": Record('{"id":"a","day":"1","count":"12345678901234567890.10","tags":["x","y"]}', "application/json"),
        "a/2": Record('{"id":"a","day":"2","address":{"city":"Fes","old":null,"lines":["2"]}}', "application/json"),
    }


STORES = {"JSON": fill_json, "Consul": fill_consul, "etcd": fill_etcd, "Redis": fill_redis, "DynamoDB": fill_dynamodb}
# For each store, a command that adds a record that a3 cannot import, and the words expected in the error message.
FOREIGN = {
    "Consul": ("jq '. + [{key: \"app\", flags: 7, value: \"\"}]' consul.json > more && mv more consul.json", "app", "flags: "),
    "etcd": ("etcdctl put lock me --lease=$(etcdctl lease grant 600 | cut -d ' ' -f 2)", "lock", "lease: "),
    "Redis": ("redis-cli rpush list a b", "list", "value: missing"),
}


def first_example(shell: Shell) -> None:
    say("The commands in docs/import.md")
    example = re.search(r"```console\n\$ (.*)\n([^$]*)", PAGE.read_text())
    if not example:
        raise Failed(f"{PAGE} contains no example")
    command, output = example.groups()
    shell.folder.joinpath("cities.csv").write_text("key;value\ncity;Fes\n", encoding="utf-16")
    found = shell.output(f"{command} 2>&1")
    check(found == output, f"{command} prints what the page shows" + ("" if found == output else f": {found}"))


def other_stores(shell: Shell) -> None:
    commands = commands_of_page()
    if list(commands) != list(STORES):
        raise Failed(f"{PAGE} has commands for {', '.join(commands)}; this script expects {', '.join(STORES)}")

    def check_store(name: str, records: Records, *refused: str) -> None:
        command, key_column = commands[name]
        shell.folder.joinpath("records").write_text(shell.output(command))
        shell.check_import(name, "records", records, *refused, key_column=key_column)

    for name, fill in STORES.items():
        records = fill(shell)
        check_store(name, records)
        if name in FOREIGN:
            command, *refused = FOREIGN[name]
            shell.output(command)
            check_store(name, records, *refused)


# --- files that a3 cannot read ---------------------------------------------------------------------------------------

# The content of each file, and the words expected in the error message.
UNREADABLE: dict[str, tuple[bytes, list[str]]] = {
    "without a header": (b"city,Fes\ncount,007\n", ["line 1", "key,value", "--key-column"]),
    "with an unknown column": (b"\nkey,value,notes\ncity,Fes,x\n", ["notes", "unknown column", "line 2"]),
    "with a record above the header": (b"city,Fes\nkey,value\n", ["line 1", "line 2", "looks like the header"]),
    "in Windows-1252": ("key;value\ncafé;1\n".encode("cp1252"), ["line 2", "not UTF-8"]),
    "in UTF-16 without a byte order mark": ("key,value\ncity,Fes\n".encode("utf-16-le"), ["byte order mark"]),
    "with row labels that are not numbers": (b",key,value\nAda,city,Fes\n", ["line 2", "not a row number"]),
    "with an unclosed quote": (b'key,value\ncity,"Fes\n', ["line 2", "quote"]),
    "with JSON that is not a record": (b'{"port": 80}', ["line 1", "to_entries"]),
    "compressed by gzip": (gzip.compress(b"key,value\ncity,Fes\n"), ["gunzip"]),
}


def unreadable(shell: Shell) -> None:
    say("Files that a3 cannot read")
    for what, (text, refused) in UNREADABLE.items():
        shell.folder.joinpath("file").write_bytes(text)
        shell.check_import(f"A file {what}", "file", {}, *refused)


# --- spreadsheets ----------------------------------------------------------------------------------------------------

# LibreOffice's CSV options: codes for the separator, quote and encoding, the first line, and whether to quote all text cells.
SAVED = {
    "with commas": "44,34,76,1,,0,false",
    "with semicolons and quoted text": "59,34,76,1,,0,true",
    "with tabs, in UTF-16": "9,34,65535,1,,0,false",
}
# Cell contents that a spreadsheet may evaluate or reformat.
CELLS = (
    "=1+1", "+1+1", "-2+3", "@SUM(1)", '=HYPERLINK("http://127.0.0.1/";"x")', "a;=1+1", "a\t=1+1", "a|=1+1", "a\n=1+1", ' "=1+1',
    "007", "1.10", "-5", "12345678901234567890", "2024-05-03", "1/2", "1e5", "TRUE", "Fes", 'a, "b"', " x ", "",
)  # fmt: skip


def convert(shell: Shell, file: str, into: str, options: str = "", opened: str = "") -> str:
    """Opens a file in LibreOffice, saves it in another format, and returns the new name."""
    target = f"{pathlib.Path(file).stem}.{into}"
    shell.folder.joinpath("saved").mkdir(exist_ok=True)
    shell.output(
        f"soffice -env:UserInstallation=file://{shell.folder}/office --headless {opened and f'--infilter=CSV:{opened}'} "
        f"--convert-to '{into}{options and f':Text - txt - csv (StarCalc):{options}'}' --outdir saved {file} 2>&1"
    )
    if not shell.folder.joinpath("saved", target).exists():
        raise Failed(f"LibreOffice did not save {file} as {into}")
    return f"saved/{target}"


def save_sheet(shell: Shell) -> None:
    say("A sheet saved by LibreOffice")
    shell.folder.joinpath("sheet.csv").write_bytes(csv_file(CLEAN))
    # LibreOffice drops tabs within a cell.
    records = {key: record._replace(value=record.value.replace("\t", "")) for key, record in RECORDS.items()}
    # Format code 2 imports each column as text.
    sheet = convert(shell, "sheet.csv", "ods", opened="44,34,76,1,1/2/2/2/3/2/4/2")
    for how, options in SAVED.items():
        shell.check_import(f"Saved {how}", convert(shell, sheet, "csv", options), records)
    for kind in ("ods", "xlsx", "xls"):
        shell.check_import(f"Saved as .{kind}", convert(shell, sheet, kind), {}, "save it as CSV")


def open_export(shell: Shell) -> None:
    say("An export that LibreOffice opens and saves")
    for text in CELLS:
        shell.node.put(text or "none", text)
    before = export(shell.node)
    shell.output("a3 export export.csv")
    shell.folder.joinpath("formula.csv").write_text("key,value\na,=1+1\n")

    def formulas(file: str, separator: str) -> list[str]:
        return re.findall(
            r"table:formula=\S+", shell.folder.joinpath(convert(shell, file, "fods", opened=f"{ord(separator)},34,76")).read_text()
        )

    check(formulas("formula.csv", ",") != [], "LibreOffice evaluates a formula in an ordinary CSV file")
    for separator in ",;\t|":
        found = formulas("export.csv", separator)
        check(not found, f"LibreOffice finds no formulas in the export with the separator {separator!r}" + (f": {found}" if found else ""))

    saved = convert(shell, "export.csv", "csv")
    reimport = shell.run(f"a3 import {saved}")
    check(export(shell.node) == before, f"reimporting the saved file changes nothing:\n{reimport.stdout}{reimport.stderr}")
    check("changed after it was exported" in reimport.stdout, "the message names the rows that LibreOffice changed")
    with Cluster(count=1, rf=1) as other:
        shell.run(f"a3 import {saved} --host {other.nodes[0].url}")
        imported = export(other.nodes[0])
        check(
            imported != [] and all(line in before for line in imported),
            f"another cluster stores {len(imported)} of {len(before)} records, all unchanged",
        )
    delete(shell.node, list(stored(shell.node)))


def test_files() -> None:
    for command in ("curl", "jq"):
        debian(command, command)
    with Cluster(count=1, rf=1, DURABILITY="normal") as cluster:
        shell = Shell(cluster)
        first_example(shell)
        other_stores(shell)
        unreadable(shell)
        spellings(shell.node)


def test_stray_quote() -> None:
    """A stray quote is reported instead of hiding the following rows in one value."""
    debian("curl", "curl")
    with Cluster(count=1, rf=1) as cluster:
        shell = Shell(cluster)
        shell.folder.joinpath("file").write_text('key,value\na,"one\nb,two\nc,"three"\nd,four\n')

        shell.check_import("A file with a stray quote", "file", {"d": Record("four")}, "stray quote")


def test_wide_table() -> None:
    """The CLI imports an ID and an embedding."""
    row = {"id": "7"} | {f"embedding_{number}": str(number / 7) for number in range(1536)}
    with Cluster(count=1, rf=1) as cluster:
        shell = Shell(cluster)
        shell.folder.joinpath("file").write_text(f"{','.join(row)}\n{','.join(row.values())}\n")

        shell.output("a3 import file --key-column id")

        assert json.loads(shell.output("a3 get 7")) == row


def test_control_characters() -> None:
    """The names of columns, fields and zones cannot control the terminal."""
    name = "a\x1b[31m"
    with Cluster(count=1, rf=1) as cluster:
        shell = Shell(cluster)
        shell.folder.joinpath("column").write_text(f"key,{name}\na,1\n")
        shell.folder.joinpath("field").write_text(json.dumps({"key": "a", name: 1}))

        for command in ("import column", "import field", f"plan zone n1 '{name}'", f"zone n1 '{name}' --yes", "status", "ring"):
            text = shell.run(f"a3 {command} 2>&1").stdout
            assert "\x1b" not in text, command
            assert r"a\u{1b}[31m" in text, command


def loopback_bytes() -> int:
    return int(json.loads(run("ip", "-json", "-statistics", "link", "show", "lo"))[0]["stats64"]["tx"]["bytes"])


def test_slow_link() -> None:
    """A value is sent to the other replica once, even if that takes longer than REQUEST_TIMEOUT."""
    debian("iproute2", "tc")
    if ctypes.CDLL(None).unshare(CLONE_NEWNET):
        raise Skipped("this needs root and namespace support")
    run("ip", "link", "set", "lo", "up")
    size = 48 << 20

    with Cluster(count=2, rf=2, VALUE_BYTES_MAX=str(size), REQUEST_TIMEOUT="1s") as cluster:
        node = cluster.nodes[0]
        node.put("small", b"v")
        exported = json.loads(node.ask("GET", "/export").body.splitlines()[0])
        line = json.dumps({"key": "large", "version": exported["version"], "value": "x" * size})
        run("tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", "200mbit", "burst", "1m", "latency", "1s")

        before = loopback_bytes()
        answer = node.ask("POST", "/import", line + "\n", timeout=120)
        transfers = (loopback_bytes() - before) / size

        assert answer.ok, answer
        check(transfers < 2.2, f"the upload and replication together transfer the value {transfers:.1f} times")


def test_spreadsheets() -> None:
    """LibreOffice saves a sheet in several formats, and opens an export. Installing it takes about 500 MB."""
    for package, command in (("curl", "curl"), ("jq", "jq"), ("libreoffice-calc-nogui", "soffice")):
        debian(package, command)
    with Cluster(count=1, rf=1, DURABILITY="normal") as cluster:
        shell = Shell(cluster)
        save_sheet(shell)
        open_export(shell)
