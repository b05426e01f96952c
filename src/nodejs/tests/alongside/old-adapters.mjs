// The official adapters for the `alongside` tests, and their Redis server.

import { once } from "node:events";
import { after, afterEach } from "node:test";
import { createAdapter as worker } from "@socket.io/cluster-adapter";
import { createAdapter as classic, createShardedAdapter as sharded } from "@socket.io/redis-adapter";
import { createAdapter as streams } from "@socket.io/redis-streams-adapter";
import Redis from "ioredis";
import { createClient } from "redis";
import { startRedis } from "../support/redis.mjs";

export const redis = await startRedis();
/** Cleanup functions, called in reverse order after each test. */
export const closing = [];
after(() => redis?.kill());
afterEach(async () => {
  for (const close of closing.splice(0).reverse()) {
    await close();
  }
});

/** A connected client from the `redis` package. */
export async function node(port = redis.port) {
  const client = createClient({ url: `redis://127.0.0.1:${port}` });
  client.on("error", () => {});
  await client.connect();
  closing.push(() => client.close());
  return client;
}

async function io(port = redis.port) {
  const client = new Redis(port);
  closing.push(() => client.disconnect());
  await once(client, "ready");
  return client;
}

/** For each official adapter, a function that returns the second argument of `alongside`. The Redis ones take an optional port. */
export const KINDS = {
  "@socket.io/redis-adapter": async (port) => classic(await node(port), await node(port)),
  "@socket.io/redis-adapter with ioredis": async (port) =>
    classic(await io(port), await io(port), { publishOnSpecificResponseChannel: true }),
  "@socket.io/redis-adapter, sharded": async (port) => sharded(await node(port), await node(port)),
  "@socket.io/redis-streams-adapter": async (port) => streams(await node(port)),
  "@socket.io/cluster-adapter": () => {
    // This process acts as all workers and as the primary, which relays messages between them.
    process.setMaxListeners(Infinity);
    closing.push(() => process.removeAllListeners("message"));
    process.send = (message) =>
      void setImmediate((copy) => process.emit("message", copy), structuredClone(message));
    return worker();
  },
};
// CI has neither database. To include them, install `@socket.io/postgres-adapter`, `pg`, `@socket.io/mongo-adapter` and `mongodb` with
// `npm install --no-save`, and set these URLs. MongoDB needs a replica set.
const { POSTGRES, MONGO } = process.env;
if (POSTGRES) {
  const { createAdapter } = await import("@socket.io/postgres-adapter");
  const { default: pg } = await import("pg");
  KINDS["@socket.io/postgres-adapter"] = async () => {
    const pool = new pg.Pool({ connectionString: POSTGRES });
    closing.push(() => pool.end());
    await pool.query(
      "CREATE TABLE IF NOT EXISTS socket_io_attachments (id bigserial UNIQUE, created_at timestamptz DEFAULT now(), payload bytea)",
    );
    return createAdapter(pool);
  };
}
if (MONGO) {
  const { createAdapter } = await import("@socket.io/mongo-adapter");
  const { MongoClient } = await import("mongodb");
  KINDS["@socket.io/mongo-adapter"] = async () => {
    const client = await MongoClient.connect(MONGO);
    closing.push(() => client.close());
    return createAdapter(client.db("roomcast").collection("events"));
  };
}
