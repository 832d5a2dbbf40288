"""Extracts the example commands from a documentation page, along with their expected output.

`tests/system/shared/pages.py docs/operations/install.md "docker build"` prints the command with that prefix verbatim.
"""

import pathlib
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import NamedTuple

from cluster import ROOT, Failed

# A block of commands, or one command in an HTML comment, which readers do not see.
BLOCK = re.compile(r"^```(?P<language>\w*)\n(?P<text>.*?)^```$|^<!-- \$ (?P<hidden>.*?) -->$", re.DOTALL | re.MULTILINE)
# A page that contains this marker is treated as a single section.
ONE_SHELL = "<!-- The examples of this page are typed into one shell. -->"
# This marker lists the ways in which the commands of the next block may fail.
MAY_FAIL = re.compile(r"<!-- may end with exit code (\d+) -->\n\Z")
# The parts of the expected output that may vary between runs, and the patterns that they must match.
GAP = r",?\.\.\.,?"
VARIABLE = {
    "time": (r"\d{4}-\d\d-\d\dT[\d:.]+Z|\d{8}T\d{9}Z", r"\d[\dTZ:.-]+Z"),
    "node": (r"n(?:ode)?\d\b", r"n(?:ode)?\d"),
    "size": (r"[\d.]+ [KMG]iB", r"[\d.]+ (?:[KMG]i)?B"),
    "number": (r"\d+\.\d+|\d\d+", r"[\d.]+"),
}
# An ID must be consistent throughout the output. Later commands in the section also use the actual ID.
IDS = {
    "version": (r"[0-9a-f]{16,}(?:-[0-9a-f]+-[0-9a-f]+)?", r"[0-9a-f]{16,}(?:-[0-9a-f]+-[0-9a-f]+)?"),
    "uuid": (r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", r"[0-9a-f-]{36}"),
    "cursor": (r"(?=(?:[\w+/=-]*[A-Z]){2})[\w+/=-]{16,}", r"[\w+/=-]+"),
}
PARTS = re.compile(
    rf"(?P<gap>{GAP})|(?P<space>\s+)|(?P<status>HTTP/1\.1 \d+|\"status\":\d+)|"
    + "|".join(f"(?P<{name}>{shown})" for name, (shown, _) in {**IDS, **VARIABLE}.items())
    + r"|(?P<text>\w+|.)"
)
# A page may omit response headers.
OTHER_HEADERS = r"(?:\n[\w-]+:[^\n]*)*?"


class Example(NamedTuple):
    """A command and its expected output, exactly as the page shows them."""

    place: str
    command: str
    output: str = ""
    # The exit codes allowed by the marker above the block.
    exit_codes: tuple[int, ...] = ()


def sections(page: pathlib.Path) -> dict[str, list[Example]]:
    """Groups a page's examples by second-level heading. Examples before the first heading go under the title."""
    text = page.read_text()
    found: dict[str, list[Example]] = {}
    for block in BLOCK.finditer(text):
        preceding = text[: block.start()]
        headings = [] if ONE_SHELL in text else re.findall(r"^## (.+)", preceding, re.MULTILINE)
        heading = headings[-1] if headings else text.splitlines()[0].removeprefix("# ")
        examples = found.setdefault(heading, [])

        line = preceding.count("\n") + 1
        if block["hidden"]:
            examples.append(Example(f"{page.name}:{line}", block["hidden"]))
        elif block["language"] == "console":
            exit_codes = tuple(map(int, MAY_FAIL.findall(preceding)))
            examples += _examples(page.name, line + 1, block["text"], exit_codes)
        else:
            raise Failed(f"{page.name}:{line}: show this as a command with its output, so that it is tested")
    return found


def save_files(page: pathlib.Path, folder: pathlib.Path) -> dict[str, list[Example]]:
    """Saves a page's files and returns its commands. A block counts as a file if it starts with a comment giving its name."""

    def save(block: re.Match[str]) -> str:
        if block["hidden"] or block["language"] == "console":
            return block[0]
        name = block["text"].split()[1]
        if block["language"] != "text" and not name.startswith("examples/"):  # The check `shops` runs those.
            (folder / name).write_text(block["text"])
        return "\n" * block[0].count("\n")

    commands = folder / page.name
    commands.write_text(BLOCK.sub(save, page.read_text()))
    return sections(commands)


def slug(heading: str) -> str:
    """Converts a heading to a single command-line argument."""
    return "-".join(re.findall(r"\w+", heading.lower()))


def _examples(page: str, number: int, block: str, exit_codes: tuple[int, ...]) -> Iterator[Example]:
    prompt, lines = block[:2], block.splitlines()  # The prompt is `$ `, or `# ` for root.
    while lines:
        place = f"{page}:{number}"
        command = lines.pop(0).removeprefix(prompt)
        while lines and _continues(command):
            command += "\n" + lines.pop(0)

        output = ""
        while lines and not lines[0].startswith(prompt):
            output += lines.pop(0) + "\n"

        number += (command + "\n" + output).count("\n")
        yield Example(place, command, output, exit_codes)


def _continues(command: str) -> bool:
    """Whether a shell would wait for a continuation line."""
    return command.endswith("\\") or subprocess.run(["bash", "-n", "-c", command], check=False, capture_output=True).returncode != 0


def unfit_to_paste(text: str) -> list[str]:
    """Returns the commands that work in a bash script, but break when pasted into zsh, the default shell on macOS."""
    commands = re.findall(r"^ {4}\$ (.*)", text, re.MULTILINE)
    for block in BLOCK.finditer(text):
        if block["language"] == "console":
            commands += (example.command for example in _examples("", 0, block["text"], ()))
        elif block["language"] in ("sh", "bash"):
            commands += block["text"].splitlines()
    return [command for command in commands if _is_unfit(command)]


def _is_unfit(command: str) -> bool:
    """At a zsh prompt, `#` is not a comment, `?` and `[a]` must match a file, and `!` expands even in double quotes."""
    quoted = re.compile(r"""\\.|'[^']*'|("(?:\\.|[^"\\])*")""", re.DOTALL)
    return bool(re.search(r"(^|\s)#|(?<!\$)\?|\w\[[a-z]", quoted.sub("x", command)) or re.search(r"!\w", quoted.sub(r"\1", command)))


def difference(shown: str, printed: str, ids: dict[str, str]) -> str | None:
    """Describes where the actual output first differs from the page. If they match, adds the actual IDs to `ids`."""
    shown, printed = shown.strip(), printed.strip()

    # Translate the expected output into a regular expression, one piece per part.
    pieces: list[str] = []
    names: dict[str, str] = {}
    is_header = False
    for part in PARTS.finditer(shown):
        kind, text = str(part.lastgroup), part[0]
        is_header = text.startswith("HTTP/") or is_header and kind != "gap" and "\n\n" not in text
        if kind in IDS:
            pieces.append(f"(?P={names[text]})" if text in names else f"(?P<id{len(names)}>{IDS[kind][1]})")
            names.setdefault(text, f"id{len(names)}")
        elif kind in VARIABLE:
            pieces.append(VARIABLE[kind][1])
        elif kind == "gap":
            pieces.append(".*?")
        elif kind == "space":
            # The page wraps long lines.
            pieces.append((OTHER_HEADERS if is_header or "\n\n" in text else "") + (r"\s*" if "\n" in text else r"\s+"))
        else:
            pieces.append(re.escape(text))
    if is_header:
        pieces.append(OTHER_HEADERS)

    if found := re.fullmatch("".join(pieces), printed, re.DOTALL):
        ids.update({text: found[name] for text, name in names.items()})
        return None

    # Report the text that follows the longest matching prefix.
    ends = [part.end() for part in PARTS.finditer(shown)]
    for count in range(len(ends) - 1, 0, -1):
        if same := re.match("".join(pieces[:count]), printed, re.DOTALL):
            return f"{shown[ends[count - 1]:][:60]!r} is {printed[same.end():][:60]!r}"
    return f"{shown[:60]!r} is {printed[:60]!r}"


def command(page: str, start: str) -> str:
    """Returns the one command on a page that starts with `start`."""
    examples = (example.command for found in sections(pathlib.Path(ROOT, page)).values() for example in found)
    commands = [text for text in examples if text.startswith(start)]
    if len(commands) != 1:
        raise Failed(f"{page} has {len(commands)} examples that begin with {start}")
    return commands[0]


if __name__ == "__main__":
    print(command(*sys.argv[1:]))
