"""Commands, their flags, and the chart's values."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from binary import Binary

SCHEMA = Path(__file__).resolve().parents[3] / "contrib/helm/zabfs/values.schema.json"
OPTION = re.compile(r" {2,6}(?:(-\w)(?:, )?)?(--[\w-]+)?(?:\.\.\.)?( <| \[<|\[=<)?")

# --help does not show these, so each is tried.
UNLISTED = [
    "crush add-bucket",
    "crush rm",
    "crush rule ls",
    "crush rule rm",
    "crush rule create-simple --device-class ssd",
    "data-server --boot-id FILE",
    "config unset",
    "quota rm",
    "trash ls",
    "lock -e",
    "lock --nb",
    "lock --nonblocking",
    "lock --wait 1",
    "znode delete",
    "znode ls -r",
    "znode rm -R",
    "znode watch -r",
    "snapshot ls",
    "snapshot rm",
    "fs ls -a",
    "fs ls --all",
    "fs rm -R",
    "fs put -r",
    "fs get -R",
    "fs get --recursive",
]


def commands(zabfs: Binary, words: list[str]) -> Iterator[str]:
    """The command `words`, which begins with the program, and those below it, with their options, from --help."""
    name = " ".join(words)
    text = zabfs.run(*words[1:], "--help")
    yield f"{name}: exists"

    usage = text.split("Usage: ", 1)[1].splitlines()[0]
    for required in re.findall(r" (--?[\w-]+) <", usage):
        yield f"{name}: requires {required}"
    positional = re.findall(r" ([<\[])(?!OPTIONS|COMMAND)", re.sub(r" --?[\w-]+ <[^>]*>", "", usage))
    for number, bracket in enumerate(positional, 1):
        yield f"{name}: takes argument {number}"
        if bracket == "<":
            yield f"{name}: requires argument {number}"

    listed = re.search(r"^Commands:\n((?: .*\n)+)", text, re.MULTILINE)
    for entry in re.split(r"\n(?= {2,6}-[-\w])", text.replace(listed[0], "") if listed else text)[1:]:
        yield from (f"{name}: {fact}" for fact in option(entry))
    for subcommand in re.findall(r"^  ([\w-]+)", listed[1] if listed else "", re.MULTILINE):
        if subcommand != "help":
            yield from commands(zabfs, [*words, subcommand])


def option(entry: str) -> Iterator[str]:
    """The facts in one option's paragraph of --help."""
    match = OPTION.match(entry)
    assert match, entry
    short, long, value = match.groups()
    flag = long or short
    if value != " <":
        yield f"{flag}"
    if value:
        yield f"{flag} VALUE"
    if short and long:
        yield f"{flag} is also {short}"
    for variable in re.findall(r"\[env: (\w+)", entry):
        yield f"{flag} is also ${variable}"
    inline = re.search(r"\[possible\s+values:\s+([^\]]*)\]", entry)
    choices = re.split(r",\s+", inline[1]) if inline else re.findall(r"^ +- ([\w-]+)", entry, re.MULTILINE)
    yield from (f"{flag} accepts {choice}" for choice in choices)


def chart_values(path: str, schema: dict[str, Any]) -> Iterator[str]:
    yield f"{path}: exists"
    types = schema.get("type", [])
    yield from (f"{path}: accepts a value of type {kind}" for kind in ([types] if isinstance(types, str) else types))
    yield from (f"{path}: accepts {choice}" for choice in schema.get("enum", []))
    yield from (f"{path}: requires {key}" for key in schema.get("required", []))
    for key, inner in schema.get("properties", {}).items():
        yield from chart_values(f"{path}.{key}", inner)
    if "items" in schema:
        yield from chart_values(f"{path}[]", schema["items"])


def describe(zabfs: Binary, csi: Binary) -> Iterator[str]:
    yield from commands(zabfs, ["zabfs"])
    yield from commands(csi, ["zabfs-csi"])
    yield from chart_values("chart value $", json.loads(SCHEMA.read_text()))
    for line in UNLISTED:
        if zabfs.attempt(*line.split(), "--help").returncode == 0:
            yield f"zabfs {line}: is accepted"
