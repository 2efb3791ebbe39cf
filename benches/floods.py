#!/usr/bin/env python3
"""Runs floods beside a modest client, a lease and the probes, and prints what those have seen.

The exit code is 1 after an error of theirs, an election, or the end of a member.
"""

import argparse
import json
import os
import subprocess
import threading
import time
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from pairs import TIMEOUT_S, Cluster, spawn, start

MODEST = "mixed --prefix modest/ --keys 100 --read-percent 50 -c 1 -s 100 --rate 200"
PREFILL = "put --prefix list/ --prefill 50000 --value-size 1000 -n 1"
FLOODS = {
    "put": "put -c 100 -s 100",
    "txn": "txn --prefix txn/ --ops 128 --value-size 10 -c 20 -s 50 --keys 100000",
    "list": "range --prefix list/ --keys 50000 --limit 900 -c 50 -s 100",
    "watch": "watch --prefix watch/ --watchers 5000 -c 50 --rate 200 --value-size 1000",
    "large-put": "put --prefix large/ --keys 100 --value-size 1000000 -c 20 -s 10",
    "large-list": "range --prefix list/ --keys 50000 --limit 0 -c 10 -s 2",
    "read": "range --prefix list/ --keys 50000 -c 200 -s 500",
    "lease": "lease -c 50 -s 50",
}
# The history must not fill the quota.
FLAGS = ["--quota-backend-bytes=17179869184", "--auto-compaction-retention=10s"]
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(endpoint: str, path: str, body: dict[str, Any] | None = None) -> str:
    data = None if body is None else json.dumps(body).encode()
    with HTTP.open(f"http://{endpoint}{path}", data, timeout=5) as response:
        return str(response.read().decode())


def metric(endpoint: str, name: str) -> float:
    lines = fetch(endpoint, "/metrics").splitlines()
    return next(float(it.split()[1]) for it in lines if it.startswith(f"{name} "))


def limit_memory(stack: ExitStack, mib: int) -> list[str]:
    """Returns a command that runs another in a new cgroup below this process's own."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    own = dict(line.split(":", 2)[1:] for line in lines)
    kind, limit = ("memory", "memory.limit_in_bytes") if "memory" in own else ("", "memory.max")
    parent, name = Path(f"/sys/fs/cgroup/{kind}{own[kind]}"), f"ringd-floods-{os.getpid()}"

    def remove_groups() -> None:
        for group in parent.glob(f"{name}-*"):
            group.rmdir()

    stack.callback(remove_groups)
    script = f'mkdir "$0-$$" && echo {mib << 20} > "$0-$$/{limit}"'
    script += ' && echo $$ > "$0-$$/cgroup.procs" && exec "$@"'
    return ["sh", "-c", script, str(parent / name)]


class Bystander(threading.Thread):
    """Renews a lease of 5 s and asks the probes twice a second. It also notes the largest heap."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self.cluster, self.endpoints = cluster, cluster.endpoints.split(",")
        self.lease = json.loads(fetch(self.endpoints[-1], "/v3/lease/grant", {"TTL": 5}))["ID"]
        self.errors: list[str] = []
        self.heap_mib = 0
        self.done = threading.Event()

    def check(self) -> None:
        if '"TTL"' not in fetch(self.endpoints[-1], "/v3/lease/keepalive", {"ID": self.lease}):
            self.errors.append("the lease has expired")
        for endpoint, member in zip(self.endpoints, self.cluster.members, strict=True):
            fetch(endpoint, "/livez")
            fetch(endpoint, "/readyz")
            pages = [int(it) for it in Path(f"/proc/{member.pid}/statm").read_text().split()]
            heap = (pages[1] - pages[2]) * os.sysconf("SC_PAGESIZE")
            self.heap_mib = max(self.heap_mib, heap >> 20)

    def run(self) -> None:
        while not self.done.wait(0.5):
            try:
                self.check()
            except OSError as error:
                self.errors.append(str(error))


def run(binary: str, floods: list[str], options: argparse.Namespace) -> bool:
    """Runs `floods` at once against a new cluster. Returns whether all went well."""
    with ExitStack() as stack:
        prefix = limit_memory(stack, options.memory_mib) if options.memory_mib else []
        cluster = start(stack, binary, options.members, [*prefix, binary, *FLAGS])
        endpoints = cluster.endpoints.split(",")

        def bench(name: str, arguments: str) -> subprocess.Popen[bytes]:
            command = [options.binaries[0], "bench", *arguments.split(), "--quiet"]
            command += [f"--endpoints={cluster.endpoints}", f"--json={cluster.directory}/{name}"]
            return spawn(stack, command)

        def result(name: str) -> Any:
            return json.loads((cluster.directory / name).read_text())

        def leaders() -> float:
            return sum(metric(it, "etcd_server_leader_changes_seen_total") for it in endpoints)

        bench("prefill", PREFILL).wait(TIMEOUT_S)
        before, bystander = leaders(), Bystander(cluster)
        bystander.start()
        stack.callback(bystander.done.set)
        loads = {"modest": MODEST} | {name: FLOODS[name] for name in floods}
        duration = f"-w 1s -d {options.seconds}s"
        for load in [bench(name, f"{it} {duration}") for name, it in loads.items()]:
            load.wait(TIMEOUT_S + options.seconds)
        bystander.done.set()
        bystander.join()
        if any(member.poll() is not None for member in cluster.members):
            print(f"{binary}, {' '.join(floods)}: a member has ended")
            return False
        time.sleep(1)
        modest, elections = result("modest"), leaders() - before
        rates = ", ".join(f"{it} {result(it)['throughput']:.0f}/s" for it in floods)
        print(
            f"{binary}, {rates}: p99 {modest['latency']['p99'] / 1000:.0f} ms,"
            f" {modest['failed']} errors, heap {bystander.heap_mib} MiB,"
            f" {elections:.0f} leader changes, failed checks: {sorted(set(bystander.errors))}",
            flush=True,
        )
        return not (modest["failed"] or elections or bystander.errors)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", nargs="+", help="the first one also generates the loads")
    parser.add_argument("--members", type=int, default=1)
    parser.add_argument("--seconds", type=int, default=10)
    parser.add_argument("--only", nargs="+", choices=list(FLOODS), default=list(FLOODS))
    parser.add_argument("--together", action="store_true", help="run all floods at once")
    parser.add_argument("--memory-mib", type=int, help="limit each member; needs root")
    options = parser.parse_args()
    sets = [options.only] if options.together else [[name] for name in options.only]
    results = [run(binary, floods, options) for floods in sets for binary in options.binaries]
    raise SystemExit(not all(results))


if __name__ == "__main__":
    main()
