"""Run the commands of deploy/machines.md under the real systemd.

On Debian, install `systemd-container`, `debootstrap` and `nftables`, and put micromamba on the
PATH. Then run these commands as root. The first is needed only once.

    deploy/tests/create_machine_root.sh .run/machine
    MACHINE_ROOT=.run/machine ./scripts/test.sh --full deploy/tests/test_machines.py
"""

import os
import re
import shutil
from pathlib import Path

import pytest

from deploy.tests.installed import SERVICES
from deploy.tests.machines import booted_machines
from nodekit import PYTHON_VERSION
from scripts.tests.manual_pages import shell_commands, shell_lines

pytestmark = [
    pytest.mark.full,
    pytest.mark.timeout(1200),  # The first test of a service includes four installations.
    pytest.mark.skipif(not os.environ.get("MACHINE_ROOT"), reason="set MACHINE_ROOT to run this"),
]

NOT_NEEDED = shutil.ignore_patterns(".*", "__pycache__", "data", "tests", "build", "*.egg-info")
# A command that stores the word in $1, and one whose output then contains that word.
ROUND_TRIPS = {
    "lock-manager": (
        'curl -fsSL --location-trusted --retry 20 --retry-all-errors --cacert "$LOCK_MANAGER_CA" '
        '--oauth2-bearer "$LOCK_MANAGER_TOKEN" https://host2:8000/acquire --json '
        """'{"lock_name": "'$1'", "lock_type": "exclusive", "client_id": "ops"}'""",
        "lock-manager locks",
    ),
    "message-queue": ("message-queue send $1 body", "message-queue queues"),
    "mesi-cache": ("mesi-cache set $1 $1", "mesi-cache get $1"),
    "secure-store": ("secure-store set $1 $1", "secure-store get $1"),
}


class Site:
    """One service on three machines. The operator works on the fourth."""

    def __init__(self, command, machines):
        self.command, self.machines, self.desk = command, machines[:3], machines[3]
        self.is_store = command == "secure-store"
        self.ids = ["a", "b", "witness"] if self.is_store else ["node1", "node2", "node3"]
        self.units = [f"{command}{'-' if id_ == 'witness' else '@'}{id_}" for id_ in self.ids]
        self.source = SERVICES[command].name

    def follow(self, commands):
        """Run the manual's commands, with the substitutions of its table."""
        script = "\n".join(command for command, _ in commands)
        script = script.replace("message-queue", self.command).replace("queue-py", self.source)
        return self.operate(re.sub(r"node([123])", lambda m: self.ids[int(m[1]) - 1], script))

    def operate(self, script):
        variables = """eval "$(grep -s '^ *export ' setup/README.txt)" """
        return self.desk.run(f"cd work; PATH=~/env/bin:$PATH; {variables}\n{script}", user="ops")

    def wait_healthy(self):
        for machine, unit in zip(self.machines, self.units, strict=True):
            machine.until(f"systemctl show -P StatusText {unit} | grep -x ready")
        condition = f"{self.command} status --safe_to_stop {self.ids[0]}"
        self.operate(f"until {condition}; do [ $SECONDS -lt 120 ]; sleep 1; done")

    def write(self, word):
        self.operate(f"set -- {word}; {ROUND_TRIPS[self.command][0]}")

    def contains(self, word):
        return word in self.operate(f"set -- {word}; {ROUND_TRIPS[self.command][1]}")

    def show(self, index, name):
        return self.machines[index].run(f"systemctl show -P {name} {self.units[index]}")


@pytest.fixture(scope="module", params=SERVICES)
def installed_site(request, tmp_path_factory):
    image = Path(os.environ["MACHINE_ROOT"]).resolve()
    with booted_machines(image, tmp_path_factory.mktemp("machines")) as machines:
        site = Site(request.param, machines)
        source = site.desk.root / "home/ops/work" / site.source
        shutil.copytree(SERVICES[site.command], source, ignore=NOT_NEEDED)
        site.desk.run("chown -R ops: /home/ops")
        for machine in machines:
            machine.run("\n".join(shell_lines("deploy/machines.md", "Install Python")), user="ops")
        site.operate(f"python{PYTHON_VERSION} -m venv ~/env")
        site.operate(f"~/env/bin/pip install -q ./{site.source}")
        site.follow(shell_commands("deploy/machines.md", "Set up a cluster"))
        site.write("first")
        yield site


@pytest.fixture
def site(installed_site):
    """Yield the healthy cluster, which must be healthy and have its data after the test too."""
    installed_site.wait_healthy()
    yield installed_site
    installed_site.wait_healthy()
    assert installed_site.contains("first")


def test_units_are_confined_and_secrets_are_private(site):
    for machine, unit in zip(site.machines, site.units, strict=True):
        machine.run(f"systemd-analyze security --threshold=29 {unit}")
        directories = f"/etc/{site.command} /var/lib/{site.command}*"
        assert not machine.run(f"find {directories} -type f -readable", user="ops", exit_code=1)
        assert not re.search("Traceback|ERROR|not permitted", machine.run(f"journalctl -u {unit}"))


def test_killed_node_is_restarted(site):
    pid = site.show(0, "MainPID")
    site.machines[0].run(f"kill -KILL {pid}")
    site.machines[0].until(f"systemctl show -P MainPID {site.units[0]} | grep -vxE '0|{pid}'")


def test_python_is_changed(site):
    commands = shell_commands("deploy/machines.md", "Change a node's Python")
    pid = site.show(0, "MainPID")
    with pytest.raises(AssertionError, match="command not found"):
        site.follow(commands[-1:])  # The new environment does not exist yet.
    assert site.show(0, "MainPID") == pid
    site.follow(commands)
    command_line = site.machines[0].run(f"cat /proc/{site.show(0, 'MainPID')}/cmdline")
    assert command_line.startswith(f"/opt/{site.command}-{PYTHON_VERSION}/bin/python")


def test_installer_rejects_the_python_of_debian(site):
    site.operate(f"scp -rp setup/{site.ids[0]} {site.source} host4:")
    install = f"sh ~ops/{site.ids[0]}/install.sh ~ops/{site.source} 2>&1"
    assert '"Install Python"' in site.desk.run(f"PYTHON=python3 {install}", exit_code=2)
    site.desk.run(f"python3 -m venv /opt/{site.command}")
    assert '"Change a node\'s Python"' in site.desk.run(install, exit_code=2)
    site.desk.run(f"rm -r /opt/{site.command} ~ops/{site.ids[0]} ~ops/{site.source}")


def test_upgrade_and_changed_file(site):
    pid = site.show(0, "MainPID")
    site.follow(shell_commands("deploy/machines.md", "Restart or upgrade a node"))
    assert site.show(0, "MainPID") != pid
    site.machines[0].run("curl -fsk https://host1:8000/healthz")  # `restart` has waited for this.
    site.follow(shell_commands("deploy/machines.md", "Change a node's files"))
    site.machines[0].until(f"journalctl -u {site.units[0]} | grep 'reloaded the tokens'")


@pytest.mark.parametrize("index", [0, 2])
def test_missing_volume_fails_the_start_even_after_another_install(site, index):
    machine, unit, node = site.machines[index], site.units[index], site.ids[index]
    data = f"/var/lib/{unit.replace('@', '/')}"
    machine.run(f"systemctl stop {unit}; mv {data} {data}.away")
    machine.run(f"systemctl start {unit}", exit_code=1)
    assert (site.show(index, "ActiveState"), site.show(index, "ExecMainStatus")) == ("failed", "2")
    site.operate(f"scp -rp setup/{node} {machine.name}:")
    machine.run(f"sh ~ops/{node}/install.sh", exit_code=1)
    machine.run(f"mv -T {data}.away {data}; sh ~ops/{node}/install.sh")


def test_disk_is_replaced(site):
    data = f"/var/lib/{site.command}/{site.ids[0]}"
    site.machines[0].run(f"systemctl stop {site.units[0]}; rm -r {data}; mkdir {data}")
    site.machines[0].run(f"mkdir -m 700 {data}/lost+found")
    site.follow(shell_commands("docs/data-directories.md", "Replace a disk under systemd"))


def test_store_can_replace_its_master_key_but_no_other_file(site):
    if not site.is_store:
        pytest.skip("only the store has a master key")
    site.operate("secure-store key rotate --master --url https://host1:8000")
    machine, directory = site.machines[0], "/etc/secure-store/a"
    machine.run(f"rm {directory}/master.key.old; systemctl restart {site.units[0]}")
    machine.run(f"/sbin/runuser -u secure-store -- rm -f {directory}/tokens.json", exit_code=1)


def test_installer_rejects_another_cluster(site):
    site.operate(f"{site.command} init host1 host2 host3 --out other; scp -rp other host1:")
    checksums = f"find /etc/{site.command} -type f | sort | xargs sha256sum"
    before = site.machines[0].run(checksums)
    site.machines[0].run(f"sh ~ops/other/{site.ids[0]}/install.sh", exit_code=2)
    assert site.machines[0].run(checksums) == before


def test_reboot_of_all_machines_with_a_late_address_and_a_late_name(site):
    first, second, third = site.machines
    for machine, host in ((first, "10.0.0.1"), (second, "host2")):
        machine.run(f"sed -i 's/_ADDR=0.0.0.0/_ADDR={host}/' /etc/{site.command}/*.env")
    second.run("sed -i.complete /host2/d /etc/hosts")
    site.write("latest")
    first.cut_power()
    second.cut_power()
    third.shut_down()
    first.namespace.ip("address del 10.0.0.1/24 dev eth0")
    for machine in site.machines:
        machine.power_on()
    for machine in site.machines:
        machine.wait_for_boot()
    assert site.show(2, "ActiveState") == "active"  # It does not wait for its peers.
    first.run(f"systemctl restart {site.units[0]}", exit_code=1)
    first.namespace.ip("address add 10.0.0.1/24 dev eth0")
    second.run("cp /etc/hosts.complete /etc/hosts")
    site.wait_healthy()
    assert site.contains("latest")


def test_machine_is_added_and_removed(site):
    if site.is_store:
        pytest.skip("a pair has no further members")
    site.follow(shell_commands("deploy/machines.md", "Add a machine"))
    assert "host4:8000" in site.operate(f"{site.command} members list")
    site.follow(shell_commands("deploy/machines.md", "Remove a machine"))
    assert "host4:8000" not in site.operate(f"{site.command} members list")
