"""zabfs doctor."""

import json
import os
import shutil
from pathlib import Path

from steps import cluster, eventually
from support import run, zabfs


def doctor(*flags):
    """Its findings. The exit code says whether one is an error, and all but the good ones have a cure."""
    result = run("doctor", "--json", *flags)
    findings = json.loads(result.stdout)
    assert result.returncode == any(finding["level"] == "error" for finding in findings)
    assert all(bool(finding["cure"]) == (finding["level"] != "ok") for finding in findings)
    return findings


def said(findings, check, level):
    return [f"{one['message']} {one['cure']}" for one in findings if (one["check"], one["level"]) == (check, level)]


def test_a_sound_cluster_passes():
    def is_complete(findings):
        clocks = sum("metadata server" in message for message in said(findings, "clock", "ok"))
        return (len(said(findings, "reachability", "ok")), len(said(findings, "mtu", "ok")), clocks) == (7, 7, 3)

    findings = eventually(doctor, is_complete)
    checks = {"kernel", "fuse", "file system", "buffers", "clock", "certificate", "reachability", "mtu", "cluster"}
    assert {finding["check"] for finding in findings} == checks | {"mount", "backups"}


def test_the_kernel_is_judged_by_what_it_offers(monkeypatch):
    for missing, level, words in [
        ("FUSE_DIRECT_IO_ALLOW_MMAP", "warning", "MAP_SHARED"),
        ("FUSE_HANDLE_KILLPRIV_V2", "error", "FUSE_HANDLE_KILLPRIV_V2"),
    ]:
        monkeypatch.setenv("ZABFS_FUSE_WITHOUT", missing)
        (finding,) = said(doctor(), "kernel", level)
        assert words in finding


def test_a_server_without_a_client_certificate_gets_a_warning(tmp_path):
    shutil.copy(Path(os.environ["ZABFS_DIR"]) / "cluster.json", tmp_path)
    findings = doctor("--dir", tmp_path)
    assert "--identity" in said(findings, "reachability", "warning")[0]
    assert not said(findings, "reachability", "error")


def test_faults_on_this_host_are_named(a, tmp_path):
    for name in ["damaged", "exposed"]:
        shutil.copytree(Path(os.environ["ZABFS_DIR"]) / "client", tmp_path / name)
    (tmp_path / "damaged/tls/cert.pem").write_text("rubbish")
    (tmp_path / "exposed/tls/key.pem").chmod(0o644)
    zabfs("cert", "issue", "--role", "client", "--name", "brief", "--days", "5", "--dir", os.environ["ZABFS_DIR"])
    findings = doctor("--disk", tmp_path / "damaged", "--disk", tmp_path / "exposed", "--disk", a / "planned")
    assert "damaged/tls is not usable" in said(findings, "certificate", "error")[0]
    warnings = "\n".join(said(findings, "certificate", "warning"))
    assert "chmod 600" in warnings and "brief/tls (client) expires in" in warnings
    assert any("planned is on FUSE" in message for message in said(findings, "file system", "warning"))
    assert "cure: Issue it again" in run("doctor").stdout.decode()


def test_a_stopped_server_is_unreachable():
    cluster("kill", "metadata", "3")
    errors = eventually(lambda: said(doctor(), "reachability", "error"), lambda errors: len(errors) == 1)
    assert errors[0].startswith("metadata server 3") and "UDP port" in errors[0]
    cluster("start", "metadata", "3")
