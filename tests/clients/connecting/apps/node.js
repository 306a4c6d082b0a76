const { readFileSync } = require("node:fs");
const { createInterface } = require("node:readline");

const snippet = readFileSync(process.argv[2], "utf8");
const cache = new Function("Memcached", `${snippet}; return cache;`)(require("memcached"));

createInterface({ input: process.stdin })
  .on("line", (line) => {
    const [verb, key, value] = line.split(" ");
    const reply = (_error, result) => console.log(typeof result === "string" ? result : "-");
    if (verb === "set") {
      cache.set(key, value, 0, reply);
    } else {
      cache[verb](key, reply);
    }
  })
  .on("close", () => cache.end());
