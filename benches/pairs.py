#!/usr/bin/env python3
"""Compares the throughput of two ringd binaries, or their latency at a fixed rate.

Both run at the same time on one core, and their loads on another, so that noise hits both.
"""

import argparse
import json
import os
import socket
import statistics
import subprocess
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

KUBERNETES = "kubernetes --nodes 1000 --keys 10000 --value-size 1024 -w 1s"
# For each load: the arguments of `ringd bench` that prepare it, and those that are measured.
LOADS = {
    "writes": ("put -n 10000", "put"),
    "reads": ("put --prefill 10000 -n 1", "range --keys 10000"),
    "lists": ("put --prefill 10000 --value-size 1024 -n 1", "range --keys 10000 --limit 500 -s 1"),
    "kubernetes": ("put -n 1", KUBERNETES),
    "connections": ("put -n 10", "range --serializable --keys 10 -c 20 -s 1 --reconnect"),
}
TIMEOUT_S = 120


@dataclass
class Cluster:
    directory: Path
    endpoints: str
    members: list[subprocess.Popen[bytes]]


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]


def on_core(core: int, binary: str) -> list[str]:
    return ["taskset", "-c", str(core), binary]


def spawn(stack: ExitStack, command: list[str]) -> subprocess.Popen[bytes]:
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def start(
    stack: ExitStack, binary: str, members: int, command: list[str], tls: bool = False
) -> Cluster:
    """Starts each member with `command` and its own flags."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    urls = [f"http://127.0.0.1:{port}" for port in free_ports(2 * members)]
    clients, peers = urls[:members], urls[members:]
    if tls:
        clients = [url.replace("http:", "https:") for url in clients]
        command = [*command, "--auto-tls"]
    initial = ",".join(f"m{at}={url}" for at, url in enumerate(peers))
    processes = []
    for at, (client, peer) in enumerate(zip(clients, peers, strict=True)):
        flags = [f"--name=m{at}", f"--data-dir={directory}/m{at}", f"--initial-cluster={initial}"]
        flags += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        flags += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        processes.append(spawn(stack, [*command, *flags]))
    endpoints = ",".join(url.removeprefix("http://") for url in clients)
    health = [binary, "ctl", f"--endpoints={endpoints}", "--dial-timeout=60s"]
    health += ["--command-timeout=60s", "endpoint", "health"]
    health += ["--insecure-skip-tls-verify"] if tls else []
    subprocess.run(health, check=True, capture_output=True, timeout=TIMEOUT_S)
    return Cluster(directory, endpoints, processes)


def results(binaries: list[str], load: str, options: argparse.Namespace) -> list[Any]:
    """Returns the report of `ringd bench` for each binary.

    The first one generates all loads. With TLS, each generates its own, with its own TLS library.
    """
    server_core, load_core = sorted(os.sched_getaffinity(0))[:2]
    (prepare, measure), seconds, tls = LOADS[load], options.seconds, options.tls
    measure += f" --rate {options.rate}" if options.rate else ""
    with ExitStack() as stack:
        clusters = [
            start(stack, it, options.members, on_core(server_core, it), tls) for it in binaries
        ]
        for arguments in [prepare, f"{measure} -d {seconds}s"]:
            runs = []
            for binary, cluster in zip(binaries, clusters, strict=True):
                command = on_core(load_core, binary if tls else binaries[0])
                command += [
                    "bench",
                    *arguments.split(),
                    "--quiet",
                    *(["--insecure"] if tls else []),
                ]
                command += [f"--endpoints={cluster.endpoints}", f"--json={cluster.directory}/json"]
                runs.append(spawn(stack, command))
            if any(run.wait(TIMEOUT_S + seconds) != 0 for run in runs):
                raise SystemExit(f"`ringd bench {arguments}` has failed")
        return [json.loads((it.directory / "json").read_text()) for it in clusters]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old")
    parser.add_argument("new")
    parser.add_argument("--members", type=int, default=1)
    parser.add_argument("--tls", action="store_true", help="for clients")
    parser.add_argument("--pairs", type=int, default=7)
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--rate", type=int, help="compare latencies at this many requests a second")
    parser.add_argument("--only", nargs="+", choices=list(LOADS), default=list(LOADS))
    options = parser.parse_args()
    for load in options.only:
        ratios: dict[str, list[float]] = {}
        for pair in range(options.pairs):
            # The binaries take turns at starting first.
            order = 1 if pair % 2 == 0 else -1
            binaries = [options.old, options.new][::order]
            old, new = results(binaries, load, options)[::order]
            if options.rate:
                old, new = old["latency"], new["latency"]
            for figure in ["p50", "p99"] if options.rate else ["throughput"]:
                ratios.setdefault(figure, []).append(new[figure] / old[figure])
        for figure, each in ratios.items():
            spread = f"{min(each):.2f} to {max(each):.2f}"
            median = statistics.median(each)
            print(f"{load}, {figure}: new / old = {median:.3f} ({spread})", flush=True)


if __name__ == "__main__":
    main()
