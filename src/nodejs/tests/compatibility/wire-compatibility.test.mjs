// Compatibility of the JSON messages between servers: the current version reads those of the released version, and sends the same
// messages, at most with additional fields.
//
// `released/messages.json` has an exchange between two servers, without optional fields. Ann is a client of the second server and reconnects
// to the first one. Bob is a client of the second server, which closes. `released/formats.json` has the other formats. Both change only
// after a release.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { IncomingMessage, createServer } from "node:http";
import { Socket, connect } from "node:net";
import { test } from "node:test";
import { Passing } from "../../dist/forwarding/passing.js";
import { headersWithState, restoreState } from "../../dist/forwarding/request-state.js";
import { ParserPackets } from "../../dist/parsers.js";
import { Reader } from "../../dist/records.js";
import { keyOfName } from "../../dist/workers.js";
import { startServer } from "../cluster.mjs";
import { PARSERS } from "../fixtures/parsers.mjs";

const RECORDED = JSON.parse(readFileSync(new URL("../released/messages.json", import.meta.url)));
const FORMATS = JSON.parse(readFileSync(new URL("../released/formats.json", import.meta.url)));
/** The rooms of the only client in the recorded responses. */
const TYPED_ROOMS = ["ann", 7, "8", "\x02x"];
const RECOVERY = "\0";
const shown = JSON.parse(RECORDED.find(({ ask }) => ask === "Sockets").answer.slice(1));
const ann = JSON.parse(find("take").answer).sessions[0].session;
const bob = JSON.parse(find("inherit").payload).sessions[0].session;
const socket = { id: ann.sid, rooms: ann.rooms.map(String), ...shown };
/** The offsets of the messages "one" to "four". Ann has the first one, and Bob the third one. */
const offsets = RECORDED.flatMap(({ emit }) => emit?.except.at(-1).slice(RECOVERY.length) ?? []);

function find(name) {
  return RECORDED.find(({ names }) => names?.[0] === RECOVERY + name);
}

/** Starts a current server whose only peer is the test. `take` receives each outgoing record, and returns the response to a request. */
async function start(t, take, options = { connectionStateRecovery: { maxDisconnectionDuration: 60_000 } }) {
  const { io } = await startServer([], options);
  t.after(() => io.close());
  const { adapter } = io.of("/");
  const [nothing, reader] = [() => {}, new Reader()];
  adapter.native = {
    ...{
      join: nothing,
      leave: nothing,
      hold: nothing,
      check: nothing,
      close: nothing,
      setClients: () => 0,
      servers: () => 2,
      now: () => 1,
    },
    send: (records) => {
      reader.refill((memory) => records.copy(memory));
      const answer = (id, answer) => {
        const question = adapter.node.questions.get(id);
        if (answer) {
          question.answer({ attachments: [] }, Buffer.from(answer));
        }
        question.end([]);
      };
      const read = (head, payload) => {
        const response = take(head, payload.toString());
        if (head.ask?.[0] > 0) {
          setImmediate(answer, head.ask[0], response);
        }
      };
      while (reader.next(read));
      return [];
    },
  };
  const deliver = ({ emit, payload }) =>
    adapter.deliver({ ...emit, flags: 0, socket: null }, Buffer.from(payload), Infinity);
  return { io, adapter, deliver };
}

/** Asserts that every field that the released version reads is present. Times and transfer batch names only need the same type. */
function assertReadable(value, recorded) {
  if (typeof recorded !== "object" || recorded === null) {
    return assert.equal(value, recorded);
  }
  assert.equal(value.length, recorded.length);
  for (const name of Object.keys(recorded)) {
    if (["age", "at", "start", "left", "from"].includes(name)) {
      assert.equal(typeof value[name], typeof recorded[name]);
    } else {
      assertReadable(value[name], recorded[name]);
    }
  }
}

/** Compares a payload with the recorded one. The message at the offset `had`, which the client already has, may lack its body. */
function assertSame(text, recorded, [name] = [], had) {
  if (name?.length < 2 || !name?.startsWith(RECOVERY)) {
    return assert.equal(text, recorded);
  }
  const [value, expected] = [text, recorded].map((text) => JSON.parse(text));
  if (had) {
    assert.equal(value.entries[0].offset, had);
    [value, expected].forEach(
      (parcel) => (parcel.entries = parcel.entries.filter(({ offset }) => offset !== had)),
    );
  }
  assertReadable(value, expected);
}

/** Recovers a client's session. Returns the session, and the missed messages without their offsets. */
async function restore(adapter, { pid }, offset) {
  const { missed, ...session } = await adapter.recovery.restore(pid, offset);
  return { ...session, missed: missed().map((args) => args.slice(0, -1)) };
}

test("requests from the released version get the same responses", async (t) => {
  let answer;
  let end;
  const { io, adapter, deliver } = await start(t, (head, payload) => {
    if (head.answer) {
      answer = payload;
    } else if (head.end) {
      end();
    }
  });
  io.on("greet", (name, ack) => ack(`hello ${name}`));
  io.on("sum", (one, other, ack) => ack({ sum: one + other }));
  io.on("nothing", (ack) => ack());
  const received = [];
  io.on("tell", (what) => received.push(what));
  const { sockets } = io.of("/");
  sockets.set(ann.sid, { ...shown, id: ann.sid, pid: ann.pid, rooms: new Set(ann.rooms) });
  adapter.addAll(ann.sid, new Set(ann.rooms));

  let restored;
  for (const recorded of RECORDED) {
    const { ask: op, names, payload } = recorded;
    if (recorded.emit) {
      if (sockets.delete(ann.sid)) {
        adapter.delAll(ann.sid);
        adapter.persistSession(ann);
      }
      deliver(recorded);
      continue;
    }
    if (op === "Disconnect") {
      // This command would end the session.
      restored = await restore(adapter, bob, offsets[2]);
    }
    const ended = new Promise((resolve) => (end = resolve));
    const to = { kind: "Native", flags: 2, rooms: [], except: [], socket: null, attachments: [] };
    const request = { op, names, timeout_ms: 5000, to };
    answer = undefined;
    adapter.serve(
      { reply: 1, request, beforeUs: Infinity, wanted: "answer" in recorded },
      Buffer.from(payload),
    );
    await ended;
    if (op === "Sockets") {
      [{ data: answer }] = JSON.parse(answer);
    } else if (names[0] === `${RECOVERY}heir`) {
      answer = answer.replace(adapter.node.serverId(io), JSON.parse(recorded.answer));
    } else if (names[0] === `${RECOVERY}find`) {
      answer = answer.replace(adapter.node.serverId(io), JSON.parse(recorded.answer).server);
    }
    assertSame(answer, recorded.answer, names, names[0] === `${RECOVERY}take` && offsets[0]);
  }
  assert.deepEqual(received, ["all"]);
  assert.deepEqual(restored, { ...bob, missed: [["news", "four"]] });
});

/** Starts a current server that gets the recorded responses, and whose outgoing messages must match the recording. */
async function startRequester(t) {
  const matched = new Set();
  const server = await start(t, ({ emit, ask }, payload) => {
    const names = ask?.[3] ?? [];
    const recorded = RECORDED.find((recorded) =>
      emit
        ? recorded.emit && recorded.payload === payload
        : recorded.ask === ask[2] && recorded.names[0] === names[0],
    );
    // The released version does not respond to unknown requests.
    if (recorded) {
      assertSame(payload, recorded.payload, names);
      assert.deepEqual(names, recorded.names ?? []);
      matched.add(recorded);
    }
    if (emit) {
      const [kind, , rooms, except, attachments] = emit;
      assert.match(except.pop(), /^\0[0-9a-z]+@[\w-]{16}$/);
      assert.deepEqual(
        { kind, rooms, except, attachments },
        { ...recorded.emit, except: recorded.emit.except.slice(0, -1) },
      );
    }
    return recorded?.ask === "Sockets"
      ? JSON.stringify([{ ...socket, server: "b", data: recorded.answer }])
      : recorded?.answer;
  });
  return { ...server, matched };
}

test("the released version is sent the same requests, and its responses are understood", async (t) => {
  const { io, adapter, matched } = await startRequester(t);
  const ask = (...event) =>
    new Promise((resolve) => io.serverSideEmit(...event, (error, answers) => resolve(error ?? answers)));
  assert.deepEqual(
    [await ask("greet", "Ann"), await ask("sum", 1, 2), await ask("nothing")],
    [["hello Ann"], [{ sum: 3 }], [null]],
  );
  const [{ id, rooms, data, handshake }] = await io.fetchSockets();
  assert.deepEqual({ id, rooms: [...rooms], data, handshake }, socket);
  assert.deepEqual(await restore(adapter, ann, offsets[0]), {
    ...ann,
    missed: [["news", "two", Buffer.from("binary")]],
  });
  io.to("lobby").except("quiet").emit("news", "one");
  io.to("lobby").except("quiet").emit("news", "two", Buffer.from("binary"));
  io.serverSideEmit("tell", "all");
  io.in("lobby").disconnectSockets(true);
  adapter.node.outgoing.flush();
  assert.equal(matched.size, 10);
});

test("a closing server hands its sessions over to the released version", async (t) => {
  const { io, adapter, deliver, matched } = await startRequester(t);
  RECORDED.filter(({ emit }) => emit).forEach(deliver);
  adapter.persistSession(bob);
  await io.close();
  assert.deepEqual([...matched], ["heir", "hold", "inherit"].map(find));
});

test("the packets of custom parsers travel in the released envelopes", () => {
  for (const { parser: name, data, kind, attachments, body } of FORMATS.envelopes) {
    const { parser } = PARSERS[name];
    const packets = new ParserPackets(parser, new parser.Encoder(), "/chat");
    const written = packets.encode(data);
    assert.deepEqual(
      [packets.kind, written.attachments, written.body.toString("hex")],
      [kind, attachments, body],
    );
    assert.deepEqual(packets.decode({ body: Buffer.from(body, "hex"), attachments }), data);
  }
});

test("a session is handed over with the offsets of emitters, as released", async (t) => {
  const batches = [];
  const { io, adapter, deliver } = await start(t, ({ ask }, payload) => {
    const names = ask?.[3] ?? [];
    if (names[0] === `${RECOVERY}inherit`) {
      batches.push(JSON.parse(payload));
    }
    return RECORDED.find((recorded) => recorded.names?.[0] === names[0])?.answer;
  });
  deliver(FORMATS.emitted);
  adapter.persistSession(bob);
  await io.close();
  const offsetsOf = ({ entries, sessions }) => [
    entries.map(({ offset }) => offset),
    sessions.map(({ emitters }) => emitters),
  ];
  assert.deepEqual(batches.map(offsetsOf), [offsetsOf(FORMATS.inherit)]);
});

test("a session from the released version does not get a message that an emitter sends again", async (t) => {
  const { adapter } = await start(t, () => {});
  const { sessions } = adapter.recovery;
  // The log of the previous server no longer has the message.
  sessions.unpack({ ...FORMATS.inherit, entries: [] });
  assert.deepEqual(sessions.clientsWith(FORMATS.emitted.emit.except[0].slice(RECOVERY.length)), [bob.sid]);
});

test("the types of rooms are sent and requested as released", async (t) => {
  const { leave, queries } = FORMATS;
  const sent = [];
  const { io, adapter } = await start(t, ({ ask }) => {
    const [, , op, names, { flags, rooms, except }] = ask;
    const answer = queries.find((query) => query.op === op)?.answer;
    sent.push({ op, names, flags, rooms, except, ...(answer && { answer }) });
    return JSON.stringify(answer);
  });
  io.in([7, "8"]).except("7").socketsLeave(9);
  assert.deepEqual([...(await adapter.allRooms())], TYPED_ROOMS);
  assert.deepEqual([...(await io.fetchSockets())[0].rooms], TYPED_ROOMS);
  assert.deepEqual(sent, [leave, ...queries]);
});

test("released requests list and select rooms by their types", async (t) => {
  let answer;
  let end;
  const take = (head, payload) => {
    if (head.answer) {
      answer = JSON.parse(payload.replace(adapter.node.serverId(io), "b"));
    } else if (head.end) {
      end(answer);
    }
  };
  // Without recovery, whose timer would look for the stand-ins below after their removal.
  const { io, adapter } = await start(t, take, {});
  const serve = ({ op, names, flags, rooms, except }) =>
    new Promise((resolve) => {
      end = resolve;
      const to = { kind: "Native", flags, rooms, except, socket: null, attachments: [] };
      const request = { op, names, timeout_ms: 5000, to };
      adapter.serve({ reply: 1, request, beforeUs: Infinity, wanted: true }, Buffer.alloc(0));
    });
  const { sockets } = io.of("/");
  const left = [];
  const add = (...rooms) => {
    const [id] = rooms;
    sockets.set(id, {
      id,
      data: {},
      handshake: {},
      rooms: new Set(rooms),
      leave: (room) => left.push([id, room]),
    });
    adapter.addAll(id, new Set(rooms));
  };
  try {
    add(...TYPED_ROOMS);
    for (const query of FORMATS.queries) {
      assertReadable(await serve(query), query.answer);
    }
    add("excepted", 7, "7", 9, "9");
    add("unselected", 8, 9, "9");
    await serve(FORMATS.leave);
    assert.deepEqual(left, [["ann", 9]]);
  } finally {
    // The server cannot close these stand-ins.
    sockets.clear();
  }
});

test("named workers meet under the released key", () => {
  assert.equal(keyOfName("chat"), FORMATS.namedWorkerKey);
});

test("a standby is requested as released", async (t) => {
  const sent = [];
  const { adapter } = await start(t, ({ ask }, payload) => {
    const [, , op, names] = ask;
    const { answer } = FORMATS.standby[sent.length] ?? {};
    sent.push({ op, names, payload, answer });
    return answer;
  });
  const { succession } = adapter.recovery.shared;
  const isLeaving = t.mock.method(succession.host, "isLeaving", () => true);
  const standby = await succession.requestStandby(
    "/chat",
    async () => ["announced"],
    performance.now() + 5000,
  );
  isLeaving.mock.restore();
  assert.deepEqual(sent, FORMATS.standby);
  assert.equal(standby, JSON.parse(sent[1].answer));
});

test("released requests open a standby", async (t) => {
  let answer;
  let end;
  const { io, adapter } = await start(t, (head, payload) => {
    if (head.answer) {
      answer = JSON.parse(payload);
    } else if (head.end) {
      end(answer);
    }
  });
  const serve = ({ op, names, payload }) =>
    new Promise((resolve) => {
      end = resolve;
      const to = { kind: "Native", flags: 2, rooms: [], except: [], socket: null, attachments: [] };
      const request = { op, names, timeout_ms: 5000, to };
      adapter.serve({ reply: 1, request, beforeUs: Infinity, wanted: true }, Buffer.from(payload));
    });
  const [search, open] = FORMATS.standby;
  assert.equal(await serve(search), adapter.node.serverId(io));
  assert.equal(
    await serve(open),
    adapter.recovery.shared.standbys.entries.get("/chat").standby.host.serverId,
  );
});

class User {
  name = "Ann";
}

/** One value for each kind of snapshot, as middleware could attach them to a request. */
const ATTACHED = {
  plain: { text: "grün", count: 7, isSet: true, none: null, unset: undefined },
  scalars: [new Date(1000), NaN, 7n, Buffer.from("binary")],
  collections: [new Set([1]), new Map([["one", 1]])],
  user: new User(),
  log: console.log,
};

test("the state of a forwarded request is written as released", () => {
  const { header, socket, state } = FORMATS.requestState;
  const req = Object.assign(new IncomingMessage(new Socket()), ATTACHED, {
    rawHeaders: ["Cookie", "a=1"],
    headers: { "x-user": "Ann" },
    socket: {
      ...socket,
      getProtocol: () => state.tls.protocol,
      getCipher: () => state.tls.cipher,
      getPeerCertificate: () => ({ raw: Buffer.from("certificate") }),
    },
  });
  const [name, text] = headersWithState(req).slice(-2);
  assert.equal(name, header);
  assertReadable(JSON.parse(Buffer.from(text, "base64")), { ...state, socket });
});

test("the state of a request from the released version is restored", () => {
  const { header, socket, state } = FORMATS.requestState;
  const req = new IncomingMessage(new Socket());
  req.headers = {
    cookie: "a=1",
    [header]: Buffer.from(JSON.stringify({ ...state, socket })).toString("base64"),
  };
  assert.ok(restoreState(req, { user: new User(), log: console.log }));
  const pick = (from, model) => Object.fromEntries(Object.keys(model).map((name) => [name, from[name]]));
  assert.deepEqual(req.headers, { "x-user": "Ann" });
  assert.deepEqual(pick(req, ATTACHED), ATTACHED);
  assert.deepEqual(pick(req.socket, socket), socket);
  assert.deepEqual(
    [req.socket.getProtocol(), req.socket.getCipher()],
    [state.tls.protocol, state.tls.cipher],
  );
});

test("a passed WebSocket is described as released", { skip: process.platform !== "linux" }, async (t) => {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const client = connect(server.address().port, "127.0.0.1");
  client.write("GET /socket.io/ HTTP/1.1\r\nHost: chat\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n");
  const [req, socket] = await once(server, "upgrade");
  t.after(() => {
    client.destroy();
    socket.destroy();
    server.close();
  });
  const pass = t.mock.fn(() => false);
  new Passing({ pass }).pass(req, socket, Buffer.from("early"), "ann");
  const [, port, , text] = pass.mock.calls[0].arguments;
  const request = JSON.parse(text);
  const { passed } = FORMATS;
  assert.equal(port, passed.port.replace("PORT", server.address().port));
  // The tests above check the value of the last header, which is the request's state.
  request.rawHeaders.pop();
  assertReadable(request, { ...passed, port, remotePort: client.localPort });
});

test("an interrupted session is handed over as released", async (t) => {
  const batches = [];
  const { io, adapter } = await start(t, ({ ask }, payload) => {
    const names = ask?.[3] ?? [];
    if (names[0] === `${RECOVERY}inherit`) {
      batches.push(JSON.parse(payload));
    }
    return RECORDED.find((recorded) => recorded.names?.[0] === names[0])?.answer;
  });
  t.mock.method(adapter.recovery.sessions.host, "isInterrupted", () => true);
  adapter.persistSession(bob);
  await io.close();
  assertReadable(batches, [FORMATS.interrupted]);
});

test("an interrupted session from the released version is stored as interrupted", async (t) => {
  const { adapter } = await start(t, () => {});
  const { sessions } = adapter.recovery;
  sessions.unpack(FORMATS.interrupted);
  assert.equal(sessions.find(bob.pid).isInterrupted, true);
});
