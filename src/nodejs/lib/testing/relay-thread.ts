// Relays the packets between the servers of a test, and applies the fault rules. The servers know each other only by the relay's ports.
//
// It runs in its own thread, because `createAdapter` blocks the event loop while its server bootstraps.

import { type Socket, createSocket } from "node:dgram";
import { once } from "node:events";
import { parentPort } from "node:worker_threads";
import type { Command, Ports, Rule } from "./relay";
import { setTimeout } from "../timers";

const LOOPBACK = "127.0.0.1";

/** A running server: the socket at which the others reach it, and the port on which it listens. */
const servers = new Map<number, { outside: Socket; inside: number }>();
/** The sockets of the hosts that are powered off, by IP address. They stay open, because the system would answer for a closed port. */
const silent = new Map<string, Socket[]>();
/** By `"from to"`. */
const rules = new Map<string, Rule>();

async function bind(ip: string): Promise<Socket> {
  const socket = createSocket({ type: "udp4", recvBufferSize: 1 << 20 }).bind(0, ip);
  await once(socket, "listening");
  // A packet that cannot be sent is lost, as in any network.
  return socket.on("error", () => {});
}

function relay(packet: Buffer, fromPort: number, to: number): void {
  const [from, source] = [...servers].find(([, { inside }]) => inside === fromPort) ?? [];
  const { cut = false, loss = 0, delayMs = 0 } = rules.get(`${from} ${to}`) ?? {};
  if (from === undefined || cut || Math.random() < loss) {
    return;
  }
  const send = (): void => {
    const target = servers.get(to);
    if (source && target && servers.get(from) === source) {
      source.outside.send(packet, target.inside, LOOPBACK);
    }
  };
  if (delayMs > 0) {
    setTimeout(send, delayMs);
  } else {
    send();
  }
}

function powerOff(ip: string): void {
  for (const [server, { outside }] of servers) {
    if (outside.address().address === ip) {
      servers.delete(server);
      silent.set(ip, [...(silent.get(ip) ?? []), outside.removeAllListeners("message")]);
    }
  }
}

/** As after a reboot, the ports of the host's earlier servers are closed. */
function powerOn(ip: string): void {
  silent.get(ip)?.forEach((socket) => socket.close());
  silent.delete(ip);
}

async function execute(command: Command): Promise<Ports | undefined> {
  switch (command.type) {
    case "open": {
      const [outside, free] = [await bind(command.ip), await bind(LOOPBACK)];
      powerOn(command.ip);
      const inside = free.address().port;
      await new Promise<void>((resolve) => free.close(resolve));
      servers.set(command.server, { outside, inside });
      outside.on("message", (packet, { port }) => relay(packet, port, command.server));
      return { inside, outside: outside.address().port };
    }
    case "close":
      // The closed port is how the others learn that the process has ended.
      servers.get(command.server)?.outside.close();
      servers.delete(command.server);
      return undefined;
    case "powerOff":
      powerOff(command.ip);
      return undefined;
    case "rule":
      command.paths.forEach(([from, to]) =>
        rules.set(`${from} ${to}`, { ...(command.adds && rules.get(`${from} ${to}`)), ...command.rule }),
      );
      return undefined;
    case "heal":
      rules.clear();
      return undefined;
  }
}

let last: Promise<unknown> = Promise.resolve();
parentPort?.on("message", (command: Command) => {
  last = last.then(async () => parentPort?.postMessage(await execute(command)));
});
