#!/usr/bin/env python3
"""Measures consistent lists through a real kube-apiserver, with ringd and with etcd as its store.

One client writes 100 ConfigMaps a second. Another lists Secrets up to 40 times a second, and
changes one before every tenth list. The script fails if a list lacks that change, or has an older
revision than a write that was acknowledged before it.
"""

import argparse
import http.client
import json
import random
import ssl
import statistics
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from pairs import free_ports, spawn

START_S = 180
NAMESPACE = "/api/v1/namespaces/default"


class Api:
    def __init__(self, port: int) -> None:
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self.link = http.client.HTTPSConnection("127.0.0.1", port, timeout=30, context=context)

    def call(self, method: str, path: str, body: object = None) -> Any:
        headers = {"Authorization": "Bearer token", "Content-Type": "application/json"}
        self.link.request(method, path, None if body is None else json.dumps(body), headers)
        response = self.link.getresponse()
        text = response.read()
        if response.status >= 300:
            raise OSError(f"{method} {path}: {response.status} {text[:200]!r}")
        return json.loads(text)

    def write(self, resource: str, mark: int) -> int:
        """Creates the object with mark 0, or changes it. Returns the revision."""
        body = {"metadata": {"name": "one", "labels": {"mark": str(mark)}}}
        method, name = ("PUT", "/one") if mark else ("POST", "")
        written = self.call(method, f"{NAMESPACE}/{resource}{name}", body)
        return int(written["metadata"]["resourceVersion"])


def start_store(stack: ExitStack, store: str, folder: Path, members: int) -> str:
    """Returns the client URLs."""
    urls = [f"http://127.0.0.1:{port}" for port in free_ports(2 * members)]
    clients, peers = urls[:members], urls[members:]
    cluster = ",".join(f"m{at}={peer}" for at, peer in enumerate(peers))
    for at, (client, peer) in enumerate(zip(clients, peers, strict=True)):
        flags = f"""--name=m{at} --data-dir={folder}/m{at} --initial-cluster={cluster}
            --listen-client-urls={client} --advertise-client-urls={client}
            --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"""
        spawn(stack, [*store.split(), *flags.split()])
    return ",".join(clients)


def start(stack: ExitStack, store: str, apiserver: str, members: int) -> int:
    """Returns the port of the API server."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    urls, key = start_store(stack, store, folder, members), folder / "account.key"
    [port] = free_ports(1)
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    (folder / "tokens").write_text("token,admin,1,system:masters\n")
    flags = f"""--etcd-servers={urls} --cert-dir={folder} --secure-port={port}
        --bind-address=127.0.0.1 --advertise-address=192.0.2.1 --endpoint-reconciler-type=none
        --service-account-key-file={key} --service-account-signing-key-file={key}
        --service-account-issuer=test --token-auth-file={folder}/tokens
        --service-cluster-ip-range=10.96.0.0/16"""
    spawn(stack, [apiserver, *flags.split()])
    for _ in range(START_S):
        time.sleep(1)
        with suppress(OSError):
            Api(port).call("GET", NAMESPACE)
            return port
    raise SystemExit("kube-apiserver does not start")


def measure(port: int, seconds: float) -> list[float]:
    """Returns the latencies of the lists, in milliseconds."""
    writer, reader, is_over = Api(port), Api(port), threading.Event()
    acknowledged, mark = writer.write("configmaps", 0), 0
    reader.write("secrets", mark)

    def write() -> None:
        nonlocal acknowledged
        began, count = time.monotonic(), 1
        while not is_over.wait(began + count / 100 - time.monotonic()):
            acknowledged, count = writer.write("configmaps", count), count + 1

    latencies: list[float] = []
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        writes = pool.submit(write)
        stack.callback(is_over.set)
        time.sleep(3)
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            if len(latencies) % 10 == 0:
                mark += 1
                reader.write("secrets", mark)
            floor, began = acknowledged, time.monotonic()
            listed = reader.call("GET", f"{NAMESPACE}/secrets")
            latencies.append((time.monotonic() - began) * 1e3)
            is_old = int(listed["metadata"]["resourceVersion"]) < floor
            if is_old or listed["items"][0]["metadata"]["labels"]["mark"] != str(mark):
                raise SystemExit(f"a list is stale: {listed}")
            time.sleep(max(0, began + random.uniform(0.025, 0.035) - time.monotonic()))
    writes.result()
    return latencies


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("apiserver", help="conda-forge has it in kubernetes-server")
    parser.add_argument("stores", nargs="+", help="the command of each store")
    parser.add_argument("--members", type=int, default=1, help="the API server gets all endpoints")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=15)
    options = parser.parse_args()
    results: dict[str, list[list[float]]] = {store: [] for store in options.stores}
    for store in options.stores * options.rounds:
        with ExitStack() as stack:
            port = start(stack, store, options.apiserver, options.members)
            latencies = measure(port, options.seconds)
        results[store].append(statistics.quantiles(latencies, n=10))
    for store, rounds in results.items():
        p50, p90 = (statistics.median(deciles[at] for deciles in rounds) for at in (4, 8))
        print(f"median {p50:6.1f} ms, 90th percentile {p90:6.1f} ms: {store}")


if __name__ == "__main__":
    main()
