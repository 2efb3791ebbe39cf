"""Runs docs/HELM.md as written, while a client checks its writes. Start it with ../helm."""

import contextlib
import json
import re
import shutil
import ssl
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import nodes as node_setup
from client import Client
from machines import TOOLS, Failure, Machine, expect, host, isolate, machines, say, wait_for
from pages import ROOT, blocks, fill
from workloads import Kubernetes

PAGE = "HELM.md"
CHART = "packaging/helm/ringd"
[VERSION] = re.findall(r"^appVersion: (\S+)", (ROOT / CHART / "Chart.yaml").read_text(), re.M)
IMAGE = f"docker.io/library/ringd:{VERSION}"
[INSTALL] = blocks(PAGE, "Install")
[RESIZE] = blocks(PAGE, "Resize")
UPGRADE, ROLLBACK = blocks(PAGE, "Upgrade")
# While a majority runs. A request that is lost with a member takes 2 s of it, and an election 2 s.
PAUSE_MAX_S = 10
HAS_STOPPED = "kubectl get pods -o 'jsonpath={..lastState.terminated.exitCode}' | grep 1"


class Release:
    """An installed chart, and a client of its service."""

    def __init__(self, cluster: Kubernetes, name: str, tls: ssl.SSLContext | None = None) -> None:
        self.cluster = cluster
        self.name = name
        self.size = 3
        self.client = Client(self.service(), tls)

    def service(self) -> str:
        return str(self.cluster.get(f"service {self.name}")["spec"]["clusterIP"])

    def pods(self) -> list[Any]:
        return list(self.cluster.get("pods -l app.kubernetes.io/component=member")["items"])

    def containers(self) -> set[str]:
        return {it["status"]["containerStatuses"][0]["containerID"] for it in self.pods()}

    def members(self) -> dict[str, str]:
        """Returns the IDs of the members by name, with a mark for learners."""
        first = self.pods()[0]["status"]["podIP"]
        listed = self.client.call(first, "cluster/member/list", {"linearizable": True})["members"]
        return {it.get("name", it["ID"]) + "?" * it.get("isLearner", 0): it["ID"] for it in listed}

    def is_whole(self) -> bool:
        names = [f"{self.name}-{it}" for it in range(self.size)]
        pods = self.pods()
        return [it["metadata"]["name"] for it in pods] == names and all(map(is_ready, pods))

    def check(self) -> None:
        wait_for(f"{self.size} ready pods", self.is_whole)
        pods = self.pods()
        names = [it["metadata"]["name"] for it in pods]
        expect(sorted(self.members()) == names, f"the members are {self.members()}")
        self.client.check([it["status"]["podIP"] for it in pods])

    @contextlib.contextmanager
    def step(self, name: str, keeps_majority: bool = True) -> Iterator[None]:
        with self.client.writing(name):
            yield
            wait_for(f"{self.size} ready pods", self.is_whole)
        self.check()
        is_short = self.client.longest_pause_s < PAUSE_MAX_S
        expect(is_short or not keeps_majority, "the pause is too long")

    def resize(self, size: int, command: str = "") -> None:
        before = self.containers()
        with self.step(f"{'roll back' if command else 'resize'} from {self.size} to {size}"):
            self.cluster.run(command or RESIZE.replace("replicas=5", f"replicas={size}"))
            self.size = size
        after = self.containers()
        expect(before <= after or after <= before, "a remaining pod has restarted")

    def finish(self) -> None:
        restarts = [it["status"]["containerStatuses"][0]["restartCount"] for it in self.pods()]
        expect(not any(restarts), f"containers have restarted: {restarts}")
        say(f"all {len(self.client.acknowledged)} acknowledged writes are on every member")


def is_ready(pod: Any) -> bool:
    conditions = {it["type"]: it["status"] for it in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def faults(cluster: Kubernetes) -> None:
    """The default values, with lost pods and volumes."""
    [replace_volume] = blocks(PAGE, "Replace a volume")
    cluster.run(INSTALL)
    release = Release(cluster, "ringd")
    expect(len({it["spec"]["nodeName"] for it in release.pods()}) == 3, "members share a node")
    founders = release.members()
    for pod in release.pods():
        url = f"{pod['status']['podIP']}:2380/members"
        answered = f"curl -sf -m 5 http://{url} || curl -sfk -m 5 https://{url}"
        expect(not cluster.first.succeeds(answered), "the peer port needs no certificate")
    for name in founders:
        with release.step(f"delete {name}"):
            cluster.run(f"kubectl delete pod {name}")
    with release.step("delete all pods", keeps_majority=False):
        cluster.run("kubectl delete pods --all")
    with release.step("kill all members", keeps_majority=False):
        before = release.containers()
        for container in before:
            kill = f"ctr -n k8s.io tasks kill -s KILL {container.removeprefix('containerd://')}"
            expect(any(it.succeeds(kill) for it in cluster.nodes), f"no node has {container}")
        wait_for("new containers", lambda: not before & release.containers())
    with release.step("drain a node, and try a second"):
        drain = "kubectl drain --pod-selector app.kubernetes.io/name=ringd --timeout 20s"
        cluster.run(f"{drain} node2")
        refused = cluster.first.attempt(f"{drain} node3").stdout
        expect("disruption budget" in refused, refused)
        cluster.run("kubectl uncordon node2 node3")
    with release.step("uninstall and install", keeps_majority=False):
        cluster.run("helm uninstall ringd; kubectl wait --for=delete pods --all")
        cluster.run(INSTALL.splitlines()[0])
        release.client.address = release.service()
    expect(release.members() == founders, "a member with its volume has a new ID")
    for name in ("ringd-1", "ringd-0"):
        with release.step(f"delete the volume of {name}"):
            cluster.run(replace_volume.replace("ringd-1", name))
        expect(release.members()[name] != founders[name], "an emptied member has its old ID")
    release.finish()


def changes(cluster: Kubernetes) -> None:
    """The default values, with resizes, upgrades and rollbacks."""
    cluster.run(INSTALL)
    release = Release(cluster, "ringd")
    for size in (5, 3, 1, 3):
        release.resize(size)
    release.resize(1, ROLLBACK)
    release.resize(3, ROLLBACK)

    with release.step("fail to shrink to a member that is down, and keep the size"):
        node = release.pods()[0]["spec"]["nodeName"]
        cluster.run(f"kubectl cordon {node}; kubectl delete pod ringd-0")
        shrink = RESIZE.replace("replicas=5", "replicas=1,resizeTimeout=15s")
        expect(not cluster.first.succeeds(shrink), "the cluster has shrunk")
        print(cluster.run("kubectl logs job/ringd-resize"), end="")
        cluster.run(RESIZE.replace("replicas=5", "replicas=3").replace(" --wait", ""))
        cluster.run(f"kubectl uncordon {node}")

    for machine in cluster.nodes:
        machine.run(f"ctr -n k8s.io images tag --force {IMAGE} {IMAGE}-next")
    members, before = release.members(), release.containers()
    with release.step("upgrade the image"):
        cluster.run(fill(UPGRADE, TAG=f"{VERSION}-next"))
    images = {it["spec"]["containers"][0]["image"] for it in release.pods()}
    expect(images == {f"{IMAGE}-next"} and not before & release.containers(), f"{images} run")
    with release.step("upgrade with a wrong flag, and roll back"):
        wrong = "--reuse-values --wait --timeout 20s --set extraArgs={--no-such-flag}"
        expect(not cluster.first.succeeds(f"helm upgrade ringd {CHART} {wrong}"), "it works")
        cluster.run(ROLLBACK)
    expect(release.members() == members, "an upgrade has replaced a member")
    release.finish()


CERTIFICATES = """
    new="-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"
    openssl req -x509 $new -subj /CN=authority -keyout ca.key -out ca.crt
    domain=ringd-headless.certificates.svc.cluster.local
    for side in client peer; do
        openssl req -x509 $new -subj /CN=$side -CA ca.crt -CAkey ca.key -keyout $side.key \\
            -out $side.crt -addext basicConstraints=CA:FALSE \\
            -addext "subjectAltName=DNS:ringd,DNS:$domain,DNS:*.$domain"
        kubectl create secret generic $side --from-file=ca.crt --from-file=tls.crt=$side.crt \\
            --from-file=tls.key=$side.key
    done
"""


def certificates(cluster: Kubernetes) -> None:
    """Certificates on both ports. It resizes with the job, and as users of `helm template` do."""
    [by_hand] = blocks(PAGE, "With `helm template` or Argo CD")
    cluster.run(CERTIFICATES)
    values = "tls.peer.secret=peer,tls.client.secret=client,tls.client.requireCertificates=true"
    cluster.run(INSTALL.replace("--wait", f"--wait --set {values}"))
    tls = ssl.create_default_context(cafile=cluster.first.path("ca.crt"))
    release = Release(cluster, "ringd", tls)
    with contextlib.suppress(Failure):
        release.members()
        sys.exit("a client without a certificate is served")
    tls.load_cert_chain(cluster.first.path("client.crt"), cluster.first.path("client.key"))
    release.resize(5)
    with release.step("resize from 5 to 3 by hand"):
        render = f"helm template ringd {CHART} --namespace certificates --no-hooks --set {values}"
        cluster.run(f"{by_hand}{render} | kubectl apply -f -")
        release.size = 3
    release.finish()


def start_s3(node: Machine) -> str:
    """Starts SeaweedFS with the key `user` and the secret `secret`, and returns a bucket's URL."""
    credentials = [{"accessKey": "user", "secretKey": "secret"}]
    user = {"name": "user", "credentials": credentials, "actions": ["Admin"]}
    node.write("/var/lib/s3/users.json", json.dumps({"identities": [user]}))
    node.run(f"""
        systemd-run --quiet --unit s3 --working-directory /var/lib/s3 /srv/weed server -s3 \\
            -ip={node.address} -dir=. -s3.config=users.json -master.telemetry=false \\
            -volume.max=64 -master.volumeSizeLimitMB=1000 -volume.minFreeSpace=0
        """)
    node.wait_for(f"curl -sf -X POST http://{node.address}:8888/buckets/backups/")
    return f"s3://backups/ringd?endpoint=http://{node.address}:8333"


def wait_for_backup(release: Release) -> None:
    for pod in release.pods():
        metrics = f"curl -sf http://{pod['status']['podIP']}:2381/metrics"
        release.cluster.first.wait_for(f"{metrics} | grep -x 'ringd_backup_age_seconds 0'")


def restore_revision(release: Release, restore: str) -> None:
    """Goes back to before a deletion of all keys, and lets the chart's job verify the archive."""
    cluster, client = release.cluster, release.client
    deleted = client.call(client.address, "kv/deleterange", {"key": "AA==", "range_end": "AA=="})
    revision = int(deleted["header"]["revision"]) - 1
    wait_for_backup(release)
    cluster.run("kubectl delete --wait=false pvc,pods --all")
    cluster.first.wait_for(HAS_STOPPED)
    cluster.run(restore.replace("=latest", f"=latest,backup.restoreToRevision={revision}"))
    release.check()
    say(f"restored revision {revision}")
    cluster.run(f"""
        helm upgrade ringd {CHART} --reuse-values \\
            --set-literal backup.verify.schedule='* * * * *' \\
            --set backup.verify.identitySecret=ringd-backup-key
        """)
    cluster.first.wait_for("kubectl logs -l app.kubernetes.io/component=verify | grep 'is sound'")
    say("the job has verified the archive")


def backup(cluster: Kubernetes) -> None:
    """The root password, and the loss of all volumes with a backup."""
    [password] = blocks(PAGE, "Password and TLS")
    turn_on, restore, take_away = blocks(PAGE, "Back up and restore")
    url = start_s3(cluster.nodes[-1])
    host("age-keygen", "-o", cluster.first.path("backup.key"))
    recipient = host("age-keygen", "-y", cluster.first.path("backup.key")).strip()
    cluster.run(INSTALL + fill(password, PASSWORD="sesame"))
    release = Release(cluster, "ringd")
    expect(not cluster.first.succeeds("kubectl exec ringd-0 -- etcdctl get a"), "no login needed")
    release.client.password = "sesame"
    with release.step("turn on the backup"):
        cluster.run(fill(turn_on, KEY="user", SECRET="secret", URL=url, RECIPIENT=recipient))
    wait_for_backup(release)
    cluster.run("kubectl delete --wait=false pvc,pods --all")
    cluster.first.wait_for(HAS_STOPPED)
    expect(not any(map(is_ready, release.pods())), "an empty cluster serves")
    cluster.run(restore)
    release.check()
    say("restored after the loss of all volumes")
    before = release.containers()
    with release.step("take the key away"):
        cluster.run(take_away)
    expect(release.containers() == before, "a pod has restarted")
    restore_revision(release, restore)
    cluster.nodes[-1].run("systemctl stop s3")
    release.finish()


def from_bitnami(cluster: Kubernetes) -> None:
    """A real etcd with the names that Bitnami's chart gives."""
    values, copy, replace = blocks(PAGE, "Move from Bitnami's chart")
    image = cluster.get("-n kube-system pod etcd-node1")["spec"]["containers"][0]["image"]
    old = Path(__file__).with_name("old-chart.yaml").read_text()
    cluster.first.write("old/templates/all.yaml", fill(old, IMAGE=image))
    cluster.first.write("old/Chart.yaml", "{apiVersion: v2, name: etcd, version: 1.0.0}")
    cluster.run("helm install etcd ./old --wait")
    release = Release(cluster, "etcd")
    client = release.client
    cluster.first.wait_for(f"curl -sf -m 2 http://{client.address}:2379/health")
    client.call(client.address, "auth/user/add", {"name": "root", "password": "sesame"})
    client.call(client.address, "auth/role/add", {"name": "root"})
    client.call(client.address, "auth/user/grant", {"user": "root", "role": "root"})
    client.call(client.address, "auth/enable", {})
    client.password = "sesame"
    with client.writing("write to etcd"):
        lease = client.call(client.address, "lease/grant", {"TTL": 3600})["ID"]
    cluster.run(values + fill(copy, NAMESPACE="from-bitnami") + replace)
    client.address = release.service()
    with release.step("write to ringd"):
        left = client.call(client.address, "lease/timetolive", {"ID": lease})["TTL"]
        expect(int(left) > 0, "the lease is gone")
    cluster.run("kubectl get pvc data-etcd-0")
    release.finish()


def compose(machine: Machine) -> None:
    [start] = blocks(PAGE, "Docker Compose")
    # Otherwise Docker would send names that it does not know to a public server.
    machine.write("/etc/docker/daemon.json", json.dumps({"dns": ["127.0.0.1"]}))
    machine.run("""
        systemctl start docker
        docker load --input /srv/ringd-image.tar
        install -D /srv/docker-compose .docker/cli-plugins/docker-compose
        cp /srv/packaging/compose.yaml .
        """)
    machine.run(start)
    listing = "docker compose exec -T ringd-2 etcdctl member list | cut -d , -f 1-3,6 | sort"
    founders = machine.run(listing).splitlines()
    # In another order the members get other addresses.
    machine.run("""
        docker compose down
        for member in ringd-3 ringd-1 ringd-2; do docker compose up --detach $member; done
        docker compose up --detach --wait
        """)
    expect(machine.run(listing).splitlines() == founders, "a member with its volume has a new ID")
    machine.run("""
        docker compose rm --stop --force ringd-1
        docker volume rm ringd_store-1
        docker compose up --detach --wait
        for port in 2379 22379 32379; do curl -sf http://127.0.0.1:$port/readyz; done
        docker compose exec -T ringd-1 etcdctl get greeting | grep hello
        """)
    members = machine.run(listing).splitlines()
    expect(len(members) == 3 and len(set(members) - set(founders)) == 1, f"members: {members}")
    say("the members have survived new addresses and the loss of a volume")


SCENARIOS = {
    "faults": faults,
    "changes": changes,
    "certificates": certificates,
    "backup": backup,
    "from-bitnami": from_bitnami,
}


def fill_srv(srv: Path, program: Path, programs: Path, version: str) -> None:
    image = srv / "image.tar"
    node_setup.write_image(image, IMAGE, "ringd", program, "etcd", "etcdctl", "etcdutl")
    node_setup.fill_srv(srv, image, programs, version)
    image.rename(srv / "images/ringd.tar")
    shutil.copytree(ROOT / "packaging", srv / "packaging")
    for name in ("kube-proxy", "docker-compose"):
        shutil.copy(programs / name, srv)
    for name in ("helm", "weed"):
        shutil.copy(TOOLS / name, srv)


def run_scenario(cluster: Kubernetes, name: str) -> None:
    say(f"scenario {name}")
    cluster.enter_namespace(name)
    try:
        SCENARIOS[name](cluster)
    except Failure:
        cluster.print_state()
        raise
    cluster.run(f"kubectl delete namespace {name}")


def main() -> None:
    known = [*SCENARIOS, "compose"]
    chosen = sys.argv[3:] or known
    if len(sys.argv) < 3 or not set(chosen) <= set(known):
        sys.exit(f"{__doc__}\nScenarios: {', '.join(known)}")
    isolate(limit_s=3600)
    program, programs = Path(sys.argv[1]), Path(sys.argv[2])
    version = host(programs / "kubeadm", "version", "-o", "short").strip()
    with tempfile.TemporaryDirectory() as srv:
        fill_srv(Path(srv), program, programs, version)
        if names := [it for it in chosen if it in SCENARIOS]:
            with machines(3, Path(srv)) as nodes:
                cluster = Kubernetes(nodes, version)
                cluster.run("ln -s /srv/helm /usr/local/bin/; ln -s /srv/packaging .")
                for name in names:
                    run_scenario(cluster, name)
        if "compose" in chosen:
            say("scenario compose")
            with machines(1, Path(srv)) as [machine]:
                compose(machine)
    say("all steps work")


if __name__ == "__main__":
    main()
