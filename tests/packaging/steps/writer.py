"""A client of the API servers that writes during a test, and knows what was acknowledged."""

import base64
import http.client
import json
import re
import ssl
import tempfile
import threading
import time
from typing import Any

from machines import Machine, expect, say

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
WRITES_MAX = 10_000


class Writer:
    def __init__(self, nodes: list[Machine]) -> None:
        self.nodes = nodes
        self.attempts = 0
        self.acknowledged: set[str] = set()
        self.longest_pause_s = 0.0
        self.stop = threading.Event()
        self.thread: threading.Thread | None = None
        authority = nodes[0].path("/etc/kubernetes/pki/ca.crt")
        self.tls = ssl.create_default_context(cafile=authority)
        admin = nodes[0].path("/etc/kubernetes/admin.conf").read_text()
        with tempfile.NamedTemporaryFile() as identity:
            for encoded in re.findall(r"client-(?:certificate|key)-data: (\S+)", admin):
                identity.write(base64.b64decode(encoded))
            identity.flush()
            self.tls.load_cert_chain(identity.name)

    def __enter__(self) -> None:
        self.stop.clear()
        self.longest_pause_s = 0.0
        self.thread = threading.Thread(target=self.write, daemon=True)
        self.thread.start()

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        if self.thread is not None:
            self.thread.join()

    def call(self, node: Machine, method: str, body: str | None, limit_s: float) -> Any:
        connection = http.client.HTTPSConnection(
            node.address, 6443, timeout=limit_s, context=self.tls
        )
        try:
            connection.request(method, CONFIG_MAPS, body, {"Content-Type": "application/json"})
            return json.load(connection.getresponse())
        except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
            return {"kind": repr(error)}
        finally:
            connection.close()

    def write(self) -> None:
        last = time.monotonic()
        while self.attempts < WRITES_MAX and not self.stop.wait(0.25):
            self.attempts += 1
            name = f"write-{self.attempts}"
            node = self.nodes[self.attempts % len(self.nodes)]
            answer = self.call(node, "POST", json.dumps({"metadata": {"name": name}}), 1)
            self.longest_pause_s = max(self.longest_pause_s, time.monotonic() - last)
            if answer["kind"] == "ConfigMap":
                self.acknowledged.add(name)
                last = time.monotonic()

    def stored(self, node: Machine) -> set[str]:
        answer = self.call(node, "GET", None, 60)
        expect(answer["kind"] == "ConfigMapList", f"{node.name} answers {answer}")
        names = (it["metadata"]["name"] for it in answer["items"])
        return {it for it in names if it.startswith("write-")}

    def check(self) -> None:
        """Expects every acknowledged write at every API server."""
        expect(self.acknowledged, "no write was acknowledged")
        for node in self.nodes:
            lost = self.acknowledged - self.stored(node)
            expect(not lost, f"{node.name} lacks {sorted(lost)}")
        count, pause = len(self.acknowledged), self.longest_pause_s
        say(f"all {count} acknowledged writes are there; the longest pause was {pause:.1f} s")
