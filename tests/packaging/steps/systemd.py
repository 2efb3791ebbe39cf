"""Runs the systemd steps of the documents as written:

    python3 tests/packaging/steps/systemd.py RINGD

Three machines run etcd 3.5 under the unit of Debian's package. RINGD is a static program
(packaging/root). Needs root, debootstrap, tests/tools/build, and for the first run the network.
"""

import json
import re
import shutil
import sys
import tempfile
from pathlib import Path

from machines import TOOLS, Machine, expect, isolate, machines, say
from pages import ROOT, blocks, fill

[VERIFY] = blocks("LIVE-MIGRATION.md", "The cluster check")
INSTALL, START = blocks("INSTALL.md", "Other systems with systemd")


def settings(node: Machine, nodes: list[Machine]) -> dict[str, str]:
    return {
        "name": node.name,
        "data-dir": "/var/lib/etcd",
        "listen-client-urls": f"http://127.0.0.1:2379,http://{node.address}:2379",
        "advertise-client-urls": f"http://{node.address}:2379",
        "listen-peer-urls": f"http://{node.address}:2380",
        "initial-advertise-peer-urls": f"http://{node.address}:2380",
        "initial-cluster": ",".join(f"{it.name}=http://{it.address}:2380" for it in nodes),
    }


def write_variables(node: Machine, values: dict[str, str]) -> None:
    lines = [f'ETCD_{name.upper().replace("-", "_")}="{it}"\n' for name, it in values.items()]
    node.write("/etc/default/etcd", "".join(lines))


def write_configuration(node: Machine, values: dict[str, str]) -> None:
    node.write("/etc/etcd/etcd.yaml", "".join(f"{name}: {it}\n" for name, it in values.items()))
    node.write("/etc/default/etcd", 'DAEMON_ARGS="--config-file /etc/etcd/etcd.yaml"\n')


def install_programs(node: Machine) -> None:
    # The package has etcd 3.4, so only its unit and its user stay.
    node.run("""
        dpkg --install /opt/etcd-server_*.deb
        systemctl stop etcd
        rm -r /var/lib/etcd/*
        install /srv/etcd-3.5 /usr/bin/etcd
        install /srv/etcdctl /srv/ringd /usr/local/bin/
        cp -r /srv/docs .
        """)


class Cluster:
    """Writes a key at each check, and expects all earlier ones on every member."""

    def __init__(self, nodes: list[Machine]) -> None:
        self.nodes = nodes
        self.keys = 0

    def wait_until_healthy(self) -> None:
        for node in self.nodes:
            node.wait_for("etcdctl endpoint health")

    def check(self, on: Machine, unit: str, program: str) -> None:
        on.run(VERIFY)
        pid = on.run(f"systemctl show --value --property MainPID {unit}").strip()
        expect(on.run(f"readlink /proc/{pid}/exe").endswith(f"/{program}\n"), f"no {program} runs")
        self.keys += 1
        on.run(f"etcdctl put /step/{self.keys} {program}")
        for node in self.nodes:
            found = json.loads(node.run("etcdctl get --prefix /step/ -w json"))["count"]
            expect(found == self.keys, f"{node.name} has {found} of {self.keys} keys")


def member(node: Machine) -> tuple[str, bool]:
    """Returns the member's ID, and whether it leads."""
    status = json.loads(node.run("etcdctl endpoint status -w json"))[0]["Status"]
    return f"{status['header']['member_id']:x}", status["header"]["member_id"] == status["leader"]


def start_etcd(nodes: list[Machine]) -> Cluster:
    for node in nodes:
        node.run("systemctl start --no-block etcd")
    cluster = Cluster(nodes)
    cluster.wait_until_healthy()
    cluster.check(nodes[0], "etcd", "etcd")
    return cluster


def migrate_live(nodes: list[Machine]) -> None:
    [prepare] = blocks("LIVE-MIGRATION.md", "Before you begin")
    stop, adopt, override, start = blocks("LIVE-MIGRATION.md", "With systemd")
    remove, empty, add, start_again, promote = blocks("LIVE-MIGRATION.md", "The way back")
    for node in nodes:
        write_variables(node, settings(node, nodes))
    cluster = start_etcd(nodes)
    for node in nodes:
        node.run(prepare)

    for node in sorted(nodes, key=lambda it: member(it)[1]):
        say(f"live migration of {node.name}")
        before = member(node)[0]
        node.run(stop)
        expect("3 members" in node.run(adopt).splitlines()[-1], "adopt names other members")
        node.run(fill(override, ARGUMENTS="$DAEMON_ARGS") + start)
        cluster.check(node, "etcd", "ringd")
        expect(member(node)[0] == before, "the member has another ID")

    for node, other in zip(nodes, nodes[1:] + nodes[:1], strict=True):
        say(f"the way back for {node.name}")
        url, peer = f"http://{other.address}:2379", f"http://{node.address}:2380"
        repeat(node, fill(remove, OTHER=url, ID=member(node)[0]))
        node.run(empty)
        added = repeat(node, fill(add, OTHER=url, NAME=node.name, PEER=peer))
        [new_id] = re.findall(r"Member +(\w+) added", added)
        [members] = re.findall(r'ETCD_INITIAL_CLUSTER="(.*)"', added)
        joins = {"initial-cluster": members, "initial-cluster-state": "existing"}
        write_variables(node, settings(node, nodes) | joins)
        node.run(start_again)
        repeat(node, fill(promote, OTHER=url, ID=new_id))
        cluster.check(node, "etcd", "etcd")


def repeat(node: Machine, command: str) -> str:
    """Runs a change of the members, which a cluster refuses for some seconds after the last one."""
    return node.run(f"for _ in $(seq 30); do {command.strip()} && exit; sleep 1; done; exit 1")


def migrate_stopped(nodes: list[Machine]) -> None:
    backup, adopt, start = blocks("MIGRATION.md", "etcd to ringd")
    export, start_again = blocks("MIGRATION.md", "ringd to etcd")
    for node in nodes:
        write_configuration(node, settings(node, nodes))
    cluster = start_etcd(nodes)

    say("migration of a stopped cluster to ringd's unit")
    for step in (INSTALL, backup, adopt, start):
        for node in nodes:
            node.run(step)
    cluster.wait_until_healthy()
    for node in nodes:
        cluster.check(node, "ringd", "ringd")

    say("the way back by export")
    for node in nodes:
        node.run(export)
    for node in nodes:
        write_configuration(node, settings(node, nodes) | {"data-dir": "/var/lib/etcd-again"})
        node.run(start_again)
    cluster.wait_until_healthy()
    for node in nodes:
        cluster.check(node, "etcd", "etcd")


def keep_the_unit_of_a_stopped_cluster(nodes: list[Machine]) -> None:
    stop, adopt, override, start = blocks("LIVE-MIGRATION.md", "With systemd")
    for node in nodes:
        write_variables(node, settings(node, nodes))
    cluster = start_etcd(nodes)
    say("migration of a stopped cluster under etcd's unit")
    for step in (stop, adopt, fill(override, ARGUMENTS="$DAEMON_ARGS"), start):
        for node in nodes:
            node.run(step)
    cluster.wait_until_healthy()
    for node in nodes:
        cluster.check(node, "etcd", "ringd")


def install_anew(nodes: list[Machine]) -> None:
    say("a new installation")
    nodes[0].run(INSTALL + START)
    Cluster(nodes).check(nodes[0], "ringd", "ringd")


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    isolate(limit_s=1200)
    with tempfile.TemporaryDirectory() as folder:
        srv = Path(folder)
        shutil.copy(sys.argv[1], srv / "ringd")
        for name in ("etcd-3.5", "etcdctl"):
            shutil.copy(TOOLS / name, srv)
        shutil.copytree(ROOT / "docs/deploy", srv / "docs/deploy")
        for count, scenario in (
            (1, install_anew),
            (3, migrate_live),
            (3, migrate_stopped),
            (3, keep_the_unit_of_a_stopped_cluster),
        ):
            with machines(count, srv) as nodes:
                for node in nodes:
                    install_programs(node)
                scenario(nodes)
    say("all steps work")


if __name__ == "__main__":
    main()
