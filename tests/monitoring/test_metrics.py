"""--metrics-listen, .zabfs/metrics, and the rules and the Grafana dashboard in contrib/."""

import contextlib
import json
import os
import re
import shutil
import socket
import subprocess

import pytest
from steps import REPOSITORY, eventually, http
from support import TIMEOUT, failure, run, session, zabfs

METADATA, DATA, MOUNT = [9101, 9102, 9103], [9201, 9202, 9203, 9204], [9300]
RULES = REPOSITORY / "contrib/prometheus/alerts.yml"
GRAFANA = REPOSITORY / "contrib/grafana/zabfs.json"


def scrape(ports):
    return "".join(http(f"http://127.0.0.1:{port}/metrics")[1] for port in ports)


def total(text, name, label=""):
    """The sum of the samples of this name that have the label."""
    samples = re.findall(rf"^zabfs_{name}(\{{.*\}}) (\S+)$", text, re.MULTILINE)
    return sum(float(value) for labels, value in samples if label in labels)


def promtool(*arguments, stdin=""):
    command = [os.environ["PROMTOOL"], *arguments]
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_requests_bytes_and_errors_are_counted(a):
    (a / "counted").write_bytes(bytes(300_000))
    assert len((a / "counted").read_bytes()) == 300_000
    (a / "directory").mkdir()
    assert not (a / "missing").exists()
    mount = scrape(MOUNT)
    assert total(mount, "mount_written_bytes_total") == 300_000
    assert total(mount, "mount_read_bytes_total") >= 300_000
    assert total(mount, "mount_request_duration_seconds_count", 'operation="mkdir"') == 1
    assert total(mount, "mount_errors_total", "ENOENT") >= 1
    assert total((a / ".zabfs/metrics").read_text(), "mount_written_bytes_total") == 300_000
    assert total(scrape(DATA), "data_written_bytes_total") >= 300_000
    assert total(scrape(METADATA), "metadata_request_duration_seconds_count", 'operation="create"') >= 2


def test_cache_hits_and_recalls_are_counted(a, b):
    def recalled():
        (a / "counted").read_bytes()
        (a / "counted").read_bytes()
        (b / "counted").touch()
        return scrape(MOUNT + METADATA)

    names = ["mount_cache_hits_total", "mount_cache_misses_total", "mount_recalls_total", "metadata_recalls_total"]
    eventually(recalled, lambda text: all(total(text, name) > 0 for name in names))


def test_only_the_leader_shows_the_cluster():
    expected = {"zab_is_leader": 1, "cluster_data_server_up": 4, "cluster_sessions": 2, "cluster_pool_groups": 32}
    eventually(
        lambda: scrape(METADATA),
        lambda text: {name: total(text, name) for name in expected} == expected
        and total(text, "cluster_groups", 'state="clean"') == 32
        and total(text, "cluster_pool_stored_bytes") >= 300_000,
    )


def test_promtool_accepts_every_process_and_the_rules(a):
    for text in [*(scrape([port]) for port in METADATA + DATA + MOUNT), (a / ".zabfs/metrics").read_text()]:
        assert "# TYPE zabfs_" in text
        promtool("check", "metrics", stdin=text)
    promtool("check", "rules", RULES)
    promtool("test", "rules", "alerts_test.yml")


def test_the_queries_of_grafana_parse(tmp_path):
    queries = [target["expr"] for panel in json.loads(GRAFANA.read_text())["panels"] for target in panel.get("targets", [])]
    rules = [{"record": f"r{at}", "expr": query.replace("$__rate_interval", "1m")} for at, query in enumerate(queries)]
    assert rules
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "grafana", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "rules.yml")


def word(host, letters):
    with socket.create_connection(host.split(":"), TIMEOUT) as connection:
        connection.sendall(letters)
        return connection.makefile().read()


def test_zookeeper_clients_are_counted():
    with session() as client:
        client.create("/counted", b"12345", ephemeral=True)
        client.get("/counted", lambda _: None)
        text = scrape(METADATA)
        for name in ("zookeeper_sessions", "zookeeper_watches", "cluster_zookeeper_sessions"):
            assert total(text, name) == 1
        assert total(text, "zookeeper_request_duration_seconds_sum", 'operation="write"') > 0
        reports = [word(host, b"mntr").splitlines() for host in os.environ["ZK_HOSTS"].split(",")]
        (leader,) = (dict(line.split("\t") for line in lines) for lines in reports if "zk_server_state\tleader" in lines)
        names = ("synced_followers", "ephemerals_count", "approximate_data_size", "global_sessions", "quorum_size")
        assert [leader[f"zk_{name}"] for name in names] == ["2", "1", "5", "1", "3"]
        assert 0 < int(leader["zk_open_file_descriptor_count"]) < int(leader["zk_max_file_descriptor_count"])


def test_the_used_part_of_a_quota_is_shown(a):
    (a / "limited").mkdir()
    (a / "limited/file").touch()
    os.truncate(a / "limited/file", 1000)
    zabfs("quota", "set", a / "limited", "--bytes", "4000")
    eventually(lambda: total(scrape(METADATA), "cluster_quota_used_ratio", 'limit="bytes"'), lambda ratio: ratio == 0.25)


@pytest.fixture
def coded_pool(a):
    zabfs("pool", "create", "coded", "--pg-num", "1", "--erasure", "2+1", "--cold-after", "0")
    (a / "coded").mkdir()
    os.setxattr(a / "coded", "zabfs.pool", b"coded")
    (a / "coded/file").write_bytes(os.urandom(1 << 20))
    eventually(lambda: total(scrape(METADATA), "cluster_cold_spare_disks"), lambda spare: spare == 1)
    yield
    shutil.rmtree(a / "coded")
    eventually(lambda: run("pool", "remove", "coded").returncode, lambda status: status == 0)


def test_rules_grafana_and_manual_name_the_metrics_that_exist(coded_pool):
    def names(text):
        return {re.sub("_(bucket|count|sum)$", "", name) for name in re.findall(r"\bzabfs_[a-z_]*[a-z]\b", text)}

    used = names(RULES.read_text() + GRAFANA.read_text())
    exported = eventually(lambda: names(scrape(METADATA + DATA + MOUNT)), lambda exported: used <= exported)
    documented = names((REPOSITORY / "docs/operate/MONITORING.md").read_text())
    # It has no series before the first error.
    assert exported | {"zabfs_data_errors_total"} == documented


def test_the_port_refuses_what_it_does_not_serve():
    assert http("http://127.0.0.1:9300/") == (404, "the metrics are at /metrics\n")
    assert http("http://127.0.0.1:9300/metrics", "POST", b"")[0] == 405
    with contextlib.ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(("127.0.0.1", 9300), TIMEOUT)) for _ in range(80)]
        assert idle[-1].recv(100).startswith(b"HTTP/1.1 503")
        idle[0].sendall(b"\x00 garbage\r\n\r\n")
        assert idle[0].recv(100).startswith(b"HTTP/1.1 400")


def test_a_port_that_is_taken_or_wrong_stops_the_mount(tmp_path):
    assert "cannot serve metrics on TCP address 127.0.0.1:9101" in failure("mount", "--metrics-listen", "9101", tmp_path)
    assert "'metrics_listen' is wrong" in failure("mount", "-o", "metrics_listen=99999", tmp_path)
