// Helpers for the tests of batched writes.

/** The `auth` of a new client that speaks version 2 of the replay protocol. */
export const REPLAY_AUTH = { roomcast: { v: 2, was: [], tickets: [], groups: [] } };

/** Resolves in the same turn of the event loop, after the completed writes have made their transports ready. */
export function nextTick() {
  return new Promise((resolve) => process.nextTick(resolve));
}

/** The TCP connection of a socket. While it is corked, the client is stalled. */
export function streamOf(socket) {
  return socket.conn.transport.socket._socket;
}

/** Counts the deliveries on each path from now on, without the delay of the metric. */
export function countPaths({ node: { writes } }) {
  const paths = { batched: 0, single: 0 };
  const count = writes.count.bind(writes);
  writes.count = (batched, single) => {
    paths.batched += batched;
    paths.single += single;
    count(batched, single);
  };
  return paths;
}

/** Delivers an event as if it arrived from another server at this moment. */
export function deliverRemote(nsp, rooms, event, flags = 0) {
  readTogether([{ nsp, rooms, event, flags }]);
}

/** The same for messages that are read in one go. */
export function readTogether(messages) {
  const deliver = ({ nsp: { adapter }, rooms, except = [], event, flags = 0 }) => {
    const { body, attachments } = adapter.packets.encode(event);
    adapter.deliver(
      { kind: adapter.packets.kind, flags, rooms, except, socket: null, attachments },
      body,
      Infinity,
    );
  };
  messages[0].nsp.adapter.node.incoming.dispatchDeferred(() => messages.forEach(deliver));
}
