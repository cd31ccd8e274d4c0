"""zabfs dashboard in Chromium. The tests share one page, and each leaves the cluster healthy."""

import contextlib
import fcntl
import functools
import json
import os
import re
import resource
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from browser import chromium
from steps import (
    CLIENT,
    Terminal,
    cluster,
    eventually,
    frozen,
    http,
    running,
    status,
    writing,
)
from support import TIMEOUT, background, failure, session, zabfs

URL = "http://127.0.0.1:7080/"
HOSTILE = "<img src=x onerror=alert(1)>\"'&lt;\u202e\n"
SHOWN = r"""<img src=x onerror=alert(1)>"'&lt;\xe2\x80\xae\n"""
LEADERS_PANELS = ["recovery", "tree", "events", "usage", "zookeeper", "cold", "snapshots", "sessions", "locks"]
NO_LEADER = "Unknown: no leader answers."


@pytest.fixture(scope="module")
def dashboard():
    with running(os.environ["ZABFS_BIN"], "dashboard", CLIENT) as process:
        assert process.stdout and URL in next(process.stdout)
        yield process


@pytest.fixture(scope="module")
def page(dashboard, tmp_path_factory):
    with chromium(tmp_path_factory.mktemp("profile")) as browser:
        browser.call("/url", url=URL)
        yield browser
        # Chromium's start page logs too.
        logged = [entry for entry in browser.call("/se/log", type="browser") if "chrome://" not in entry["message"]]
        assert logged == [], "a script failed, or something was blocked"
        dashboard.terminate()
        assert dashboard.wait(TIMEOUT) == 0
        shows(browser, "verdict", "Disconnected")
        assert is_gray(browser, "figures")


def shows(page, element, *texts):
    return eventually(lambda: page.text(element), lambda shown: all(text in shown for text in texts))


def is_gray(page, element):
    around = "(function around(node) { return node ? [node, ...around(node.parentElement)] : []; })"
    filters = page.run(f"{around}(document.getElementById(arguments[0])).map((node) => getComputedStyle(node).filter)", element)
    return "grayscale(1)" in filters


def first_group(page):
    """Scrolls to the square of group 1.0, and returns its place in the window."""
    find = """((canvas) => {
        canvas.scrollIntoView({ block: "center" });
        const { x, y } = canvas.getBoundingClientRect();
        return { x: x + 3, y: y + 3 };
    })(document.querySelector("canvas"))"""
    eventually(lambda: page.run("document.querySelector('canvas') !== null"), bool)
    return page.run(find)


def point_at_first_group(page):
    """Returns the group's primary."""

    def point():
        page.devtools("Input.dispatchMouseEvent", type="mouseMoved", **first_group(page))
        return re.search(r"^1\.0 is active\+clean\..* (\d) \(primary\)", page.text("group"))

    primary = int(eventually(point, bool)[1])
    page.devtools("Input.dispatchMouseEvent", type="mouseMoved", x=0, y=0)
    return primary


def sizes(page, element, label):
    """The bytes after each occurrence of a label."""
    found = re.findall(rf"{label} ([\d.]+) ([KMGT])iB", page.text(element))
    return [float(number) * 1024 ** (1 + "KMGT".index(unit)) for number, unit in found]


def stored(figures):
    found = re.search(r"Stored (unknown|\S+ \S*B)", figures)
    assert found, figures
    return found[1]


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
    loaded = page.run("performance.getEntriesByType('resource').map((entry) => entry.name)")
    assert loaded and all(name.startswith(URL) for name in loaded)


def test_it_is_read_only_and_private(page):
    assert http(URL + "state.json", "POST", b"{}")[0] == 405
    assert http(URL + "state.json", Host="rebound.example:7080")[0] == 403
    assert http(URL + "../cluster.json")[0] == 404
    assert "cannot serve the dashboard on TCP address 127.0.0.1:7080" in failure("dashboard")


def test_the_plots_show_writes(page, a):
    with writing(a / "plotted"):
        eventually(lambda: page.text("throughput"), lambda text: "write 0 B/s" not in text and "write unknown" not in text)
        eventually(lambda: page.text("latency"), lambda text: re.search(r"write \d", text))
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
    draw = "import('./panels.js').then((panels) => panels.recovery(arguments[0]).map((node) => node.textContent).join(' '))"
    shown = page.run(draw, {"parts": parts, "peak": 1 << 32})
    assert "About 1 min 35 s left at 2 MiB/s" in shown and "2 GiB to copy: 10 objects of 4 groups" in shown


def test_locks_with_waiters_come_first_among_many(page, a, b):
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    (a / "idle").mkdir()
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(32) as threads:
        # The leader reads locks in the order of their inodes, so the awaited one is the last.
        files = [stack.enter_context((a / f"idle/{number}").open("w")) for number in range(1101)]
        list(threads.map(lambda file: fcntl.flock(file, fcntl.LOCK_EX), files))
        with running("flock", b / "idle/1100", "true"):
            listed = shows(page, "locks", "waiter 1 flock on ", "There are more")
        list(threads.map(lambda file: file.close(), files))
    assert listed.startswith("/idle/1100 flock holder ")


def test_fcntl_locks_have_their_ranges(page, a, b):
    with (a / "ranges").open("w") as one, (b / "ranges").open("w") as other:
        fcntl.lockf(one, fcntl.LOCK_EX, 100, 0)
        fcntl.lockf(other, fcntl.LOCK_EX, 0, (1 << 60) + 1)
        ranges = [line.split()[3] for line in zabfs("locks").splitlines() if line.endswith("/ranges")]
        assert ranges == ["0-99", f"{(1 << 60) + 1}-EOF"]
        shows(page, "locks", "/ranges fcntl", *(f"bytes {one} " for one in ranges))


def test_a_session_without_reports_is_not_called_idle(page, b):
    with subprocess.Popen([os.environ["ZABFS_BIN"], "fs", "put", "-", "/put"], stdin=subprocess.PIPE) as put:
        assert put.stdin
        put.stdin.write(os.urandom(8 << 20))
        eventually(lambda: page.text("sessions"), re.compile(r"\(zabfs-fs\) \S+( not measured){3}").search)
        shows(page, "sessions", f"{b} client 0 0 B/s 0 B/s")
        shows(page, "figures", "1 not measured")
        assert "(1 not measured)" in zabfs("top")
    assert put.returncode == 0


def test_each_pool_has_its_free_space(page):
    def agrees_with_the_status(shown):
        return shown == pytest.approx([pool["available"] for pool in status()["pools"]], rel=0.06)

    zabfs("pool", "create", "single", "--size", "1")
    try:
        for element, label in [("groups", "available:"), ("figures", r"available in \w+:")]:
            replicated, single = eventually(functools.partial(sizes, page, element, label), agrees_with_the_status)
            assert single > 1.2 * replicated
    finally:
        zabfs("pool", "remove", "single")
    shows(page, "figures", "32 of 32 1 pool")


def test_a_full_pool_is_critical(page, a):
    zabfs("data", "set-nearfull-ratio", "0.0001")
    zabfs("data", "set-full-ratio", "0.0001")
    try:
        fill = ["dd", "if=/dev/zero", f"of={a}/filler", "bs=1M", "oflag=sync"]
        assert b"No space left" in subprocess.run(fill, capture_output=True, timeout=TIMEOUT, check=False).stderr
        shows(page, "verdict", "Critical")
        shows(page, "problems", "is full")
        shows(page, "tree", "full")
        shows(page, "groups", "available: 0 B")
    finally:
        zabfs("data", "set-full-ratio", "0.95")
        zabfs("data", "set-nearfull-ratio", "0.85")
    shows(page, "verdict", "Healthy")


def test_it_is_usable_on_a_phone(page):
    beyond_the_edge = """[...document.querySelectorAll("html, section, .scroll")]
        .filter((node) => node.scrollWidth > Math.min(node.clientWidth, 360)).map((node) => node.innerText)"""
    on_top = """((verdict) => {
        const { x, y } = verdict.getBoundingClientRect();
        return [scrollY > innerHeight, document.elementFromPoint(x + 9, y + 9) === verdict];
    })(document.getElementById("verdict"))"""
    with page.phone():
        shows(page, "sessions", "B/s")
        eventually(lambda: page.run(beyond_the_edge), lambda texts: texts == [])
        page.run("scrollTo(0, document.body.scrollHeight)")
        assert page.run(on_top) == [True, True]

        def tap():
            page.devtools("Input.dispatchTouchEvent", type="touchStart", touchPoints=[first_group(page)])
            page.devtools("Input.dispatchTouchEvent", type="touchEnd", touchPoints=[])
            return page.text("group")

        assert "1.0" not in page.text("group")
        eventually(tap, lambda line: line.startswith("1.0 is active+clean"))


def test_a_browser_that_slept_is_outdated_and_its_clock_does_not_matter(page, a):
    (a / "kept").mkdir()
    zabfs("snapshot", "create", a / "kept", "first")
    shows(page, "verdict", "Healthy")
    # In a machine's sleep, the wall clock runs and the monotonic clock does not.
    wake = """((now) => {
        Date.now = () => now() + 5 * 3600 * 1000;
        document.dispatchEvent(new Event("visibilitychange"));
        return [document.title, document.getElementById("updated").innerText];
    })(Date.now)"""
    title, age = page.run(wake)
    assert title in ("Outdated · zabfs", "Disconnected · zabfs") and age == "5 h 0 min old"
    shows(page, "verdict", "Healthy")
    assert " h " not in shows(page, "snapshots", "/kept", "first")


def test_only_the_outdated_part_turns_gray(page):
    delay = """((real) => {
        window.restore = () => (window.fetch = real);
        window.fetch = async (...request) => {
            const state = await (await real(...request)).json();
            state.fleet.age += 600;
            return Response.json(state);
        };
    })(fetch)"""
    shows(page, "events", "election")
    page.run(delay)
    eventually(lambda: [is_gray(page, one) for one in ("events", "usage", "figures")], lambda gray: gray == [True, True, False])
    page.run("void restore()")
    eventually(lambda: is_gray(page, "events"), lambda gray: not gray)


def test_a_sample_from_before_the_page_turned_gray_does_not_end_that(page):
    ages = """((real, ages) => {
        window.fetch = async (...request) => {
            const state = await (await real(...request)).json();
            if (ages.length === 0) window.fetch = real;
            Object.assign(state.cluster, { age: ages.shift() ?? 900, lifetime: 600 });
            return Response.json(state);
        };
    })(fetch, [900, 500, 900])"""
    shows(page, "verdict", "Healthy")
    with page.recording("verdict", "updated") as frames:
        page.run(ages)
        shows(page, "updated", "min")
        shows(page, "updated", "live")
    gray = [at for at, frame in enumerate(frames) if "min" in frame["updated"]]
    assert any(frame["updated"].startswith("8 min") for frame in frames)
    assert "Healthy" not in {frame["verdict"] for frame in frames[gray[0] : gray[-1]]}


def test_a_frozen_cluster_turns_gray_here_and_in_top(page):
    terminal = Terminal()
    with terminal.running("top"):
        terminal.expect(b"OPERATION")
        eventually(lambda: json.loads(http(URL + "state.json")[1])["cluster"]["lifetime"], lambda seconds: seconds < 3.5)
        shows(page, "verdict", "Healthy")
        with page.recording("verdict", "updated", "throughput") as frames, frozen("metadata", 1, 2, 3):
            terminal.expect(b"unknown: the last sample is ")
            shows(page, "problems", "No metadata server answers")
            assert is_gray(page, "figures") and "Clean groups unknown" in page.text("figures")
    # The age alone has ended the verdict, before any request has failed.
    first = next(frame for frame in frames if frame["verdict"] != "Healthy")
    assert first["verdict"] in ("Outdated", "Disconnected") and first["updated"].endswith(" s old")
    assert "write unknown" in first["throughput"]
    shows(page, "verdict", "Healthy")


def test_figures_are_unknown_until_all_have_reported_to_a_new_leader(page):
    def total():
        return sum(pool["bytes"] for pool in status()["pools"])

    expected = total() + (1 << 20)
    zabfs("fs", "put", "-", "/stored", stdin=os.urandom(1 << 20))
    eventually(total, lambda size: size >= expected)
    eventually(lambda: sizes(page, "figures", "Stored"), lambda shown: shown == pytest.approx([total()], abs=60_000))
    before = eventually(lambda: stored(page.text("figures")), lambda text: text != "unknown")
    leader, primary = eventually(lambda: status()["leader"], bool), point_at_first_group(page)
    with page.recording("verdict", "figures", "recovery", "sessions", "tree") as frames:
        with frozen("data", primary):
            cluster("kill", "metadata", str(leader))
            eventually(lambda: page.text("figures"), re.compile(f"server [^{leader}] leads").search)
        cluster("start", "metadata", str(leader))
        shows(page, "verdict", "Healthy")
        shows(page, "figures", f"Stored {before}")
    assert {stored(frame["figures"]) for frame in frames} == {before, "unknown"}
    assert not any("available: 0 B" in frame["figures"] for frame in frames)
    first = next(frame for frame in frames if re.search(f"server [^{leader}] leads", frame["figures"]))
    assert stored(first["figures"]) == "unknown" and "load unknown" in first["figures"] and "0 B/s" not in first["sessions"]
    assert re.search(f"server {primary} (no report|down)( out)? unknown unknown", first["tree"])


def test_a_dead_data_server_and_the_selected_group_are_followed(page):
    primary = point_at_first_group(page)
    cluster("kill", "data", str(primary))
    shows(page, "problems", f"Data server {primary} is down", f"on host data-{primary}")
    shows(page, "verdict", "Degraded")
    shows(page, "tree", f"server {primary} down out unknown unknown")
    eventually(lambda: page.text("group"), lambda line: "(primary)" in line and f"{primary} (primary)" not in line)
    cluster("start", "data", str(primary))
    shows(page, "verdict", "Healthy")


class TestWithoutAQuorum:
    """The leader and a follower die while the dashboard is frozen."""

    @pytest.fixture(scope="class", autouse=True)
    def since_the_thaw(self, page, dashboard):
        leader = eventually(lambda: status()["leader"], bool)
        dead = [str(leader), str(leader % 3 + 1)]
        point_at_first_group(page)
        shows(page, "verdict", "Healthy")
        dashboard.send_signal(signal.SIGSTOP)
        try:
            for server in dead:
                cluster("kill", "metadata", server)
            shows(page, "verdict", "Disconnected")
            with page.recording("verdict", "updated") as frames:
                dashboard.send_signal(signal.SIGCONT)
                shows(page, "problems", "No metadata server leads")
        finally:
            dashboard.send_signal(signal.SIGCONT)
        yield frames
        for server in dead:
            cluster("start", "metadata", server)
        shows(page, "verdict", "Healthy")

    def test_the_sample_from_before_the_freeze_stays_gray(self, since_the_thaw):
        verdicts = [frame["verdict"] for frame in since_the_thaw]
        assert "Outdated" in verdicts and verdicts[-1] == "Critical" and "Healthy" not in verdicts

    def test_what_only_a_leader_knows_is_unknown(self, page):
        shows(page, "problems", "1 of 3 voters are reachable")
        shows(page, "figures", "voters 1 of 3 no leader", "Stored unknown", "Files and directories unknown", "Clients unknown")
        shows(page, "groups", "Stored: unknown · available: unknown", "32 unknown")
        assert page.text("group") == "1.0 is unknown."
        assert "read unknown write unknown" in page.text("throughput")
        assert {page.text(panel) for panel in LEADERS_PANELS} == {NO_LEADER}

    def test_a_dashboard_that_starts_now_says_that_there_is_no_leader(self, page):
        with background("dashboard", CLIENT, "--listen", "7081") as next_line:
            assert ":7081/" in next_line()
            page.call("/url", url="http://127.0.0.1:7081/")
            try:
                shows(page, "problems", "No metadata server leads")
                assert {page.text(panel) for panel in [*LEADERS_PANELS, "groups"]} == {NO_LEADER}
            finally:
                page.call("/url", url=URL)
