// An imitation of a container host: a network namespace for each instance, a DNS name that lists instances late, and a load balancer that
// trusts an open HTTP port. It needs network, mount and PID namespaces of its own, in which it is root.

import { execFileSync, spawn } from "node:child_process";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import { until } from "../kubernetes/site.mjs";

const GATEWAY = "10.0.0.254";
export const BALANCER = `http://${GATEWAY}:3000`;
/** The most records in a DNS answer, which is less than the number of instances. */
const MAX_RECORDS = 2;
/** The instances that the DNS lists, and those that get connections. */
const listed = new Set();
const balanced = new Set();

const ip = (...commands) => execFileSync("ip", ["-batch", "-"], { input: commands.join("\n") });

export async function startHost() {
  execFileSync("mount", ["-t", "tmpfs", "none", "/run"]);
  // Otherwise the bridge takes the address of an instance's link, which can vanish.
  ip(
    "link set lo up",
    "link add lan up address 02:00:00:00:00:01 type bridge",
    `addr add ${GATEWAY}/24 dev lan`,
  );
  writeFileSync("/run/resolv.conf", `nameserver ${GATEWAY}\n`);
  const dns = createSocket("udp4").bind(53, GATEWAY);
  dns.on("message", (query, { port, address }) => dns.send(answer(query), port, address, () => {}));
  await once(createServer(balance).listen(3000, GATEWAY), "listening");
}

/** Answers for any name, with a random choice of the listed instances. */
function answer(query) {
  const nameEnd = query.indexOf(0, 12);
  const isIpv4 = query.readUInt16BE(nameEnd + 1) === 1;
  const chosen = isIpv4 ? [...listed].sort(() => Math.random() - 0.5).slice(0, MAX_RECORDS) : [];
  const head = Buffer.alloc(12);
  query.copy(head, 0, 0, 2);
  head.writeUInt16BE(listed.size > 0 ? 0x8580 : 0x8583, 2);
  head.writeUInt16BE(1, 4);
  head.writeUInt16BE(chosen.length, 6);
  // A pointer to the name, type A, class IN, no time to live, and four bytes.
  const recordHead = Buffer.from("c00c00010001000000000004", "hex");
  const records = chosen.flatMap(({ address }) => [recordHead, Buffer.from(address.split(".").map(Number))]);
  return Buffer.concat([head, query.subarray(12, nameEnd + 5), ...records]);
}

function balance(client) {
  const instance = [...balanced][Math.floor(Math.random() * balanced.size)];
  if (!instance) return client.destroy();
  const server = connect(3000, instance.address);
  client.on("error", () => server.destroy());
  server.on("error", () => client.destroy());
  client.pipe(server).pipe(client);
}

export class Instance {
  static #count = 0;
  log = "";
  #name;
  #child;
  #exited;

  /** Resolves once the HTTP port is open. The default route leads through an address that no other instance can reach. */
  static async start(command, env) {
    const instance = new Instance();
    const number = ++Instance.#count;
    const name = (instance.#name = `instance${number}`);
    instance.address = `10.0.0.${number}`;
    ip(`netns add ${name}`, `link add ${name} up master lan type veth peer name eth0 netns ${name}`);
    const network = [
      "link set lo up",
      "link set eth0 up mtu 1420",
      `addr add ${instance.address}/24 dev eth0`,
      "link add egress up type veth peer name nowhere",
      "link set nowhere up",
      "addr add 172.18.0.2/16 dev egress",
      "route add default dev egress",
    ];
    execFileSync("ip", ["-netns", name, "-batch", "-"], { input: network.join("\n") });
    const enter = 'mount --bind /run/resolv.conf /etc/resolv.conf && exec "$@"';
    instance.#child = spawn("ip", ["netns", "exec", name, "sh", "-c", enter, "sh", ...command], {
      env: { ...process.env, ...env },
      stdio: ["ignore", "pipe", "pipe"],
      detached: true,
    });
    instance.#exited = once(instance.#child, "exit");
    for (const output of [instance.#child.stdout, instance.#child.stderr]) {
      output.on("data", (text) => (instance.log += text));
    }
    await until(`${name} is healthy`, async () => (await instance.status("/")) === 200, 100, 60_000);
    balanced.add(instance);
    return instance;
  }

  /** The status of a response on the HTTP port, if there is one. */
  status(path) {
    return fetch(`http://${this.address}:3000${path}`).then(
      ({ status }) => status,
      () => undefined,
    );
  }

  list() {
    listed.add(this);
  }

  /** SIGKILL ends all its processes. Its address vanishes at once, and the DNS drops it later. */
  async stop(signal) {
    balanced.delete(this);
    process.kill(signal === "SIGKILL" ? -this.#child.pid : this.#child.pid, signal);
    await this.#exited;
    await sleep(50);
    ip(`link del ${this.#name}`, `netns del ${this.#name}`);
    setTimeout(() => listed.delete(this), 5000);
  }
}
