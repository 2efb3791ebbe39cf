"""Runs docs/KUBEADM.md as written, on real kubelets:

    python3 tests/packaging/steps/kubeadm.py IMAGE KUBERNETES [SCENARIO...]

IMAGE is the archive that packaging/image writes. KUBERNETES is a folder with kubeadm, kubelet,
kubectl and the three programs of the control plane. Needs root, debootstrap, tests/tools/build,
and for the first run the network.
"""

import json
import re
import socket
import ssl
import sys
import tempfile
import textwrap
import time
from pathlib import Path

import nodes as node_setup
from machines import Machine, expect, host, isolate, machines, say, wait_for
from pages import blocks, fill
from writer import Writer

PAGE = "KUBEADM.md"
IMPORT, VARIABLES = blocks(PAGE, "Prepare each machine")
[SETTINGS] = blocks(PAGE, "The settings")
[INIT] = blocks(PAGE, "A new cluster")
CHECK, STATUS, EDIT, REPLACE, VERIFY, RECONFIGURE = blocks(PAGE, "Migrate a cluster")

# The host's kernel is not described in /boot, and the nodes have no iptables for kube-proxy.
CONFIGURATION = """\
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration: {{ignorePreflightErrors: [SystemVerification]}}
{init}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failSwapOn: false
imageGCHighThresholdPercent: 100
evictionHard: {{nodefs.available: 0%, imagefs.available: 0%}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: {version}
controlPlaneEndpoint: control-plane:6443
proxy: {{disabled: true}}
{cluster}
"""


class Cluster:
    def __init__(self, nodes: list[Machine], version: str) -> None:
        self.nodes = nodes
        self.version = version
        for node in nodes:
            node_setup.install(node)
            node.run(IMPORT)
            node.profile = VARIABLES

    def found(self, init: str = "", cluster: str = "") -> None:
        first, *others = self.nodes
        say(f"kubeadm init, and {len(others)} joins")
        text = CONFIGURATION.format(init=init, cluster=cluster, version=self.version)
        first.write("kubeadm.yaml", text)
        first.run(f"echo {first.address} control-plane >>/etc/hosts\n{INIT}")
        for node in others:
            upload = "kubeadm init phase upload-certs --upload-certs --config kubeadm.yaml"
            key = first.run(upload).split()[-1]
            join = first.run("kubeadm token create --print-join-command").splitlines()[-1]
            # There is no load balancer: afterwards each node uses its own API server.
            node.run(f"""
                echo {first.address} control-plane >>/etc/hosts
                {join} --control-plane --certificate-key {key} \\
                    --ignore-preflight-errors=SystemVerification
                sed -i 's/.* control-plane/{node.address} control-plane/' /etc/hosts
                """)
        for node in self.nodes:
            node.run(VERIFY)

    def expect_program(self, node: Machine, program: str) -> None:
        found = node.run("readlink /proc/$(pgrep -x etcd)/exe").strip()
        expect(found.endswith(f"/{program}"), f"{node.name} runs {found}, not {program}")

    def reconfigure(self, before: str, after: str) -> None:
        """Plays the editor that `kubectl edit` starts."""
        first = self.nodes[0]
        first.write("after", textwrap.indent(after, "    "))
        script = f"#!/bin/sh\nsed -i -e '{before}{{r after' -e 'd}}' \"$1\"\n"
        first.write("editor", script)
        edited = first.run(f"chmod +x editor; export KUBE_EDITOR=./editor\n{RECONFIGURE}")
        expect("edited" in edited, edited)

    def change_api_server(self) -> None:
        """Stands in for a new version: kubeadm renews certificates only if a manifest changes."""
        flags = 'apiServer:\n  extraArgs: [{name: v, value: "1"}]\n'
        self.reconfigure("/^    apiServer:/", flags)

    def migrate(self) -> None:
        for node in self.nodes:
            node.run(CHECK)
        table = self.nodes[0].run(STATUS)
        rows = [[it.strip() for it in line.split("│")] for line in table.splitlines()]
        column = rows[1].index("IS LEADER")
        [leader] = [row[1] for row in rows if len(row) > column and row[column] == "true"]
        for node in sorted(self.nodes, key=lambda it: f"//{it.address}:" in leader):
            before = member_id(node)
            node.run(EDIT)
            started = time.monotonic()
            node.run(REPLACE)
            say(f"{node.name} runs ringd {time.monotonic() - started:.0f} s after the mv")
            node.run(VERIFY + "ringd snapshot status before-ringd-*.db")
            self.expect_program(node, "ringd")
            expect(member_id(node) == before, "the member has another ID")

    def upgrade(self, first: str, others: str = "", renews: bool = True) -> None:
        # Its health check fails while the scheduler restarts after an interruption.
        self.nodes[0].wait_for(f"kubeadm upgrade plan {self.version}")
        for node in self.nodes:
            say(f"kubeadm upgrade on {node.name}")
            before = served_certificate(node)
            output = node.run(first if node is self.nodes[0] else others)
            print(*(it for it in output.splitlines() if re.match(r"etcd|.*/etcd]", it)), sep="\n")
            node.run(VERIFY)
            self.expect_program(node, "ringd")
            node.run("grep -c -- --ringd-adopt-etcd-data=true /etc/kubernetes/manifests/etcd.yaml")
            expect((served_certificate(node) != before) == renews, f"renewal is not {renews}")

    def restore(self, program: str) -> None:
        stop, restore, start = blocks(PAGE, "Restore")
        say(f"restore with {program}")
        [saved] = self.nodes[0].path(".").glob("before-ringd-*.db")
        backup = saved.read_bytes()
        members = ",".join(f"{it.name}=https://{it.address}:2380" for it in self.nodes)
        for node in self.nodes:
            node.path("restore.db").write_bytes(backup)
            node.run(stop)
        for node in self.nodes:
            command = fill(restore, NAME=node.name, ADDRESS=node.address, MEMBERS=members)
            node.run(command.replace("ringd snapshot", f"{program} snapshot"))
        for node in self.nodes:
            node.run(start)
        for node in self.nodes:
            node.wait_for("ringd ctl endpoint health")
        for node in self.nodes:
            node.run(VERIFY)
            self.expect_program(node, "ringd")

    def go_back(self) -> None:
        remove, add, start, promote = blocks(PAGE, "The way back")
        for node, other in zip(self.nodes, self.nodes[1:] + self.nodes[:1], strict=True):
            say(f"the way back for {node.name}")
            # For five seconds after a member's start, this is refused and changes nothing.
            node.wait_for(fill(remove, OTHER=other.address, ID=member_id(node)))
            added = node.run(fill(add, OTHER=other.address, NAME=node.name, ADDRESS=node.address))
            [new_id] = re.findall(r"Member +(\w+) added", added)
            [members] = re.findall(r'ETCD_INITIAL_CLUSTER="(.*)"', added)
            kept = node.path("/etc/kubernetes/etcd.yaml.kept").read_text()
            [image] = re.findall(r"image: (\S+)", kept)
            node.run(fill(start, MEMBERS=members, IMAGE=image))
            node.run(fill(promote, OTHER=other.address, ID=new_id) + VERIFY)
            self.expect_program(node, "etcd")


def member_id(node: Machine) -> str:
    [status] = json.loads(node.run("ringd ctl endpoint status -w json"))
    return f"{status['Status']['header']['member_id']:x}"


def served_certificate(node: Machine) -> bytes | None:
    pki = node.path("/etc/kubernetes/pki/etcd")
    tls = ssl.create_default_context(cafile=pki / "ca.crt")
    tls.load_cert_chain(pki / "healthcheck-client.crt", pki / "healthcheck-client.key")
    with socket.create_connection((node.address, 2379), 10) as plain:
        with tls.wrap_socket(plain, server_hostname=node.address) as connection:
            return connection.getpeercert(binary_form=True)


def three_machines(cluster: Cluster) -> None:
    first_upgrade, other_upgrade = blocks(PAGE, "Upgrade")
    cluster.found()
    writer = Writer(cluster.nodes)
    with writer:
        wait_for("some writes", lambda: len(writer.acknowledged) > 10)
    backed_up = set(writer.acknowledged)
    with writer:
        cluster.migrate()
    writer.check()
    cluster.reconfigure("/^      local:/", SETTINGS.removeprefix("etcd:\n"))
    with writer:
        cluster.upgrade(fill(first_upgrade, VERSION=cluster.version), other_upgrade)
    writer.check()

    newest = max(writer.acknowledged, key=lambda it: int(it.removeprefix("write-")))
    cluster.restore("etcdutl")
    expect(newest not in writer.stored(cluster.nodes[0]), "a write after the backup is there")
    writer.acknowledged = backed_up
    with writer:
        cluster.go_back()
    writer.check()


def one_machine(cluster: Cluster) -> None:
    first_upgrade, _ = blocks(PAGE, "Upgrade")
    cluster.found()
    writer = Writer(cluster.nodes)
    with writer:
        cluster.migrate()
    writer.check()
    # The operator has forgotten the settings.
    cluster.change_api_server()
    cluster.upgrade(fill(first_upgrade, VERSION=cluster.version), renews=False)
    cluster.restore("ringd")


def new_cluster(cluster: Cluster) -> None:
    first_upgrade, other_upgrade = blocks(PAGE, "Upgrade")
    cluster.found(cluster=SETTINGS)
    for node in cluster.nodes:
        cluster.expect_program(node, "ringd")

    say("a new release of ringd")
    [tag] = re.findall(r"imageTag: (\S+)", SETTINGS)
    newer = re.sub(r"\d+$", "99", tag)
    for node in cluster.nodes:
        node.run(f"ctr -n k8s.io images tag localhost/ringd/etcd:{{{tag},{newer}}}")
    cluster.reconfigure("/^        imageTag:/", f"    imageTag: {newer}\n")
    cluster.upgrade(fill(first_upgrade, VERSION=cluster.version), other_upgrade)
    for node in cluster.nodes:
        node.run(f"grep -F etcd:{newer} /etc/kubernetes/manifests/etcd.yaml")


def patches(cluster: Cluster) -> None:
    upgrade, directory = blocks(PAGE, "Patches")
    cluster.found(init=directory)
    cluster.expect_program(cluster.nodes[0], "ringd")
    cluster.change_api_server()
    cluster.upgrade(fill(upgrade, VERSION=cluster.version))


SCENARIOS = {
    "three-machines": (3, three_machines),
    "one-machine": (1, one_machine),
    "new-cluster": (2, new_cluster),
    "patches": (1, patches),
}


def main() -> None:
    if len(sys.argv) < 3 or not set(sys.argv[3:]) <= set(SCENARIOS):
        sys.exit(f"{__doc__}\nScenarios: {', '.join(SCENARIOS)}")
    isolate(limit_s=5400)
    image, kubernetes = Path(sys.argv[1]), Path(sys.argv[2])
    version = host(kubernetes / "kubeadm", "version", "-o", "short").strip()
    with tempfile.TemporaryDirectory() as srv:
        node_setup.fill_srv(Path(srv), image, kubernetes, version)
        for name in sys.argv[3:] or SCENARIOS:
            say(f"scenario {name}")
            count, scenario = SCENARIOS[name]
            with machines(count, Path(srv)) as nodes:
                scenario(Cluster(nodes, version))
    say("all steps work")


if __name__ == "__main__":
    main()
