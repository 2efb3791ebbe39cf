"""Debian machines with systemd, each in namespaces of its own, on a network that leads nowhere."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from pages import ROOT

CLEAN_ROOT = ROOT / "target/packaging/steps-bookworm"
PACKAGES = (
    "systemd-sysv,adduser,procps,iproute2,curl,openssl,iptables,conntrack,"
    "containerd,runc,containernetworking-plugins,docker.io"
)
# A test starts those that it needs.
SERVICES = ("containerd", "docker", "docker.socket")
TOOLS = ROOT / "tests/tools/bin"
# Reserved for documentation, and known only in the namespaces of the test.
NETWORK = "192.0.2"
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
COMMAND_LIMIT_S = 600
STARTED = time.monotonic()


class Failure(Exception):
    """A step did not do what the documents say."""


def say(text: str) -> None:
    print(f"== {time.monotonic() - STARTED:4.0f} s: {text}", flush=True)


def expect(condition: object, failure: str) -> None:
    if not condition:
        raise Failure(failure)


def wait_for(what: str, condition: Callable[[], object], limit_s: int = 300) -> None:
    deadline = time.monotonic() + limit_s
    while not condition():
        expect(time.monotonic() < deadline, f"waited {limit_s} s in vain for {what}")
        time.sleep(1)


def host(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def isolate(limit_s: int) -> None:
    """Runs this program again in new namespaces, whose processes all end with it."""
    if os.geteuid() != 0 or not shutil.which("debootstrap"):
        sys.exit("root and debootstrap are needed")
    if os.environ.get("RINGD_STEPS_ISOLATED") != "1":
        complete = CLEAN_ROOT / "complete"
        if not complete.exists() or complete.read_text() != PACKAGES:
            make_clean_root()
        unshare = "unshare --net --mount --pid --fork --kill-child --mount-proc".split()
        environment = {**os.environ, "RINGD_STEPS_ISOLATED": "1"}
        os.execvpe("unshare", [*unshare, sys.executable, "-B", *sys.argv], environment)
    for number in (signal.SIGALRM, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit("ended by a signal or by the time limit"))
    signal.alarm(limit_s)
    host("ip", "link", "add", "switch", "up", "type", "bridge")
    host("ip", "address", "add", f"{NETWORK}.254/24", "dev", "switch")


def make_clean_root() -> None:
    shutil.rmtree(CLEAN_ROOT, ignore_errors=True)
    CLEAN_ROOT.parent.mkdir(parents=True, exist_ok=True)
    host("debootstrap", "--variant=minbase", f"--include={PACKAGES}", "bookworm", CLEAN_ROOT)
    host("chroot", CLEAN_ROOT, "sh", "-c", "cd /opt && apt-get -qq download etcd-server")
    host("chroot", CLEAN_ROOT, "systemctl", "--quiet", "disable", *SERVICES)
    (CLEAN_ROOT / "complete").write_text(PACKAGES)


def own_cgroups() -> list[Path]:
    """Returns this process's cgroup in each hierarchy, whose limits the machines then share."""
    memberships = [it.split(":", 2) for it in Path("/proc/self/cgroup").read_text().splitlines()]
    found = []
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, at, kind, options, *_ = line.split()
        for _, controllers, path in memberships:
            is_v1 = kind == "cgroup" and controllers.split(",")[0] in options.split(",")
            if is_v1 or (kind == "cgroup2" and not controllers):
                found.append(Path(at + path))
    return found


class Machine:
    def __init__(self, work: Path, number: int) -> None:
        self.name = f"node{number}"
        self.address = f"{NETWORK}.{number}"
        # Runs before each script, as the lines that an operator has typed into the shell earlier.
        self.profile = ""
        self.folder = work / self.name
        self.cgroups = [it / f"ringd-{work.name}-{number}" for it in own_cgroups()]
        self.process: subprocess.Popen[bytes] | None = None
        self.init = ""

    def boot(self) -> None:
        self.folder.mkdir()
        for cgroup in self.cgroups:
            cgroup.mkdir()
            for name in ("cpuset.cpus", "cpuset.mems"):
                if (cgroup / name).exists():
                    (cgroup / name).write_text((cgroup.parent / name).read_text())
        enter = "".join(f"echo $$ >{it}/cgroup.procs; " for it in self.cgroups)
        unshare = "unshare --pid --fork --kill-child --mount --net --uts --ipc --cgroup"
        boot = [Path(__file__).resolve().with_name("boot"), CLEAN_ROOT, self.folder, self.name]
        command = ["bash", "-ec", f'{enter} exec {unshare} "$@"', "-", *map(str, boot)]
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
        wait_for(f"systemd on {self.name}", self.has_booted, 60)
        host("ip", "link", "add", f"to{self.init}", "up", "master", "switch", "type", "veth",
             "peer", "eth0", "netns", self.init)  # fmt: skip
        self.run(f"""
            ip link set eth0 up
            ip address add {self.address}/24 dev eth0
            ip route add default via {NETWORK}.254
            printf '127.0.0.1 localhost\n{self.address} {self.name}\n' >/etc/hosts
            hostname {self.name}
            : >/etc/resolv.conf
            """)

    def has_booted(self) -> bool:
        if self.process is None or self.process.poll() is not None:
            raise Failure(f"{self.name} does not boot")
        pid = self.process.pid
        self.init = Path(f"/proc/{pid}/task/{pid}/children").read_text().strip()
        if not self.init or Path(f"/proc/{self.init}/comm").read_text() != "systemd\n":
            return False
        return self.succeeds("systemctl --quiet is-active multi-user.target")

    def halt(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
        wait_for(f"the end of {self.name}", self.remove_cgroups, 60)

    def remove_cgroups(self) -> bool:
        """This fails while processes of the machine are left."""
        for cgroup in filter(Path.exists, self.cgroups):
            subprocess.run(["find", cgroup, "-depth", "-type", "d", "-delete"], capture_output=True)
        return not any(map(Path.exists, self.cgroups))

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        enter = ["nsenter", "--target", self.init, "--all", "env", "-i", "--chdir=/root"]
        shell = [f"PATH={PATH}", "HOME=/root", "bash", "-ec", self.profile + script]
        return subprocess.run(
            enter + shell,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_LIMIT_S,
        )

    def succeeds(self, script: str) -> bool:
        return self.attempt(script).returncode == 0

    def wait_for(self, script: str) -> None:
        wait_for(f"`{script}` on {self.name}", lambda: self.succeeds(script))

    def run(self, script: str) -> str:
        """Runs commands as root, and returns their output. All of them must succeed."""
        done = self.attempt(script)
        expect(done.returncode == 0, f"on {self.name}:\n{script}\n{done.stdout}")
        return done.stdout

    def path(self, name: str) -> Path:
        """Returns where the test finds a file of this machine. Relative names are in its home."""
        return Path(f"/proc/{self.init}/root{Path('/root') / name}")

    def write(self, name: str, text: str) -> None:
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).write_text(text)

    def print_logs(self) -> None:
        logs = "journalctl --no-pager --lines=30; tail -n 20 /var/log/pods/*etcd*/etcd/*.log"
        print(f"-- {self.name}\n{self.attempt(logs).stdout}", file=sys.stderr)


@contextlib.contextmanager
def machines(count: int, srv: Path) -> Iterator[list[Machine]]:
    """Boots machines that see the folder `srv` as /srv, and removes them afterwards."""
    with contextlib.ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=CLEAN_ROOT.parent)))
        (work / "srv").symlink_to(srv)
        booted = [Machine(work, number) for number in range(1, count + 1)]
        for machine in booted:
            stack.callback(machine.halt)
            machine.boot()
        try:
            yield booted
        except Failure, subprocess.TimeoutExpired:
            for machine in booted:
                machine.print_logs()
            raise
