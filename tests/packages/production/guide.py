"""Runs the commands of docs/production.md as they are written, on machines with systemd."""

import json
import re
import shutil
import socket
import ssl
import subprocess
import sys
import textwrap
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from machines import ADDRESSES, HOSTS, WORK, Machine, await_that, shell
from pymemcache import Client, HashClient

DOCS = Path(__file__).resolve().parents[3] / "docs"
PAGE = (DOCS / "production.md").read_text()
OLDER, NEWER, BRIDGE = (Path(path).resolve() for path in sys.argv[1:4])
# The operator's computer.
DESK = WORK / "desk"
KEYS = 3000
# Their values exceed the memory of the cluster.
USED_KEYS = 120_000
# The page's values do not fit into a test.
SMALLER = {"--memory 16g": "--memory 400m"}
machines = {}


def blocks(page, title):
    """The commands of a section, and of those after it."""
    section = re.split(rf"\n#+ {title}\n", page)[1]
    return [textwrap.dedent(rest.split("```")[0]) for rest in section.split("```console\n")[1:]]


def follow(title, replacements=None):
    run_block(blocks(PAGE, title)[0], replacements)


def run_block(block, replacements=None):
    """Runs the commands of a block, and compares the lines that the page shows of their outputs."""
    for old, new in {**SMALLER, **(replacements or {})}.items():
        block = block.replace(old, new)
    for step in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
        command, *shown = step.splitlines()
        output = execute(command)
        for line in shown:
            pattern = ".*".join(re.sub(r"\d{2,}", r"\\d+", re.escape(part)) for part in line.split("..."))
            assert re.search(pattern, output), f"{command}: no line {line!r} in\n{output}"


def execute(command):
    if copy := re.fullmatch(r"scp (.*) (\w+):", command):
        machines[copy[2]].receive(*(DESK / file for file in copy[1].split()))
        return ""
    if remote := re.fullmatch(r"ssh (?:-t )?(\w+) '(.*)'", command):
        return machines[remote[1]].run(remote[2])
    return shell(f"PATH={WORK}/programs/usr/bin:$PATH; {command}", cwd=DESK)


def in_parallel(names, action):
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: action(machines[name]), names))


def add_machines(*names):
    machines.update((name, Machine(name)) for name in names)


def await_ready(name="a"):
    machines[name].run("ringctl cluster wait --timeout 150")


def status(name="a"):
    return json.loads(machines[name].run("ringctl --json cluster status", None))


def await_shares(groups):
    """Waits until the cluster has this number of groups, each with its share and a replica."""

    def is_settled():
        shares = [round(16384 / max(group["slots"], 1)) for group in status()["groups"] if group["in_sync"]]
        return shares == [groups] * groups and not status()["handovers"]

    await_that("the slots are spread", is_settled)


def is_drained(name):
    return [node["is_drained"] for node in status()["nodes"] if node["address"].startswith(f"{name}:") and node["is_up"]]


def through_proxy(statement):
    """Runs Python on the application's machine, with pymemcache's defaults."""
    client = "import pymemcache; cache = pymemcache.Client('127.0.0.1')"
    keys = f"keys = [f'row:{{n}}' for n in range({KEYS})]"
    return machines["app"].run(f'/usr/bin/python3 -c "{client}; {keys}; print({statement})"').strip()


def store(value):
    assert through_proxy(f"cache.set_many(dict.fromkeys(keys, '{value}'), noreply=False)") == "[]"


def count(value):
    return int(through_proxy(f"list(cache.get_many(keys).values()).count(b'{value}')"))


def run_application(arguments):
    """Returns the numbers that a function of application.py prints."""
    machines["app"].receive(Path(__file__).with_name("application.py"))
    return [int(number) for number in machines["app"].run(f"/usr/bin/python3 application.py {arguments}").split()]


def accepts_writes(name):
    with socket.create_connection((ADDRESSES[name], 11211), 5) as connection:
        connection.sendall(b"".join(b"set probe:%d 0 0 1\r\nx\r\n" % key for key in range(100)) + b"quit\r\n")
        return connection.makefile("rb").read().count(b"STORED\r\n") == 100


class Prometheus:
    """Has the job of `ringctl setup`, and otherwise its defaults."""

    def __init__(self):
        shutil.copy(DOCS / "monitoring/rules.yml", DESK / "cluster")
        flags = ["--config.file=cluster/prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:9090"]
        self.process = subprocess.Popen(["prometheus", *flags], cwd=DESK, stderr=subprocess.DEVNULL)
        await_that("Prometheus scrapes all nodes", lambda: len(self.query("up == 1")) == 6)

    def query(self, expression):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            reply = opener.open("http://127.0.0.1:9090/api/v1/query?query=" + urllib.request.quote(expression))
        except OSError:
            return []
        return json.load(reply)["data"]["result"]

    def pages(self):
        series = self.query('max_over_time(ALERTS{severity="critical",alertstate="firing"}[1h])')
        return {alert["metric"]["alertname"] for alert in series}


def first_day():
    add_machines("a", "b", "c", "app")
    follow("Seven commands")
    follow("Connect the application")
    store("first")
    assert status()["verdict"]["risk"] == "The cluster survives the loss of any machine."
    login = "--noproxy '*' --silent --fail --cacert cluster/nodes-ca.pem --user me:$(cat cluster/dashboard-password)"
    assert "<html" in execute(f"curl {login} https://a:9150/")
    assert "This node is a:12211" in machines["a"].run("journalctl -u 'ringcached*'")
    for name in ["secret", "dashboard-password"]:
        secret = (DESK / "cluster" / name).read_text().strip()
        assert secret not in machines["a"].run("journalctl; find /etc/ringcache* -type f -perm -o=r | xargs cat")
        assert secret not in machines["app"].run("cat /etc/ringcache/*")


def stale_after(command):
    """The deleted values that remain if a command runs on the application's machine, while that deletes keys."""
    app = machines["app"]
    app.run("rm -f started stop")
    with ThreadPoolExecutor() as pool:
        counts = pool.submit(run_application, "invalidate 30000")
        try:
            await_that("the application runs", (app.root / "root/started").exists)
            app.run(f"sleep 1; old=$(pidof ringcached); {command}; sleep 4; test $(pidof ringcached) != $old")
        finally:
            app.run("touch stop")
    deleted, stale = counts.result()
    print(f"  {command}: {stale} of {deleted} deleted values are read")
    return stale


def proxy_restarts():
    app = machines["app"]
    app.receive(DESK / "newer.deb")
    assert stale_after("apt install -y ./newer.deb") == 0
    for interface in ["epoll", "uring"]:
        app.run(f"sed -i -E 's/--proxy( --io [a-z]+)?/--proxy --io {interface}/' /etc/ringcached.conf")
        assert stale_after("for round in 1 2; do systemctl restart ringcached; sleep 0.3; done") == 0
        app.run("systemctl reset-failed")
    # Each of the four connections can lose the command under way, and the one with which it notices the crash.
    assert stale_after("systemctl kill --signal KILL ringcached") <= 8
    # A stream of commands, thousands of idle connections, and one that never ends its command.
    stale, closed, millis = run_application("crowd 3000")
    print(f"  in a crowd: {stale} stale values, {closed} closed connections, a wait of {millis} ms")
    assert (stale, closed) == (0, 0)
    app.run("sed -i 's/--proxy/--proxy -l 0.0.0.0/' /etc/ringcached.conf; systemctl restart ringcached")
    assert accepts_writes("app")
    app.run("systemctl stop ringcached; ! ss -Htan state established state listening sport 11211 | grep .")
    app.run("systemctl start ringcached")


def restarts():
    prometheus = Prometheus()
    assert "Nothing was changed" in machines["a"].run("ringctl join a.tar")
    for name in "abc":
        follow("Upgrade", {"ssh a": f"ssh {name}", " a:": f" {name}:", "ringcached.deb": "newer.deb"})
    assert count("first") == KEYS
    machines["c"].cut_power()
    await_that("a vote has moved", lambda: "1 of 5 voters" in machines["a"].run("ringctl cluster status", None))
    follow("Rehearse a failure", {"status'": "status || test $? = 4'"})
    await_that("the replicas serve", lambda: count("first") == KEYS)
    machines["c"].boot()
    await_ready()
    machines["b"].shut_down()
    machines["b"].boot()
    await_ready()
    assert count("first") == KEYS
    pids = machines["a"].run("pidof ringcached").split()
    in_parallel("abc", lambda machine: machine.run("systemctl restart ringcached"))
    await_ready()
    assert set(pids).isdisjoint(machines["a"].run("pidof ringcached").split())
    assert count("first") == KEYS
    assert prometheus.pages() == set()
    in_parallel("abc", Machine.cut_power)
    seconds = await_that("the outage pages", lambda: "RingcacheOutage" in prometheus.pages(), 180)
    print(f"  a total outage pages after {seconds:.0f} s")
    prometheus.process.kill()
    return_without("c")


def return_without(missing):
    """Boots two machines, and then the third."""
    present = [name for name in "abc" if name != missing]
    in_parallel(present, Machine.boot)
    seconds = await_that("writes succeed", lambda: accepts_writes(present[0]), 60)
    print(f"  without {missing}, writes succeed after {seconds:.1f} s")
    assert count("first") == 0
    machines[missing].boot()
    await_ready()
    assert count("first") == 0
    store("first")


def shutdowns():
    for order, missing in [("abc", "c"), ("cab", "a")]:
        for name in order:
            machines[name].shut_down()
        return_without(missing)


def growth():
    add_machines("d", "e")
    follow("Replace a machine")
    machines["c"].run("systemctl restart ringcached")
    await_that("c has joined again", lambda: is_drained("c") == [True, True])
    for change, name in [("--replace d typo && ringctl setup --replace typo c", "c"), ("--replace c d", "d")]:
        execute(f"ringctl setup {change}")
        machines[name].receive(DESK / f"cluster/{name}.tar")
        machines[name].run(f"ringctl join {name}.tar")
        assert (is_drained("c"), is_drained("d")) == ([name != "c"] * 2, [name != "d"] * 2)
    machines["c"].run("apt purge -y ringcached")
    assert count("first") == KEYS
    follow("Add a machine")
    assert count("first") == KEYS
    machines.pop("c").destroy()
    add_machines("c")
    machines["d"].cut_power()
    follow("Replace a machine", {"c d": "d c", "d.tar": "c.tar", " d:": " c:", "ssh d": "ssh c", "Machine c": "Machine d"})
    assert count("first") == KEYS
    await_that("it is healthy", lambda: status()["verdict"]["health"] == "healthy")
    assert "Machine d" not in machines["a"].run("ringctl cluster status")


def maintenance():
    follow("Renew the certificates")
    execute("ringctl setup --renew --memory 500m")
    execute("scp cluster/b.tar b:")
    machines["b"].run("echo >>/etc/ringcache/node.pem; cp /etc/ringcache/node.key own.key")
    assert "certificate is not in use" in machines["b"].run("ringctl join b.tar", check=False)
    machines["b"].run("cmp /etc/ringcache/node.key own.key")
    assert machines["b"].run("findmnt -no SIZE /run/ringcache").strip() == "500M"
    assert "is in use" in machines["b"].run("rm /etc/ringcache/node.key; ringctl join b.tar")
    follow("Back up every night")
    machines["a"].run("systemctl start ringcache-backup")
    through_proxy("cache.flush_all(noreply=False)")
    assert count("first") == 0
    follow("Restore a backup", {"DATE": time.strftime("%Y-%m-%d", time.gmtime())})
    assert count("first") == KEYS
    await_shares(4)
    follow("Remove a machine")
    await_shares(3)
    assert count("first") == KEYS
    assert machines["e"].run("find /etc /run /var/lib -maxdepth 4 -name '*ringcache*' ! -path '/run/systemd/*'") == ""
    machines["a"].run("apt remove -y ringcached")
    assert "ringcache" not in machines["a"].run("findmnt; ps -e")


def refusals():
    add_machines("a")
    machine = machines["a"]
    for directory, arguments in [("usual", "a b c"), ("other", "a b c"), ("unknown", "a b nowhere")]:
        execute(f"ringctl setup {arguments} --memory 400m --directory {directory}")
    execute("ringctl setup a b c --memory 900g --directory large")
    machine.receive(DESK / "ringcached.deb")
    shell(f"cp -r usual other unknown large {machine.root}/root", cwd=DESK)
    machine.run("apt install -y ./ringcached.deb; head -c 9000 usual/a.tar >cut.tar")

    def refuses(command, reason):
        state = "find /etc/ringcache* /etc/systemd/system -type f | xargs md5sum; pidof ringcached"
        before = machine.run(state)
        assert reason in machine.run(command, check=False), reason
        assert machine.run(state) == before

    refuses("runuser -u nobody ringctl join usual/a.tar", "only root")
    refuses("ringctl join usual/b.tar", "the bundle is for b, but this is a")
    refuses("ringctl join usual/application.tar", "use a.tar")
    refuses("ringctl join unknown/a.tar", "nowhere does not resolve")
    refuses("ringctl join large/a.tar", "MiB of memory")
    for error in ["-1d", "+3y"]:
        refuses(f"faketime -f {error} ringctl join usual/a.tar", "clock of this machine")
    refuses("ringctl join cut.tar", "damaged")
    refuses("ringctl join --dry-run usual/a.tar && false", "All checks have passed")
    machine.run("systemd-run --unit old memcached -u nobody -p 12212; sleep 1")
    refuses("ringctl join usual/a.tar", "another server has the port 12212")
    machine.run("systemctl stop old; umask 077; ringctl join usual/a.tar")
    assert "waits for b, c" in machine.run("ringctl join usual/a.tar")
    refuses("ringctl join other/a.tar", "another cluster")


def witness():
    """The nodes also have epoll, TLS for clients, and later flash."""
    add_machines("a", "b", "c")
    tls = "-Z -o ssl_chain_cert=/etc/ringcache/node.pem,ssl_key=/etc/ringcache/node.key"
    execute(f"ringctl setup a b --witness c --memory 400m -- --io epoll {tls}")
    for name, machine in machines.items():
        machine.receive(DESK / "ringcached.deb", DESK / f"cluster/{name}.tar")
    in_parallel("abc", lambda machine: machine.run(f"apt install -y ./ringcached.deb; ringctl join {machine.name}.tar"))
    await_ready()
    assert status()["verdict"]["risk"] == "The cluster survives the loss of any machine."
    context = ssl.create_default_context(cafile=DESK / "cluster/nodes-ca.pem")
    rows = {f"row:{number}": b"value" for number in range(KEYS)}
    assert Client("a", tls_context=context).set_many(rows, noreply=False) == []
    execute("ringctl setup --renew")
    for name in "ab":
        for node in "12":
            flash = f"-o ext_path=/var/lib/ringcache/flash-{node}:128m"
            machines[name].run(f"sed -i 's|--keep always|& {flash}|' /etc/ringcached-{node}.conf")
        execute(f"scp cluster/{name}.tar {name}:")
        assert "The new certificate is in use" in machines[name].run(f"ringctl join {name}.tar")
        machines[name].run("systemctl restart ringcached; ls /var/lib/ringcache/flash-{1,2}")
        await_ready()
    assert Client("b", tls_context=context).get_many(list(rows)) == rows


def full_cache():
    """A cache that evicts keeps its hits through the second day."""
    add_machines("a", "b", "c", "d", "e", "app")
    follow("Seven commands")
    follow("Connect the application")
    run_application(f"use {USED_KEYS}")
    before, _ = run_application(f"census {USED_KEYS}")
    assert Client("a").stats()[b"evictions"] > 0

    def check(step):
        await_ready()
        hits, stale = run_application(f"census {USED_KEYS}")
        print(f"  {step}: {hits} of {before} hits, {stale} stale")
        assert hits >= 0.97 * before and stale == 0

    in_parallel("abc", lambda machine: machine.run("systemctl restart ringcached"))
    check("restart everywhere")
    machines["b"].shut_down()
    machines["b"].boot()
    check("reboot")
    follow("Replace a machine")
    check("replace")
    follow("Add a machine")
    await_shares(4)
    check("add")
    run_application(f"use {USED_KEYS}")
    assert "--evict" in machines["a"].run("ringctl cluster retire e", check=False)
    await_shares(4)
    machines["a"].run("ringctl cluster set move-rate 20; timeout -s INT 2 ringctl cluster retire e --evict || test $? = 124")
    follow("Remove a machine", {"retire e": "retire e --evict"})
    await_shares(3)
    assert "too few machines" in machines["a"].run("ringctl cluster retire b", check=False)
    assert run_application(f"census {USED_KEYS}")[1] == 0


def direct_clients():
    """Clients delete keys while all machines restart their nodes, and a machine is replaced."""
    add_machines("a", "b", "c", "d")
    follow("Seven commands", {"--memory 400m": "--memory 400m --client pymemcache"})
    options = {"ignore_exc": True, "retry_attempts": 0, "dead_timeout": 10, "connect_timeout": 0.25, "timeout": 2}
    cache = HashClient(["a", "b", "c"], default_noreply=False, **options)
    keys = [f"row:{number}" for number in range(20_000)]
    cache.set_many(dict.fromkeys(keys, "old"))
    deleted = []
    has_restarted = threading.Event()

    def delete():
        while not has_restarted.wait(0.02):
            deleted.append(keys.pop())
            cache.delete(deleted[-1])

    deleting = threading.Thread(target=delete)
    deleting.start()
    time.sleep(10)
    in_parallel("abc", lambda machine: machine.run("systemctl restart ringcached"))
    await_ready()
    has_restarted.set()
    deleting.join()
    follow("Replace a machine")
    cache = HashClient(["a", "b", "d"])
    stale = len(cache.get_many(deleted))
    print(f"  {stale} of {len(deleted)} deleted values are read")
    # The client loses one command whenever it notices a restart.
    assert stale <= 6
    assert len(cache.get_many(keys)) == len(keys)
    assert status()["settings"]["client-servers"] == "a:11211,b:11211,d:11211"
    add_machines("e")
    follow("Add a machine")
    follow("Remove a machine")
    assert (status()["verdict"]["health"], len(status()["groups"])) == ("healthy", 3)
    assert len(cache.get_many(keys)) == len(keys)


def same_machines():
    """Direct clients keep their list, while the cluster takes the place of memcached."""
    add_machines("a", "b", "c")
    in_parallel("abc", lambda machine: machine.run("sed -i '/^-l/d' /etc/memcached.conf; systemctl enable --now memcached"))
    rows = {f"row:{number}": b"%d" % number for number in range(20_000)}
    time.sleep(1)
    assert HashClient(["a", "b", "c"]).set_many(rows, noreply=False) == []
    setup, copying, switch = blocks((DOCS / "migrating-from-memcached.md").read_text(), "On the same machines and ports")[:3]
    follow("Seven commands", {"$ ringctl setup a b c --memory 400m\n": setup.replace("16g", "400m")})
    run_block(copying, {"migrate": "migrate --once"})
    final, on_machine = switch.split("\n", 1)
    run_block(final)
    execute("scp cluster/a.tar a:")
    assert "another server has the port 11211" in machines["a"].run("ringctl join a.tar", check=False)
    for name in "abc":
        run_block(on_machine, {"a.tar": f"{name}.tar", " a:": f" {name}:", "ssh a": f"ssh {name}"})
    await_shares(3)
    cache = HashClient(["a", "b", "c"])
    assert cache.get_many(list(rows)) == rows
    assert [Client(name).stats()[b"ringcache_forwarded"] for name in "abc"] == [0, 0, 0]


SCENARIOS = {
    "proxies": [first_day, proxy_restarts, restarts, shutdowns, growth, maintenance],
    "refusals": [refusals],
    "witness": [witness],
    "full": [full_cache],
    "direct": [direct_clients],
    "migration": [same_machines],
}


def main():
    (WORK / "hosts").write_text(HOSTS)
    shell(f"mount --bind {WORK}/hosts /etc/hosts; dpkg-deb --extract {OLDER} {WORK}/programs")
    for scenario in sys.argv[4:] or SCENARIOS:
        DESK.mkdir()
        for package, name in [(OLDER, "ringcached"), (NEWER, "newer"), (BRIDGE, "ringcache-bridge")]:
            (DESK / f"{name}.deb").symlink_to(package)
        for step in SCENARIOS[scenario]:
            print(step.__name__.replace("_", " "))
            try:
                step()
            except Exception:
                for machine in filter(Machine.is_running, machines.values()):
                    print(machine.run("ringctl cluster status; :", None))
                    print(machine.run("journalctl --lines 25 --no-hostname -u 'ringcache*'", None))
                raise
        while machines:
            machines.popitem()[1].destroy()
        shutil.rmtree(DESK)


main()
