"""Deletes namespaces, and follows docs/UNDO.md at each stage of the deletion. All on loopback."""

import http.client
import json
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

Json = Any
RINGD, PROGRAMS = sys.argv[1:]
CORE = ["configmaps", "secrets", "services", "serviceaccounts", "pods"]
APPS = ["deployments", "replicasets"]
# The object that is gone when the undo begins; "" is the namespace.
STAGES = {"marked": None, "half-empty": "configmaps/m000", "stuck": "configmaps/m299", "gone": ""}
ROLES = "/apis/rbac.authorization.k8s.io/v1/clusterroles"
ROUNDS = int(os.environ.get("ROUNDS", "2"))


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def wait(what: str, check: Callable[[], object]) -> None:
    deadline = time.monotonic() + 180
    while time.monotonic() < deadline:
        with suppress(OSError):
            if check():
                return
        time.sleep(0.05)
    raise TimeoutError(what)


class ControlPlane:
    def __init__(self, stack: ExitStack) -> None:
        self.stack, self.root = stack, Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.port, self.store = free_port(), f"http://127.0.0.1:{free_port()}"
        self.url = f"file://{self.root}/archive"
        subprocess.run(["openssl", "genrsa", "-out", self.root / "key", "2048"], check=True)
        (self.root / "tokens").write_text("token,admin,1,system:masters\n")
        server = {"server": f"https://127.0.0.1:{self.port}", "insecure-skip-tls-verify": True}
        config = {
            "current-context": "c",
            "users": [{"name": "u", "user": {"token": "token"}}],
            "clusters": [{"name": "c", "cluster": server}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        }
        (self.root / "config").write_text(json.dumps(config))
        self.start(f"""{RINGD} --listen-client-urls={self.store} --ringd-backup-url={self.url}
            --advertise-client-urls={self.store}
            --listen-peer-urls=http://127.0.0.1:{free_port()}""")
        self.start(f"""{PROGRAMS}/kube-apiserver --etcd-servers={self.store} --cert-dir=certs
            --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={self.port}
            --endpoint-reconciler-type=none --token-auth-file=tokens --service-account-issuer=test
            --service-account-key-file=key --service-account-signing-key-file=key
            --service-cluster-ip-range=10.0.0.0/24""")
        wait("the API server", lambda: self.call("GET", "/api/v1/namespaces/default"))
        self.controllers = self.start_controllers()

    def start_controllers(self) -> subprocess.Popen[bytes]:
        return self.start(f"""{PROGRAMS}/kube-controller-manager --kubeconfig=config --secure-port=0
            --leader-elect=false --flex-volume-plugin-dir=plugins""")

    def start(self, line: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(line.split(), cwd=self.root, env={}, stderr=subprocess.DEVNULL)
        self.stack.callback(self.stack.enter_context(process).kill)
        return process

    def call(self, method: str, path: str, body: Json = None) -> Json:
        context = ssl._create_unverified_context()
        link = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=30, context=context)
        headers = {"Authorization": "Bearer token", "Content-Type": "application/json"}
        link.request(method, path, body and json.dumps(body), headers)
        with link.getresponse() as response:
            return json.load(response) if response.status < 300 else None

    def backup(self, command: str, flags: str, exit_code: int = 0) -> str:
        words = [RINGD, "backup", command, self.url, *flags.split()]
        done = subprocess.run(words, capture_output=True, text=True, timeout=400)
        assert done.returncode == exit_code, done.stdout + done.stderr
        return done.stderr if exit_code else done.stdout


def path(namespace: str, resource: str) -> str:
    return f"/{'apis/apps' if resource in APPS else 'api'}/v1/namespaces/{namespace}/{resource}"


def create(plane: ControlPlane, url: str, name: str, owner: Json = None) -> Json:
    """Creates an empty object. Returns a reference to it."""
    metadata = {"name": name, "ownerReferences": [owner] if owner else []}
    made = plane.call("POST", url, {"metadata": metadata})
    uid = made["metadata"]["uid"]
    return {"apiVersion": made["apiVersion"], "kind": made["kind"], "name": name, "uid": uid}


def fill(plane: ControlPlane, namespace: str, has_finalizer: bool, owner: Json = None) -> None:
    own = create(plane, "/api/v1/namespaces", namespace, owner)
    create(plane, ROLES, f"of-{namespace}", own)
    labels, containers = {"app": "a"}, [{"name": "a", "image": "a"}]
    template = {"metadata": {"labels": labels}, "spec": {"containers": containers}}
    deployment = {"replicas": 3, "selector": {"matchLabels": labels}, "template": template}
    objects: list[tuple[str, Json]] = [
        ("deployments", {"spec": deployment}),
        ("services", {"spec": {"selector": labels, "ports": [{"port": 80}]}}),
        ("secrets", {"metadata": {"name": "s", "finalizers": ["a.io/slow"] * has_finalizer}}),
        *[("configmaps", {"metadata": {"name": f"m{it:03}"}}) for it in range(300)],
    ]
    for resource, fields in objects:
        assert plane.call("POST", path(namespace, resource), {"metadata": {"name": "a"}, **fields})
    wait("the pods", lambda: len(plane.call("GET", path(namespace, "pods"))["items"]) == 3)
    time.sleep(3)


def contents(plane: ControlPlane, namespace: str) -> set[str]:
    """The objects with their IDs, which would show one that a controller has made anew."""
    own = plane.call("GET", path(namespace, ""))
    found = {f"{own['metadata']['uid']} {own['spec']} {own['status']}"}
    found.add(plane.call("GET", f"{ROLES}/of-{namespace}")["metadata"]["uid"])
    for resource in CORE + APPS:
        for item in plane.call("GET", path(namespace, resource))["items"]:
            name, uid, deleted = map(item["metadata"].get, ["name", "uid", "deletionTimestamp"])
            found.add(f"{resource}/{name} {name == 'kube-root-ca.crt' or uid} {deleted}")
    return found


def delete_and_undo(plane: ControlPlane, namespace: str, gone: str | None) -> None:
    """Begins the undo once the object `gone` is deleted."""
    fill(plane, namespace, has_finalizer=gone != "")
    before = contents(plane, namespace)
    assert plane.call("DELETE", path(namespace, ""))
    flags = f"--prefix /registry/namespaces/{namespace} -w json"
    wait("the upload", lambda: "terminate" in plane.backup("log", flags))
    changes = json.loads(plane.backup("log", flags))["changes"]
    revision = next(it["revision"] for it in changes if it["action"] == "terminate") - 1
    wait("the controller", lambda: gone is None or not plane.call("GET", path(namespace, gone)))
    time.sleep(10 if namespace.startswith("stuck") else 0)
    flags = f"--endpoints {plane.store} --namespace {namespace} --to-revision {revision} --yes"
    report = plane.backup("undo", flags)
    time.sleep(15)
    after = contents(plane, namespace)
    assert after == before, f"{report}\nmissing: {before - after}\nnew: {after - before}"
    assert plane.call("POST", path(namespace, "configmaps"), {"metadata": {"name": "new"}})
    print(f"ok: {namespace}:", [it for it in report.splitlines() if it.startswith("applied")])


def delete_chain_and_undo(plane: ControlPlane, namespace: str) -> None:
    """Deletes the first of three objects that own each other, in a namespace that stays."""
    create(plane, "/api/v1/namespaces", namespace)
    urls = [path(namespace, it) for it in ["configmaps", "secrets", "serviceaccounts"]]
    owner = None
    for url in urls:
        owner = create(plane, url, "link", owner)
    time.sleep(3)
    assert plane.call("DELETE", f"{urls[0]}/link")
    flags = f"--containing /{namespace}/link --deleted-only"
    wait("the upload", lambda: "serviceaccounts" in plane.backup("log", flags))
    revision = json.loads(plane.backup("log", f"{flags} -w json"))["changes"][0]["revision"] - 1
    flags += f" --endpoints {plane.store} --prefix /registry/ --to-revision {revision} --yes"
    plane.backup("undo", flags)
    time.sleep(10)
    assert all(plane.call("GET", f"{url}/link") for url in urls), namespace
    print(f"ok: {namespace}")


def delete_owner_and_undo(plane: ControlPlane) -> None:
    """The garbage collector deletes the namespace, and checks all owners again when it starts."""
    fill(plane, "owned", False, create(plane, ROLES, "x-team", create(plane, ROLES, "x-org")))
    before = contents(plane, "owned")
    assert plane.call("DELETE", f"{ROLES}/x-org")
    wait("the controllers", lambda: not plane.call("GET", f"{ROLES}/of-owned"))
    changes = json.loads(plane.backup("log", "--containing x-org --deleted-only -w json"))[
        "changes"
    ]
    flags = f"--endpoints {plane.store} --to-revision {changes[0]['revision'] - 1} --yes"
    assert '"x-team" is gone' in plane.backup("undo", f"{flags} --namespace owned", exit_code=1)
    plane.backup("undo", f"{flags} --prefix /registry/clusterroles/x-team", exit_code=1)
    plane.backup("undo", f"{flags} --prefix /registry/clusterroles/x-")
    plane.backup("undo", f"{flags} --namespace owned")
    plane.controllers.kill()
    plane.start_controllers()
    time.sleep(30)
    assert contents(plane, "owned") == before
    print("ok: owned")


if __name__ == "__main__":
    with ExitStack() as processes:
        control_plane = ControlPlane(processes)
        # Several namespaces at once also keep the controllers busy.
        with ThreadPoolExecutor(len(STAGES) * 2) as pool:
            runs = [
                pool.submit(delete_and_undo, control_plane, f"{stage}-{number:03}", gone)
                for number in range(ROUNDS)
                for stage, gone in STAGES.items()
            ]
            chains = [f"chain-{number:03}" for number in range(ROUNDS * 4)]
            runs += [pool.submit(delete_chain_and_undo, control_plane, it) for it in chains]
        errors = [error for run in runs if (error := run.exception())]
        if errors:
            raise BaseExceptionGroup(f"{len(errors)} of {len(runs)} runs failed", errors)
        delete_owner_and_undo(control_plane)
