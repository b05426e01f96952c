// Loads Socket.IO as a later version might be: with one private member renamed.

import assert from "node:assert/strict";
import Module, { createRequire } from "node:module";
import { sep } from "node:path";
import { fileURLToPath } from "node:url";

const require = createRequire(import.meta.url);
const DIST = fileURLToPath(new URL("../../dist/", import.meta.url));

/** The start of the paths that define each owner. */
export const FILES = {
  Server: "socket.io/dist/index",
  Namespace: "socket.io/dist/namespace",
  Socket: "socket.io/dist/socket",
  Client: "socket.io/dist/client",
  BroadcastOperator: "socket.io/dist/broadcast-operator",
  Adapter: "socket.io-adapter/dist/in-memory-adapter",
  Decoder: "socket.io-parser/build/cjs/index",
  Engine: "engine.io/build/server",
  Request: "engine.io/build/server",
  Connection: "engine.io/build/socket",
  Transport: "engine.io/build/transport",
  PollingTransport: "engine.io/build/transports/polling",
  WebSocketTransport: "engine.io/build/transports/websocket",
  WebSocket: "ws/lib/websocket",
};

/** Returns the exports of Socket.IO and roomcast. A bundled copy is in no module cache. */
export function loadRenamed(member, { isBundled = false } = {}) {
  const [owner, name] = member.split(".");
  const isIn = (file, path) => file.replaceAll(sep, "/").includes(`node_modules/${path}`);
  const library = FILES[owner].split("/")[0];
  // The base class of roomcast's adapter, or its parser, has the name too.
  const isShared = library.startsWith("socket.io-") || name === "notifyOutgoingListeners";
  const packages = [
    "socket.io",
    library,
    ...(library === "ws" ? ["engine.io"] : []),
    ...(isShared ? ["socket.io-adapter"] : []),
  ];
  const isAffected = (file) => packages.some((each) => isIn(file, `${each}/`));
  const isReloaded = (file) => isAffected(file) || (isShared && file.startsWith(DIST));
  const forget = () =>
    Object.keys(require.cache)
      .filter(isReloaded)
      .forEach((file) => delete require.cache[file]);
  // A common word is renamed only in its own class.
  const isUnique = /[_A-Z]|discard/.test(name);
  const pattern = new RegExp(
    isUnique ? `\\b${name}\\b` : `(?<=this\\.)${name}\\b|(?<=^ {4})${name}(?=\\()`,
    "gm",
  );

  const cached = { ...require.cache };
  const compile = Module.prototype._compile;
  let isRenamed = false;
  Module.prototype._compile = function (code, file, ...rest) {
    const isOwner = isIn(file, FILES[owner]);
    const renamed = isOwner || (isUnique && isAffected(file)) ? code.replace(pattern, `${name}2`) : code;
    isRenamed ||= isOwner && renamed !== code;
    return compile.call(this, renamed, file, ...rest);
  };
  try {
    forget();
    const loaded = { ...require("socket.io"), ...require("../../dist/index.js") };
    assert.ok(isRenamed, `${library} has no ${member}`);
    if (isBundled) forget();
    return { ...loaded, unload: () => (forget(), Object.assign(require.cache, cached)) };
  } finally {
    Module.prototype._compile = compile;
  }
}
