"""Times the restore of a week's archive from a directory and from a slow S3: week.py RINGD.

The archive has a real snapshot, six days of merged segments, and a last day with one segment for
each second. Each segment has one put. A mock on loopback answers each request after 30 ms.
"""

import asyncio
import bisect
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

DELAY_S = 0.03
PAIRS = 3
PAGE = 1000
STEPS_MS = [300_000] * (6 * 288) + [1000] * 86_400
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}


def varints(*numbers: int) -> bytes:
    out = bytearray()
    for number in numbers:
        while number > 127:
            out.append(number & 127 | 128)
            number >>= 7
        out.append(number)
    return bytes(out)


def sized(tag: int, content: bytes) -> bytes:
    return varints(tag, len(content)) + content


def free_url() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"http://127.0.0.1:{probe.getsockname()[1]}"


def first_snapshot(ringd: str, root: Path) -> tuple[str, bytes]:
    client, archive = free_url(), root / "first"
    flags = f"""--data-dir={root}/data --listen-peer-urls={free_url()} --listen-client-urls={client}
        --advertise-client-urls={client} --ringd-backup-url=file://{archive}"""
    with subprocess.Popen([ringd, *flags.split()], stderr=subprocess.DEVNULL) as member:
        time.sleep(3)
        member.terminate()
    [path] = archive.glob("v1/*/snapshots/*")
    return str(path.relative_to(archive)), path.read_bytes()


def segments(snapshot: str) -> dict[str, bytes]:
    """Continues the snapshot with this name, as docs/FORMAT.md describes."""
    timeline, fields = snapshot.split("/")[1], snapshot.split("/")[3].split("-")
    point, (index, revision, ms) = "-".join(fields[:2]), (int(fields[at]) for at in (0, 2, 3))
    objects = {}
    for step_ms in STEPS_MS:
        index, revision, ms, before = index + 1, revision + 1, ms + step_ms, point
        point = f"{index:020}-{2:016x}"
        name = f"{point}-{before}-{revision}-{ms}-{ms}-0-604800-00000001-00000000.zst"
        name = f"v1/{timeline}/entries/{name}"
        put = sized(0x22, sized(0x0A, b"/key/%d" % (index % 1000)) + sized(0x12, b"v" * 500))
        # A checksum with a new base is not compared.
        mark = varints(2, index, ms, 0, revision, index, 0)
        records = sized(0, name.encode()) + mark + varints(1, 9, len(put)) + put
        raw_frame = b"\x28\xb5\x2f\xfd\x00\x08" + (len(records) << 3 | 1).to_bytes(3, "little")
        objects[name] = raw_frame + records
    return objects


class Connection(asyncio.Protocol):
    def __init__(self, objects: dict[str, bytes], names: list[str]) -> None:
        self.objects, self.names, self.request = objects, names, b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.request += data
        if self.request.endswith(b"\r\n\r\n"):
            loop, target = asyncio.get_running_loop(), self.request.split(b" ", 2)[1].decode()
            loop.call_at(loop.time() + DELAY_S, self.transport.write, self.response(target))
            self.request = b""

    def response(self, target: str) -> bytes:
        if "?" in target:
            status, body = "200 OK", self.listing(dict(parse_qsl(urlsplit(target).query)))
        else:
            body = self.objects[target.removeprefix("/bucket/")]
            status = f"206 Part\r\nContent-Range: bytes 0-{len(body) - 1}/{len(body)}"
        return f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body

    def listing(self, query: dict[str, str]) -> bytes:
        first = bisect.bisect_right(self.names, query.get("continuation-token", ""))
        page = self.names[first : first + PAGE]
        rows = "".join(
            f"<Contents><Key>{it}</Key><Size>{len(self.objects[it])}</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for it in page
        )
        if len(page) == PAGE:
            rows += f"<NextContinuationToken>{page[-1]}</NextContinuationToken>"
        return f"<ListBucketResult>{rows}</ListBucketResult>".encode()


async def restore(ringd: str, url: str) -> float:
    with tempfile.TemporaryDirectory() as target:
        began, command = time.monotonic(), [ringd, "backup", "restore", url, "--data-dir", target]
        report = await asyncio.to_thread(subprocess.check_output, command, env=CREDENTIALS)
        assert f"revision {len(STEPS_MS) + 1}." in str(report), report
        return time.monotonic() - began


async def measure(ringd: str, root: Path) -> None:
    name, content = first_snapshot(ringd, root)
    objects = {name: content, **segments(name)}
    for name, content in objects.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)
    names, serve = sorted(objects), asyncio.get_running_loop().create_server
    server = await serve(lambda: Connection(objects, names), "127.0.0.1", 0, backlog=1024)
    s3 = f"s3://bucket?endpoint=http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    pairs = [[await restore(ringd, url) for url in (f"file://{root}", s3)] for _ in range(PAIRS)]
    local, remote = map(statistics.median, zip(*pairs, strict=True))
    print(f"{len(objects)} objects: {local:.1f} s from a directory, {remote:.1f} s from S3")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(measure(sys.argv[1], Path(folder)))
