"""A Kubernetes for workloads: it has a pod network, services, DNS and local volumes."""

import json
from typing import Any

import nodes as node_setup
from machines import Machine, host, say, wait_for

# Both are reserved for documentation. Each node has a quarter of the first.
PODS, SERVICES = "198.51.100", "203.0.113.0/24"
VOLUMES_PER_NODE = 12

CONFIGURATION = f"""\
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration: {{ignorePreflightErrors: [SystemVerification], taints: []}}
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
kubernetesVersion: VERSION
networking: {{serviceSubnet: {SERVICES}}}
proxy: {{disabled: true}}
# On a busy machine they would lose their leases and restart.
controllerManager: {{extraArgs: [{{name: leader-elect, value: "false"}}]}}
scheduler: {{extraArgs: [{{name: leader-elect, value: "false"}}]}}
"""

# Like that of many clusters, it gives stale answers for up to 30 s. It asks no other server.
COREFILE = """\
.:53 {
    errors
    health
    ready
    kubernetes cluster.local in-addr.arpa {
        ttl 30
    }
    cache 30
}
"""

# Its image would need iptables. The limit of connections belongs to the host's kernel.
KUBE_PROXY = f"""
    systemd-run --quiet --unit kube-proxy /srv/kube-proxy --kubeconfig ~/.kube/config \\
        --cluster-cidr {PODS}.0/24 --conntrack-max-per-core 0 --oom-score-adj 0
"""


class Kubernetes:
    """The first node has the control plane. All run pods, and each is a zone."""

    def __init__(self, nodes: list[Machine], version: str) -> None:
        self.nodes = nodes
        self.first = nodes[0]
        self.run = self.first.run
        say(f"Kubernetes {version} on {len(nodes)} nodes")
        for number, node in enumerate(nodes):
            node_setup.install(node)
            self.route_pods(node, f"{PODS}.{number * 64}/26")
        host("ip", "route", "replace", SERVICES, "via", self.first.address)
        self.first.write("kubeadm.yaml", CONFIGURATION.replace("VERSION", version))
        self.run("kubeadm init --config kubeadm.yaml")
        admin = self.first.path("/etc/kubernetes/admin.conf").read_text()
        for node in nodes:
            node.write(".kube/config", admin)
            if node is not self.first:
                join = self.run("kubeadm token create --print-join-command").splitlines()[-1]
                node.run(f"{join} --ignore-preflight-errors=SystemVerification")
            node.run(KUBE_PROXY)
            # The kubelet may not have registered its node yet.
            zone = f"topology.kubernetes.io/zone={node.name}"
            self.first.wait_for(f"kubectl label node {node.name} {zone}")
        self.start_dns()
        self.add_volumes()

    def route_pods(self, node: Machine, subnet: str) -> None:
        addresses = {"type": "host-local", "subnet": subnet}
        bridge = {"type": "bridge", "isDefaultGateway": True, "hairpinMode": True}
        network = node_setup.POD_NETWORK | {"plugins": [bridge | {"ipam": addresses}]}
        node.write("/etc/cni/net.d/pods.conflist", json.dumps(network))
        # containerd may have read the first file.
        node.run("systemctl restart containerd")
        host("ip", "route", "replace", subnet, "via", node.address)
        for other in self.nodes:
            if other is not node:
                other.run(f"ip route add {subnet} via {node.address}")

    def start_dns(self) -> None:
        self.first.write("dns.json", json.dumps({"data": {"Corefile": COREFILE}}))
        # The first node is never drained, so its pod stays.
        pod = {"nodeSelector": {"kubernetes.io/hostname": self.first.name}}
        patch = json.dumps({"spec": {"replicas": 1, "template": {"spec": pod}}})
        self.run(f"""
            kubectl -n kube-system patch configmap coredns --patch-file dns.json
            kubectl -n kube-system patch deployment coredns --patch '{patch}'
            kubectl -n kube-system rollout status deployment coredns --timeout 3m
            """)

    def add_volumes(self) -> None:
        """Each volume is used once, since nothing empties it."""
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        self.create(
            {
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": {"name": "local", "annotations": default},
                "provisioner": "kubernetes.io/no-provisioner",
                "volumeBindingMode": "WaitForFirstConsumer",
            }
        )
        for node in self.nodes:
            names = [f"{node.name}-{it}" for it in range(VOLUMES_PER_NODE)]
            node.run(f"mkdir /var/lib/volumes; cd /var/lib/volumes; mkdir {' '.join(names)}")
            self.create(*(volume(node, it) for it in names))

    def create(self, *objects: object) -> None:
        listing = {"apiVersion": "v1", "kind": "List", "items": objects}
        self.first.write("objects.json", json.dumps(listing))
        self.run("kubectl create -f objects.json")

    def get(self, what: str) -> Any:
        return json.loads(self.run(f"kubectl get {what} -o json"))

    def enter_namespace(self, name: str) -> None:
        """Creates a namespace that admits only restricted pods, and makes it the current one."""
        self.run(f"""
            kubectl create namespace {name}
            kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted
            kubectl config set-context --current --namespace {name}
            """)
        wait_for("its account", lambda: self.first.succeeds("kubectl get serviceaccount default"))

    def print_state(self) -> None:
        state = """
            kubectl get pods,pvc,jobs -o wide
            kubectl get events --sort-by .lastTimestamp | tail -n 20
            kubectl logs -l app.kubernetes.io/name=ringd --all-containers --prefix --tail 30
            """
        print(self.first.attempt(state).stdout)


def volume(node: Machine, name: str) -> object:
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name},
        "spec": {
            "storageClassName": "local",
            "capacity": {"storage": "8Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": f"/var/lib/volumes/{name}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        },
    }
