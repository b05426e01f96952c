// A round-robin load balancer without sticky sessions: each request of a client goes to the next server.

import { once } from "node:events";
import { createServer, request } from "node:http";
import { request as requestTls } from "node:https";
import { pipeline } from "node:stream";

/** The source address of upstream connections. It differs from the servers' address if the system has several loopback addresses. */
export const ADDRESS = process.platform === "linux" ? "127.0.0.9" : "127.0.0.1";

/** Starts a load balancer and returns its URL. `urls` may change later. Without `takesWebSockets`, upgrades get no response. */
export async function balance(urls, takesWebSockets = true) {
  let next = 0;
  const forward = ({ method, url, rawHeaders }) => {
    const to = new URL(url, urls[next++ % urls.length]);
    const options = {
      method,
      headers: rawHeaders,
      localAddress: ADDRESS,
      agent: false,
      rejectUnauthorized: false,
    };
    return (to.protocol === "https:" ? requestTls : request)(to, options);
  };
  const server = createServer((req, res) => {
    const upstream = forward(req);
    upstream.on("response", (response) => {
      res.writeHead(response.statusCode, response.rawHeaders);
      pipeline(response, res, () => {});
    });
    upstream.on("error", () => res.destroy());
    res.on("close", () => upstream.destroy());
    req.pipe(upstream);
  });
  server.on("upgrade", (req, socket) => {
    if (!takesWebSockets) {
      // Longer than the clients' timeout. A client that gives up earlier still waits for the connection to close.
      setTimeout(() => socket.destroy(), 5000).unref();
      return;
    }
    const upstream = forward(req);
    upstream.on("upgrade", (response, upstreamSocket, head) => {
      const headers = response.rawHeaders.map((text, index) => text + (index % 2 ? "\r\n" : ": ")).join("");
      socket.write(`HTTP/1.1 101 Switching Protocols\r\n${headers}\r\n`);
      socket.write(head);
      pipeline(socket, upstreamSocket, () => {});
      pipeline(upstreamSocket, socket, () => {});
    });
    upstream.on("response", () => socket.destroy());
    [upstream, socket].forEach((end) => end.on("error", () => socket.destroy()));
    upstream.end();
  });
  server.listen(0, "127.0.0.1").unref();
  await once(server, "listening");
  return `http://127.0.0.1:${server.address().port}`;
}
