// The simulated machines of a test. Servers that advertise one IP address are in one failure domain, so each host has its own loopback address.

import { createSocket } from "node:dgram";
import { once } from "node:events";
import { inspect } from "node:util";

/** The addresses are 127.0.0.2 to 127.0.0.254. */
const MAX_HOSTS = 253;
/** The limit for a failure domain. */
const MAX_NAME_BYTES = 253;

export interface Host {
  readonly name: string;
  readonly ip: string;
}

export class Hosts {
  private readonly known = new Map<string, Host>();

  /** Returns the host of this name, which may be new. */
  async open(name: string): Promise<Host> {
    if (
      typeof name !== "string" ||
      !/^[^\p{Cc}\p{Cs}]+$/u.test(name) ||
      Buffer.byteLength(name) > MAX_NAME_BYTES
    ) {
      throw new TypeError(
        `invalid host ${inspect(name)}: expected a name of 1 to ${MAX_NAME_BYTES} bytes, without control characters`,
      );
    }
    if (!this.known.has(name) && this.known.size === MAX_HOSTS) {
      throw new RangeError(`a cluster has at most ${MAX_HOSTS} hosts: use one of the existing names`);
    }
    const host = this.known.get(name) ?? { name, ip: `127.0.0.${this.known.size + 2}` };
    this.known.set(name, host);
    await checkAddress(host);
    return host;
  }

  find(name: string): Host {
    const host = this.known.get(name);
    if (!host) {
      throw new RangeError(
        `there is no host ${inspect(name)}: expected one of ${inspect([...this.known.keys()])}`,
      );
    }
    return host;
  }
}

async function checkAddress({ name, ip }: Host): Promise<void> {
  const socket = createSocket("udp4");
  try {
    await once(socket.bind(0, ip), "listening");
  } catch (cause) {
    if ((cause as NodeJS.ErrnoException).code !== "EADDRNOTAVAIL") {
      throw cause;
    }
    const remedy = `add one for each host, on macOS with \`sudo ifconfig lo0 alias ${ip} up\``;
    throw new Error(
      `the host ${inspect(name)} needs the loopback address ${ip}, which this system lacks: ${remedy}`,
      { cause },
    );
  } finally {
    socket.close();
  }
}
