// Hosts in `roomcast/testing`, and the option `failureDomain`.

import assert from "node:assert/strict";
import { Socket, createSocket } from "node:dgram";
import { once } from "node:events";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Node } from "../../dist/index.js";
import { Cluster } from "../../dist/testing/index.js";
import { serve } from "./testing-chat.mjs";

const INVALID_NAMES = ["", "a\nb", "é".repeat(127)];
const on = (...hosts) => ({ hosts, timeoutMs: 60_000 });

/** Whether the system answers a packet to this address with "port unreachable". */
async function isClosed(address) {
  const [ip, port] = address.split(":");
  const socket = createSocket("udp4");
  socket.connect(Number(port), ip, () => socket.send("?"));
  await once(socket, "connect");
  return Promise.race([once(socket, "error").then(() => true), sleep(100, false)]).finally(() =>
    socket.close(),
  );
}

describe("hosts", { skip: process.platform !== "linux" && "the loopback addresses of Linux" }, () => {
  test("a host is powered off in silence, its clients move, and a restart powers it on", () =>
    Cluster.run(
      3,
      serve,
      async (cluster) => {
        assert.equal(await cluster.add("c"), 3);
        await cluster.converged();
        const options = [0, 1, 2, 3].map((server) => cluster.server(server).options);
        const places = options.map(
          ({ failureDomain, advertise }) => `${failureDomain} ${advertise.split(":")[0]}`,
        );
        assert.deepEqual(places, ["a 127.0.0.2", "a 127.0.0.2", "b 127.0.0.3", "c 127.0.0.4"]);
        const [ann, bob] = [await cluster.client(0), await cluster.client(3)];
        cluster
          .server(0)
          .io.sockets.sockets.forEach((socket) =>
            socket.on("disconnect", () => socket.nsp.emit("last words")),
          );

        await cluster.powerOff("a");
        await cluster.eventually(
          () => ann.socket.connected && cluster.server(2).io.sockets.sockets.has(ann.socket.id),
        );
        for (const server of [0, 1]) {
          assert.throws(() => cluster.url(server), /does not run/);
          assert.equal(await isClosed(options[server].advertise), false);
        }

        await cluster.restart(0);
        assert.equal(cluster.server(0).options.failureDomain, "a");
        await cluster.eventually(() => isClosed(options[1].advertise));
        await cluster.converged();
        (await cluster.client(0)).emit("say", "back", () => {});
        assert.deepEqual(
          [await ann.next("said"), await bob.next("said"), bob.count("last words")],
          ["back", "back", 0],
        );
        assert.match(
          cluster.trace(),
          /s3 +starts on the host c[^]*the host a is powered off[^]*s1 +loses power/,
        );
        assert.doesNotMatch(cluster.trace(), /is leaving/);
      },
      on("a", "a", "b"),
    ));

  test("a power-off ends a server that is shutting down", () =>
    Cluster.run(
      1,
      serve,
      async (cluster) => {
        const { io, options } = cluster.server(0);
        io.httpServer.on("request", (_, response) => response.writeHead(200).write("open"));
        const response = await fetch(`${cluster.url(0)}/events`);
        await Promise.all([cluster.shutDown(0), cluster.powerOff("a"), assert.rejects(response.text())]);
        assert.equal(await isClosed(options.advertise), false);
      },
      on("a"),
    ));

  test("an invalid host or a missing loopback address is an error, and leaves the cluster usable", (t) =>
    Cluster.run(
      1,
      serve,
      async (cluster) => {
        for (const hosts of ["ab", ["a"], null]) {
          await assert.rejects(
            Cluster.start(2, serve, { hosts }),
            /invalid option hosts: expected an array with a name for each of the 2 servers/,
          );
        }
        await assert.rejects(
          Cluster.start(254, serve, { hosts: Array.from({ length: 254 }, (_, host) => `h${host}`) }),
          /at most 253 hosts/,
        );
        await assert.rejects(cluster.powerOff("b"), /there is no host 'b': expected one of \[ 'a' \]/);
        for (const name of [...INVALID_NAMES, 1]) {
          await assert.rejects(cluster.add(name), /invalid host .*: expected a name of 1 to 253 bytes/);
        }
        t.mock.method(
          Socket.prototype,
          "bind",
          function () {
            process.nextTick(() =>
              this.emit("error", Object.assign(new Error("bind"), { code: "EADDRNOTAVAIL" })),
            );
            return this;
          },
          { times: 1 },
        );
        await assert.rejects(
          cluster.add("b"),
          /the host 'b' needs the loopback address 127.0.0.3.*sudo ifconfig lo0 alias 127.0.0.3 up/,
        );
        assert.equal(await cluster.add("a"), 1);
      },
      on("a"),
    ));
});

test("without hosts, servers share one address and get no failure domain", () =>
  Cluster.run(
    1,
    serve,
    async (cluster) => {
      assert.match(cluster.server(0).options.advertise, /^127\.0\.0\.1:/);
      assert.equal("failureDomain" in cluster.server(0).options, false);
      await assert.rejects(cluster.powerOff("a"), /the cluster has no hosts/);
      await assert.rejects(cluster.add("a"), /the cluster has no hosts/);
    },
    { timeoutMs: 60_000 },
  ));

test("an invalid failure domain is refused", () => {
  assert.throws(
    () => new Node({ failureDomain: 1 }),
    /invalid option failureDomain: expected a string, not 1/,
  );
  for (const failureDomain of INVALID_NAMES) {
    assert.throws(() => new Node({ failureDomain }), /1 to 253 bytes/);
  }
});
