// `node serve-release.mjs FOLDER TAG` serves a release's files on loopback, and prints the URL that stands for the repository.
//
// Like GitHub, it redirects to an address that has no file name and expires, so a lock file that records that address fails.

import { randomUUID } from "node:crypto";
import { readFileSync, readdirSync } from "node:fs";
import { createServer } from "node:http";
import { join } from "node:path";

const [folder, tag] = process.argv.slice(2);
const names = new Map(
  readdirSync(folder).map((name) => [`/owner/roomcast/releases/download/${tag}/${name}`, name]),
);
/** @type {Map<string, string>} */
const redirects = new Map();

const server = createServer(({ method, url }, response) => {
  if (names.has(url)) {
    const location = `/assets/${randomUUID()}`;
    redirects.set(location, names.get(url));
    response.writeHead(302, { location, "cache-control": "no-cache" }).end();
  } else if (redirects.has(url)) {
    const name = redirects.get(url);
    if (method === "GET") redirects.delete(url);
    response.setHeader("content-type", "application/octet-stream");
    response.setHeader("content-disposition", `attachment; filename=${name}`);
    response.end(readFileSync(join(folder, name)));
  } else {
    response.writeHead(404).end();
  }
});
server.listen(0, "127.0.0.1", () => console.log(`http://127.0.0.1:${server.address().port}/owner/roomcast`));
