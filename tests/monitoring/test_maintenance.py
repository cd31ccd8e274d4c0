"""zabfs maintenance. This leaves servers stopped."""

import json

from steps import CLIENT, cluster, eventually, status
from support import failure, run, zabfs


def state_of(server):
    found = next(one for one in status()["data"] if one["id"] == server)
    return ("up" if found["up"] else "down", "in" if found["in_cluster"] else "out")


def hosts():
    return [(host["host"], host["data_servers"]) for host in json.loads(zabfs("maintenance", "list", "--json", CLIENT))]


def test_mistakes_are_refused():
    assert "the hosts are: data-1, data-2, data-3, data-4" in failure("maintenance", "on", "data-9")
    assert "only administrators" in failure("maintenance", "on", "data-1", CLIENT)
    assert hosts() == []


def test_a_host_in_maintenance_stays_in_across_leaders():
    zabfs("recovery", "wait")
    zabfs("maintenance", "on", "DATA-2")
    zabfs("maintenance", "on", "data-2")
    assert "fewer than min_size" in failure("maintenance", "on", "data-3")
    zabfs("maintenance", "on", "data-3", "--force")
    zabfs("maintenance", "off", "data-3")
    assert b"host data-2 is in maintenance" in run("status", "--check").stdout

    cluster("kill", "leader")
    assert hosts() == [("data-2", [2])]
    cluster("kill", "data", "2", "TERM")
    eventually(lambda: state_of(2), lambda state: state[0] == "down")
    # Server 4 goes down later, so server 2 is overdue by the time that it is out.
    cluster("kill", "data", "4", "TERM")
    eventually(lambda: state_of(4), lambda state: state == ("down", "out"))
    assert state_of(2) == ("down", "in")

    assert b"data server 2 is still down" in run("maintenance", "off", "data-2").stderr
    eventually(lambda: state_of(2), lambda state: state == ("down", "out"))
    assert hosts() == []
