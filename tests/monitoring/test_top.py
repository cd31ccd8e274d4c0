"""zabfs top."""

import json
import os
import termios

from steps import CLIENT, Terminal, eventually, writing
from support import TIMEOUT, zabfs

NAME, SHOWN = "hot\x1b[2J\nfile", r"/hot\x1b[2J\nfile"


def sample(*flags):
    return json.loads(zabfs("top", "--json", *flags))


def test_the_busiest_client_operation_and_file_come_first(a):
    def is_written(top):
        return top["files"] and top["files"][0]["name"] == SHOWN and top["files"][0]["written_bytes"] > 0

    with writing(a / NAME):
        top = eventually(lambda: sample("--sort", "written"), is_written)
        assert top["clients"][0]["name"].endswith(f":{a}") and top["operations"][0]["name"] == "write"
        assert top["total"]["written_bytes"] == top["files"][0]["written_bytes"]
        assert top["operations"][0]["mean_seconds"] > 0
        text = eventually(lambda: zabfs("top"), lambda text: SHOWN in text)
        assert "\x1b" not in text and "REQUESTS/s" in text
        assert eventually(lambda: sample(CLIENT), lambda top: top["clients"])["files"] is None
    eventually(sample, lambda top: top["clients"] == [] and top["files"] == [])


def test_it_fills_a_terminal_and_restores_it():
    terminal = Terminal()
    before = termios.tcgetattr(terminal.theirs)
    with terminal.running("top") as top:
        terminal.expect(b"OPERATION")
        os.write(terminal.ours, b"w")
        terminal.expect(b"sorted by written")
        os.write(terminal.ours, b"q")
        terminal.expect(b"\x1b[?1049l")
        assert top.wait(TIMEOUT) == 0
        assert termios.tcgetattr(terminal.theirs) == before
