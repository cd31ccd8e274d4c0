"""zabfs dashboard in Chromium. The tests share one page."""

import fcntl
import json
import os

import pytest
from browser import chromium
from steps import CLIENT, cluster, eventually, http, running, status, writing
from support import background, failure, session

URL = "http://127.0.0.1:7080/"
HOSTILE = "<img src=x onerror=alert(1)>\"'&lt;\u202e\n"
SHOWN = r"""<img src=x onerror=alert(1)>"'&lt;\xe2\x80\xae\n"""


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    with chromium(tmp_path_factory.mktemp("profile")) as browser:
        with background("dashboard", CLIENT) as next_line:
            assert URL in next_line()
            browser.call("/url", url=URL)
            yield browser
            # Chromium's start page logs too.
            logged = [entry for entry in browser.call("/se/log", type="browser") if "chrome://" not in entry["message"]]
            assert logged == [], "a script failed, or something was blocked"
        shows(browser, "verdict", "Disconnected")


def shows(page, element, *texts):
    return eventually(lambda: page.text(element), lambda shown: all(text in shown for text in texts))


def test_zookeeper_clients(page):
    with session() as client:
        client.exists("/awaited", lambda _: None)
        shows(page, "zookeeper", "Watches", "1 session.")
    shows(page, "zookeeper", "0 sessions.")


def test_a_healthy_cluster(page):
    shows(page, "verdict", "Healthy")
    shows(page, "figures", "3 of 3", "4 of 4 up", "32 of 32")
    shows(page, "quorum", "leader", "follower", "A quorum is 2 of 3 voters")
    shows(page, "tree", "root default", "host data-4 ", "server 4 ", "%")
    shows(page, "groups", "32 active+clean")
    page.run("document.querySelector('canvas').dispatchEvent(new PointerEvent('pointermove', (({x, y}) => "
             "({clientX: x + 3, clientY: y + 3}))(document.querySelector('canvas').getBoundingClientRect())))")
    shows(page, "group", "1.0 is active+clean", "(primary)")
    loaded = page.run("performance.getEntriesByType('resource').map((entry) => entry.name)")
    assert loaded and all(name.startswith(URL) for name in loaded)


def test_it_is_read_only_and_private(page):
    assert http(URL + "state.json", "POST", b"{}")[0] == 405
    assert http(URL + "state.json", Host="rebound.example:7080")[0] == 403
    assert http(URL + "../cluster.json")[0] == 404
    assert "cannot serve the dashboard on TCP address 127.0.0.1:7080" in failure("dashboard")


def test_the_plots_show_writes(page, a):
    with writing(a / "plotted"):
        eventually(lambda: page.text("throughput"), lambda text: "write 0 B/s" not in text and "write –" not in text)
        eventually(lambda: page.text("latency"), lambda text: "write –" not in text)
    curves = page.run("[...document.querySelectorAll('.curve.write')].map((path) => path.getAttribute('d'))")
    assert len(curves) >= 3 and not any("NaN" in curve for curve in curves)


def test_hostile_names_stay_text(page, a, b):
    mountpoint = a.parent / HOSTILE
    mountpoint.mkdir()
    cluster("mount", mountpoint)
    wait = [os.environ["ZABFS_BIN"], "lock", HOSTILE, "--", "true"]
    with (a / ".zabfs/locks" / HOSTILE).open("w"), running(*wait), (b / HOSTILE).open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        shows(page, "sessions", SHOWN)
        shows(page, "locks", f"{SHOWN} named holder ", "waiter 1 ", f"/{SHOWN} flock")
        assert page.run("document.querySelectorAll('main img, main script').length") == 0
    cluster("umount", mountpoint)


def test_recovery_shows_the_time_of_its_slowest_part(page):
    parts = [{"groups": 2, "objects": 5, "bytes": 1 << 30, "bytes_per_second": 1 << 20, "seconds_left": s} for s in (10, 95)]
    draw = "import('./panels.js').then((panels) => (panels.recovery(arguments[0]), document.getElementById('recovery').innerText))"
    shown = page.run(draw, {"status": {"recovery": parts}})
    assert "About 1 min 35 s left at 2 MiB/s" in shown and "2 GiB to copy: 10 objects of 4 groups" in shown


def test_it_follows_a_dead_data_server_and_dead_leaders(page):
    cluster("kill", "data", "3")
    shows(page, "problems", "Data server 3 is down", "on host data-3")
    shows(page, "verdict", "Degraded")
    shows(page, "tree", "server 3 down out")

    first = status()["leader"]
    cluster("kill", "metadata", str(first))
    shows(page, "problems", f"Metadata server {first} is unreachable", "2 of 3 voters are reachable")
    second = eventually(lambda: status()["leader"], lambda leader: leader not in (None, first))
    cluster("kill", "metadata", str(second))
    shows(page, "verdict", "Critical")
    shows(page, "problems", "No metadata server leads", "1 of 3 voters are reachable")
    shows(page, "groups", "32 unknown")
    assert json.loads(http(URL + "state.json")[1])["stale"]

    for role, server in [("metadata", first), ("metadata", second), ("data", 3)]:
        cluster("start", role, str(server))
    shows(page, "verdict", "Healthy")
