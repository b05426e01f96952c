// Ports for servers that get their port from a test, or restart. An ephemeral port would not do: the system may give it to another program
// before the server binds it.
//
// A process claims a block of ports by holding the block's first UDP port until it ends, and hands out each of the others once.
// `free_port` in the Python tests claims the same blocks, so no two test processes get the same port.

import { randomInt } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { createServer } from "node:net";

/** All blocks are below the ephemeral range. */
const FIRST_PORT = 10_000;
const BLOCKS = 220;
const BLOCK_PORTS = 100;

let unused = [];

/** The first of `count` consecutive ports that are free for both TCP and UDP. */
export async function stablePort(count = 1) {
  for (;;) {
    if (unused.length < count) {
      unused = await claimBlock();
      continue;
    }
    const ports = unused.splice(0, count);
    if ((await Promise.all(ports.map(isFree))).every(Boolean)) return ports[0];
  }
}

/** Returns the ports of a random block, or none if another process has it. */
async function claimBlock() {
  const first = FIRST_PORT + randomInt(BLOCKS) * BLOCK_PORTS;
  const claim = createSocket("udp4").bind({ port: first, address: "127.0.0.1", exclusive: true }).unref();
  if (await listens(claim)) return Array.from({ length: BLOCK_PORTS - 1 }, (_, index) => first + 1 + index);
  claim.close();
  return [];
}

/** A program outside the tests may have the port, or a server that an earlier test process left behind. */
async function isFree(port) {
  const sockets = [createServer().listen(port), createSocket("udp4").bind(port)];
  const results = await Promise.all(sockets.map(listens));
  await Promise.all(sockets.map((socket) => new Promise((done) => socket.close(done))));
  return results.every(Boolean);
}

async function listens(socket) {
  try {
    await once(socket, "listening");
    return true;
  } catch (error) {
    // Windows reserves some ranges.
    if (error.code !== "EADDRINUSE" && error.code !== "EACCES") throw error;
    return false;
  }
}
