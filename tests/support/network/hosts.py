"""Network namespaces on one bridge, and the nftables rules that break the paths between them."""

import ctypes
import ipaddress
import itertools
import subprocess
from pathlib import Path

from support.until import until_sync

SUBNET = ipaddress.ip_network("192.0.2.0/24")
_NAMES = Path("/run/hosts")
# Packets are dropped where they arrive. A drop on the way out would be reported to the sender.
_RULES = """
table ip faults {
    set remembered { type ipv4_addr . inet_service . ipv4_addr . inet_service; flags dynamic, timeout; }
    chain lasting { type filter hook input priority -1; }
    chain repairable { type filter hook input priority 0; }
}
"""


def _run(*command, text=None):
    return subprocess.run(command, input=text, text=True, check=True, stdout=subprocess.PIPE).stdout


class Host:
    """A network namespace with a name, an address and a folder."""

    def __init__(self, name, address):
        self.name = name
        self.address = address
        self.folder = Path(f"/run/{name}.files")
        self.folder.mkdir()
        self.folder.chmod(0o777)
        self.log = self.folder / "log"
        self.processes = []
        self._enter = ("nsenter", f"--net=/run/netns/{name}")

    def adopt_thread(self):
        """Move the calling thread to this host, with the threads that it starts from now on."""
        with Path(f"/run/netns/{self.name}").open() as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0

    def run(self, *command, text=None):
        """Run a command on this host and return its output."""
        return _run(*self._enter, *command, text=text)

    def start(self, *command, user=None, **options):
        """Start a program on this host and return its ``Popen``. Its output goes to ``log``."""
        become = ("setpriv", f"--reuid={user}") if user else ()
        with self.log.open("ab") as log:
            options = {"cwd": self.folder, "stdout": log, "stderr": log, **options}
            process = subprocess.Popen([*self._enter, *become, *command], **options)
        self.processes.append(process)
        return process

    def serve(self, port, *command, user=None):
        """Start a server, and return its ``Popen`` once it listens on ``port``."""
        process = self.start(*command, user=user, start_new_session=True)

        def listening():
            assert process.poll() is None, self.log.read_text()
            return self.run("ss", "-Hltn", f"sport = :{port}")

        until_sync(listening, f"{self.name} listens on {port}", timeout=120, interval=0.1)
        return process

    def add_rule(self, rule, chain="repairable"):
        """Apply an nftables rule to the packets that arrive at this host."""
        self.run("nft", "-f", "-", text=f"add rule ip faults {chain} {rule}")


class Network:
    """Hosts that reach each other by name. The test itself runs on ``app``."""

    def __init__(self):
        self._hosts = []
        self._addresses = map(str, SUBNET.hosts())
        _NAMES.touch()
        _run("mount", "--bind", _NAMES, "/etc/hosts")
        _run("ip", "netns", "add", "switch")
        _run("ip", "-n", "switch", "link", "add", "name", "lan", "up", "type", "bridge")
        _run("ip", "netns", "attach", "app", "1")
        self.app = self._plug_in("app")

    def host(self, name):
        """Add a host."""
        _run("ip", "netns", "add", name)
        return self._plug_in(name)

    def _plug_in(self, name):
        host = Host(name, next(self._addresses))
        cable = f"link add name {name} up master lan type veth peer name eth0 netns {name}"
        _run("ip", "-n", "switch", *cable.split())
        setup = f"address add {host.address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"
        host.run("ip", "-batch", "-", text=setup)
        host.run("nft", "-f", "-", text=_RULES)
        self._hosts.append(host)
        self._publish_names()
        return host

    def _publish_names(self):
        lines = [f"{host.address:15} {host.name}\n" for host in self._hosts]
        with _NAMES.open("r+") as file:  # Truncating it would fail a concurrent lookup.
            file.write("".join(["127.0.0.1 localhost\n", *lines]))

    def drop(self, source, target, percent=100):
        """Lose packets in one direction."""
        share = f"numgen random mod 100 < {percent}" if percent < 100 else ""
        target.add_rule(f"ip saddr {source.address} {share} drop")

    def cut(self, first, second, percent=100):
        """Lose packets in both directions."""
        self.drop(first, second, percent)
        self.drop(second, first, percent)

    def split(self, side, other_side):
        """Cut each host of one list from each host of the other."""
        for first, second in itertools.product(side, other_side):
            self.cut(first, second)

    def forget(self, host, port):
        """Silence the open connections to a port for good, as a restarted gateway does."""
        connections = host.run("ss", "-Htn", "state", "established", f"sport = :{port}")
        clients = {client.address: client for client in self._hosts}
        for line in connections.splitlines():
            address, client_port = line.split()[-1].split(":")
            request = f"ip saddr {address} tcp sport {client_port} tcp dport {port}"
            reply = f"ip saddr {host.address} tcp sport {port} tcp dport {client_port}"
            host.add_rule(f"{request} drop", "lasting")
            clients[address].add_rule(f"{reply} drop", "lasting")

    def forget_idle(self, host, port, seconds):
        """Silence each connection to a port once it has been idle. Call this before connecting."""
        flow = "ip saddr . tcp sport . ip daddr . tcp dport"
        remember = f"update @remembered {{ {flow} timeout {seconds}s }} accept"
        for receiver in self._hosts:
            direction = "tcp dport" if receiver is host else f"ip saddr {host.address} tcp sport"
            for rule in f"tcp flags syn {remember}", f"{flow} @remembered {remember}", "drop":
                receiver.add_rule(f"{direction} {port} {rule}", "lasting")

    def move(self, host):
        """Give a host a new address and silence the old one for good, as a managed failover does."""
        old = host.address
        host.address = next(self._addresses)
        host.run("ip", "address", "add", f"{host.address}/24", "dev", "eth0")
        host.add_rule(f"ip daddr {old} drop", "lasting")
        for receiver in self._hosts:
            receiver.add_rule(f"ip saddr {old} drop", "lasting")
        self._publish_names()

    def repair(self, *hosts):
        """Undo ``drop``, ``cut`` and ``split`` for packets to these hosts, or to all."""
        for host in hosts or self._hosts:
            host.run("nft", "flush chain ip faults repairable")

    def close(self):
        for host in self._hosts:
            for process in host.processes:
                with process:
                    process.kill()
