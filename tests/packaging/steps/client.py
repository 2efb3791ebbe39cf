"""A client of etcd's JSON interface that writes during a test, and knows what was acknowledged."""

import base64
import contextlib
import http.client
import json
import ssl
import threading
import time
from collections.abc import Iterator
from typing import Any

from machines import Failure, expect, say, wait_for

WRITES_MAX = 100_000
INTERVAL_S = 0.05
REQUEST_LIMIT_S = 2


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Client:
    """Each request has a new connection, so that a service spreads them over all ready members."""

    def __init__(self, address: str, tls: ssl.SSLContext | None = None) -> None:
        self.address = address
        self.tls = tls
        self.password = ""
        self.token = ""
        self.attempts = 0
        # The revision of each acknowledged write, by key.
        self.acknowledged: dict[str, int] = {}
        self.errors: list[str] = []
        self.longest_pause_s = 0.0

    def call(self, address: str, path: str, body: object, limit_s: float = 20) -> Any:
        if self.password and not self.token:
            login = {"name": "root", "password": self.password}
            self.token = self.post(address, "auth/authenticate", login, limit_s)["token"]
        try:
            return self.post(address, path, body, limit_s)
        except Failure as error:
            if "invalid auth token" not in str(error) or not self.token:
                raise
        # As etcd's clients do. A restarted member has forgotten the token.
        login = {"name": "root", "password": self.password}
        self.token = ""
        self.token = self.post(address, "auth/authenticate", login, limit_s)["token"]
        return self.post(address, path, body, limit_s)

    def post(self, address: str, path: str, body: object, limit_s: float) -> Any:
        connection = http.client.HTTPConnection(address, 2379, timeout=limit_s)
        headers = {"Authorization": self.token} if self.token else {}
        try:
            connection.connect()
            if self.tls:
                connection.sock = self.tls.wrap_socket(connection.sock, server_hostname="ringd")
            connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise Failure(type(error).__name__) from error
        finally:
            connection.close()
        expect(response.status == 200, text.strip())
        return json.loads(text)

    def write(self, stop: threading.Event) -> None:
        last = time.monotonic()
        while self.attempts < WRITES_MAX and not stop.wait(INTERVAL_S):
            self.attempts += 1
            key = encode(f"write/{self.attempts}")
            try:
                put = self.call(self.address, "kv/put", {"key": key, "value": key}, REQUEST_LIMIT_S)
            except Failure as error:
                self.errors.append(str(error))
                continue
            self.longest_pause_s = max(self.longest_pause_s, time.monotonic() - last)
            last = time.monotonic()
            self.acknowledged[key] = int(put["header"]["revision"])

    def wait_for_writes(self) -> None:
        wanted = len(self.acknowledged) + 20
        wait_for("acknowledged writes", lambda: len(self.acknowledged) >= wanted, 120)

    @contextlib.contextmanager
    def writing(self, step: str) -> Iterator[None]:
        """Writes from before the step until after it, and prints the figures."""
        self.errors, self.longest_pause_s = [], 0.0
        before, stop = len(self.acknowledged), threading.Event()
        thread = threading.Thread(target=self.write, args=[stop], daemon=True)
        thread.start()
        try:
            self.wait_for_writes()
            started = time.monotonic()
            yield
            took_s = time.monotonic() - started
            self.wait_for_writes()
        finally:
            stop.set()
            thread.join()
            kinds = "".join(f"\n     {self.errors.count(it)} of {it}" for it in set(self.errors))
        say(
            f"{step}: {took_s:.0f} s, {len(self.acknowledged) - before} writes, "
            f"longest pause {self.longest_pause_s:.1f} s, {len(self.errors)} errors{kinds}"
        )

    def check(self, members: list[str]) -> None:
        """Expects every acknowledged write at every member, with its value and revision."""
        revisions = list(self.acknowledged.values())
        expect(revisions == sorted(set(revisions)), "the revisions of the writes do not rise")
        written = {(key, key, revision) for key, revision in self.acknowledged.items()}
        everything = {"key": encode("write/"), "range_end": encode("write0")}
        clusters = set()
        for member in members:
            response = self.call(member, "kv/range", everything)
            stored = response.get("kvs", [])
            lost = written - {(it["key"], it["value"], int(it["mod_revision"])) for it in stored}
            expect(not lost, f"{member} lacks {len(lost)} of {len(written)} writes")
            clusters.add(response["header"]["cluster_id"])
        expect(len(clusters) == 1, f"the members are in the clusters {clusters}")
