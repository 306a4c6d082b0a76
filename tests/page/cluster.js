// A cluster on loopback with a secret, and clients that use it.

const { execFile, spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const net = require("node:net");
const os = require("node:os");
const path = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");

const SECRET = "only for this test";
const KEYS = 40000;
const FILL_BATCH = 500;
/** Each node has its own loopback address, so all can have the same ports. */
const NETWORK = `127.${1 + (process.pid % 250)}.${process.env.RINGCACHE_TEST_IO ? 1 : 0}`;
const [CLIENT_PORT, REPLICATION_PORT, HTTP_PORT] = [11311, 12311, 9350];

const host = (at) => `${NETWORK}.${at + 1}`;
const key = (rank) => `${["user", "product", "session", "feed"][rank % 4]}:${(rank * 7919) % 100003}`;

/** Repeats `read` until it returns a true value. Errors count as false. */
async function until(what, read) {
  for (const deadline = Date.now() + 120000; Date.now() < deadline; await sleep(20)) {
    const value = await read().catch(() => false);
    if (value) return value;
  }
  throw new Error(`never: ${what}`);
}

class Cluster {
  processes = [];
  folder = fs.mkdtempSync(path.join(os.tmpdir(), "ringcache-page-"));
  /** A key that clients read more often than all others. */
  hotKey = "config:flags";

  constructor(ringcached, founders) {
    this.ringcached = ringcached;
    this.list = Array.from({ length: founders }, (_, at) => this.address(at));
    fs.writeFileSync(`${this.folder}/secret`, SECRET, { mode: 0o600 });
    process.on("exit", () => {
      this.processes.forEach((node) => node.kill("SIGKILL"));
      fs.rmSync(this.folder, { recursive: true, maxRetries: 5 });
    });
  }

  address = (at) => `${host(at)}:${REPLICATION_PORT}`;
  url = (at) => `http://${host(at)}:${HTTP_PORT}/`;

  /** Starts these nodes, and waits until they are ready. */
  async start(numbers) {
    for (const at of numbers) {
      const flags = {
        "-l": host(at), "-p": CLIENT_PORT, "-t": 1, "-m": 64, "--http": `${host(at)}:${HTTP_PORT}`,
        "--cluster": this.list.join(), "--advertise": this.address(at), "--replication-port": REPLICATION_PORT,
        "--replicas": 1, "--machine": `machine-${at}`, "--zone": `zone-${at % 3}`,
        "--replication-secret": `${this.folder}/secret`,
        "--cluster-dir": `${this.folder}/${at}`, "--admin-socket": `${this.folder}/${at}.socket`,
      };
      if (process.env.RINGCACHE_TEST_IO) flags["--io"] = process.env.RINGCACHE_TEST_IO;
      this.processes[at] = spawn(this.ringcached, Object.entries(flags).flat(), { stdio: ["ignore", "ignore", "inherit"] });
    }
    for (const at of numbers) await until(`node ${at} is ready`, async () => (await fetch(`${this.url(at)}readyz`)).ok);
  }

  /** Starts a node that is not part of the cluster, and waits until it is ready. */
  async startSingle(at, more) {
    const flags = ["-l", host(at), "-p", CLIENT_PORT, "-t", 1, "-m", 64, "--http", `${host(at)}:${HTTP_PORT}`];
    if (process.env.RINGCACHE_TEST_IO) flags.push("--io", process.env.RINGCACHE_TEST_IO);
    flags.push("--admin-socket", `${this.folder}/${at}.socket`, ...more);
    this.processes[at] = spawn(this.ringcached, flags, { stdio: ["ignore", "ignore", "inherit"] });
    await until(`node ${at} is ready`, async () => (await fetch(`${this.url(at)}readyz`)).ok);
    return { host: host(at), port: CLIENT_PORT, url: this.url(at) };
  }

  /** Kills a node, and waits until it has exited: on a busy machine it keeps its ports for seconds. */
  async kill(at) {
    this.processes[at].kill("SIGKILL");
    await once(this.processes[at], "exit");
  }

  /** Runs `ringctl cluster` on the first node. */
  async ringctl(...words) {
    const program = path.join(path.dirname(this.ringcached), "ringctl");
    const all = ["--socket", `${this.folder}/0.socket`, "--json", "cluster", ...words];
    // With the exit codes 4 and 5, `status` reports the health.
    const isVerdict = (error) => words[0] === "status" && [4, 5].includes(error.code);
    const ended = promisify(execFile)(program, all).catch((error) => isVerdict(error) ? error : Promise.reject(error));
    return JSON.parse((await ended).stdout);
  }

  /** Starts clients of the first node that run until the process ends, and fills the cache in `seconds`. */
  async startLoad(seconds) {
    // Each move must last for some seconds, also in a large cluster.
    const value = "x".repeat(250 * this.list.length);
    const set = (rank) => `set ${key(rank)} 0 0 ${value.length}\r\n${value}\r\n`;
    const connect = () => net.connect(CLIENT_PORT, host(0)).setNoDelay().on("error", () => {}).resume();
    const rank = () => Math.floor((2 * KEYS) ** Math.random());
    const read = () => {
      const length = 16 + 4 * Math.sin(Date.now() / 20000);
      return `get ${this.hotKey} ${this.hotKey} ${Array.from({ length }, () => key(rank())).join(" ")}\r\n`;
    };
    const write = () => `set ${this.hotKey} 0 0 1\r\n1\r\n${[1, 2, 3].map(() => set(rank() % KEYS)).join("")}`;
    for (const request of [read, read, write]) {
      const client = connect();
      setInterval(() => client.writableNeedDrain || client.write(request()), 10);
    }
    const filler = connect();
    for (let first = 0; first < KEYS; first += FILL_BATCH) {
      filler.write(Array.from({ length: FILL_BATCH }, (_, at) => set(first + at)).join(""));
      await sleep((1000 * seconds * FILL_BATCH) / KEYS);
    }
    await once(filler.end(), "close");
  }
}

module.exports = { Cluster, KEYS, SECRET, until };
