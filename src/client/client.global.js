"use strict";
(() => {
  // lib/client/cursor.ts
  var OFFSET = /^([\w-]{8})\.(\d{1,20})$/;
  var MAX_ORIGINS = 4096;
  var MAX_RECENT_OFFSETS = 16384;
  var RETENTION_MS = 6e5;
  var FIRST_STAMP = 2 ** 48;
  var ALL_EMITTERS = "________";
  function parseOffset(text) {
    const match = OFFSET.exec(text);
    return match && Number.isSafeInteger(Number(match[2])) ? [match[1], Number(match[2])] : void 0;
  }
  var Cursor = class _Cursor {
    constructor(entries = /* @__PURE__ */ new Map()) {
      this.entries = entries;
    }
    copy() {
      return new _Cursor(new Map(this.entries));
    }
    raise(origin, number) {
      this.put(origin, { number });
    }
    /** Raises this cursor to the maximum of both, for each origin. */
    merge(other) {
      other.entries.forEach((entry, origin) => this.put(origin, entry));
    }
    /** Replaces the entries of emitters with one stamp that covers their messages, except those in `keep`. */
    retireEmitters(until, keep) {
      const kept = new Set(keep);
      for (const [origin, { number }] of this.entries) {
        if (number < FIRST_STAMP && !kept.has(origin)) this.entries.delete(origin);
      }
      this.raise(ALL_EMITTERS, until);
    }
    /** Drops origins whose messages have expired on all servers, judged by the stamp of a new position. */
    prune(stampUs) {
      for (const [origin, entry] of this.entries) {
        if (entry.stampUs === void 0) this.entries.set(origin, { ...entry, stampUs });
        else if (stampUs - entry.stampUs > RETENTION_MS * 1e3) this.entries.delete(origin);
      }
    }
    toJSON() {
      return Object.fromEntries([...this.entries].map(([origin, { number }]) => [origin, number]));
    }
    put(origin, entry) {
      if (entry.number <= (this.entries.get(origin)?.number ?? -1)) return;
      this.entries.delete(origin);
      this.entries.set(origin, entry);
      if (this.entries.size > MAX_ORIGINS) this.entries.delete(this.entries.keys().next().value);
    }
  };
  var RecentOffsets = class {
    constructor() {
      this.offsets = /* @__PURE__ */ new Set();
      this.ring = [];
      this.next = 0;
    }
    /** Remembers an offset, and returns whether it is new. */
    add(offset) {
      if (this.offsets.has(offset)) return false;
      this.offsets.delete(this.ring[this.next]);
      this.offsets.add(offset);
      this.ring[this.next] = offset;
      this.next = (this.next + 1) % MAX_RECENT_OFFSETS;
      return true;
    }
  };

  // lib/client/handshake.ts
  var MAX_GROUPS = 1024;
  function buildHandshake(rooms, was, maxBytes) {
    const field = { v: 2, was: [...was], tickets: [], groups: [] };
    const omitted = /* @__PURE__ */ new Set();
    let freeBytes = maxBytes - jsonBytes({ ...field, more: true });
    for (const { point, tickets } of groupRooms(rooms)) {
      const header = {
        rooms: tickets.length,
        position: point.position,
        seen: point.seen.toJSON()
      };
      const headerBytes = jsonBytes(header) + 1;
      header.rooms = 0;
      for (const entry of tickets) {
        const bytes = jsonBytes(entry) + 1 + (header.rooms === 0 ? headerBytes : 0);
        if (bytes > freeBytes || field.groups.length === MAX_GROUPS) {
          omitted.add(entry[0]);
          continue;
        }
        freeBytes -= bytes;
        header.rooms += 1;
        field.tickets.push(entry);
      }
      if (header.rooms > 0) field.groups.push(header);
    }
    if (omitted.size > 0) field.more = true;
    return { field, omitted };
  }
  function textBytes(text) {
    return text.length + 2 * (text.match(/[\u0080-\uffff]/g)?.length ?? 0);
  }
  function jsonBytes(value) {
    return textBytes(JSON.stringify(value));
  }
  function groupRooms(rooms) {
    const byPoint = /* @__PURE__ */ new Map();
    const byContent = /* @__PURE__ */ new Map();
    for (const { room, ticket, point } of [...rooms].sort((a, b) => b.point.recency - a.point.recency)) {
      let group = byPoint.get(point);
      if (!group) {
        const content = JSON.stringify([point.position, point.seen]);
        group = byContent.get(content) ?? { point, tickets: [] };
        byContent.set(content, group);
        byPoint.set(point, group);
      }
      group.tickets.push([room, ticket]);
    }
    return [...byContent.values()];
  }

  // lib/client/state.ts
  var REPLAY_EVENT = "~rc";
  var REFUSED = /* @__PURE__ */ Symbol.for("roomcast.refused");
  var MAX_SOCKET_IDS = 16;
  var MAX_EXPIRED = 4096;
  var ReplayState = class {
    constructor() {
      this.rooms = /* @__PURE__ */ new Map();
      this.recent = new RecentOffsets();
      this.socketIds = [];
      this.position = null;
      this.seen = new Cursor();
      this.recency = 0;
      /** Whether the current server has got the handshake field, and has not sent a control yet. */
      this.awaitsGreeting = false;
      /** Rooms that the client held no ticket for when it joined them on this connection, until their first verdict. */
      this.firstJoins = /* @__PURE__ */ new Set();
      /** Rooms with a gap that no server knows of, until the application is told. */
      this.unreportedGaps = /* @__PURE__ */ new Set();
      /** Rooms that may lack a refused message. The application is told with their next verdict, or when they are live. */
      this.refusedIn = /* @__PURE__ */ new Set();
      /** Rooms whose tickets a server has ended, oldest first, until their next verdict. */
      this.expired = /* @__PURE__ */ new Set();
      /** Whether a refused packet that may be a kept message has ended the current connection. */
      this.isInterrupted = false;
      /** Rooms that have not been live since such an interruption. */
      this.suspects = /* @__PURE__ */ new Set();
    }
    /** Records that the socket is connected without a handshake field, and so has no tickets for its rooms. */
    connectedUntracked() {
      this.reportedSinceUntracked = /* @__PURE__ */ new Set();
    }
    /** Records that the connection ends because of a refused packet whose offset, if it has one, is unknown. */
    interrupted() {
      this.isInterrupted = true;
    }
    /** Freezes all live rooms, and returns the field for the next CONNECT packet. */
    handshake(maxBytes) {
      if (this.isInterrupted) this.abandonSuspects();
      const live = this.livePoint();
      const rooms = [];
      for (const [room, membership] of this.rooms) {
        membership.frozen ?? (membership.frozen = live);
        rooms.push({ room, ticket: membership.ticket, point: membership.frozen });
      }
      this.position = null;
      this.seen = new Cursor();
      this.awaitsGreeting = true;
      this.firstJoins.clear();
      this.sent = buildHandshake(rooms, this.socketIds, maxBytes);
      return this.sent.field;
    }
    /** Records the id that the server has given the socket. */
    connected(socketId) {
      if (!this.socketIds.includes(socketId) && this.socketIds.push(socketId) > MAX_SOCKET_IDS)
        this.socketIds.shift();
    }
    /**
     * Processes an event from the server, and returns the events that the application sees instead.
     *
     * @param mayBeStale whether the event may belong to the previous socket on the same connection
     */
    receive(event, mayBeStale) {
      const events = this.unwrap(event, mayBeStale);
      if (events[0]?.[0] !== REFUSED) return events;
      const rooms = [...this.rooms.keys()];
      rooms.forEach((room) => this.refusedIn.add(room));
      return this.reportRefusals(rooms);
    }
    /** Returns the verdict "incomplete" for each of these rooms that is live and may lack a refused message. */
    reportRefusals(rooms) {
      const isDue = (room) => this.refusedIn.has(room) && this.rooms.has(room) && !this.rooms.get(room).frozen;
      return rooms.filter(isDue).map((room) => this.verdict(room, null));
    }
    /**
     * One interruption proves nothing: if the packet was not kept, the replay is complete. After a second one, a replay that has not finished in
     * between may contain the packet. Its room gives up the ticket, so the next join begins after the packet.
     */
    abandonSuspects() {
      this.isInterrupted = false;
      for (const room of this.rooms.keys()) {
        if (this.suspects.delete(room)) {
          this.rooms.delete(room);
          this.refusedIn.add(room);
        } else {
          this.suspects.add(room);
        }
      }
    }
    unwrap(event, mayBeStale) {
      if (event[0] !== REPLAY_EVENT) return [this.awaitsGreeting ? this.distrustVerdict(event) : event];
      this.awaitsGreeting = false;
      const [, head] = event;
      if (typeof head === "string") {
        const isNew = () => mayBeStale ? this.recent.add(head) : this.accept(head);
        return event.length > 2 && isNew() ? [event.slice(2)] : [];
      }
      return this.applyControl(head ?? {}, mayBeStale);
    }
    /** Records the offset of a message, and returns whether the message is new. */
    accept(offset) {
      const parsed = parseOffset(offset);
      if (!parsed) return true;
      if (!this.recent.add(offset)) return false;
      this.seen.raise(...parsed);
      return true;
    }
    applyControl(control, mayBeStale) {
      const events = [];
      let start;
      if (!mayBeStale) listOf(control.ended).forEach((room) => this.discardTicket(room));
      for (const [room, ticket] of pairsOf(control.tickets)) {
        if (ticket === null) {
          if (!mayBeStale) events.push(this.leave(room));
        } else {
          start ?? (start = { position: null, seen: new Cursor(), recency: ++this.recency });
          this.join(room, { ticket, frozen: start });
        }
      }
      for (const [room, ticket] of pairsOf(control.renewed)) {
        const membership = this.rooms.get(room);
        if (membership && ticket !== null) membership.ticket = ticket;
      }
      if (!mayBeStale) {
        for (const progress of listOf(control.progress)) {
          this.applyProgress(listOf(progress?.rooms), progress?.seen ?? {});
        }
        this.makeLive(listOf(control.live));
        if (typeof control.position === "string") this.moveTo(control.position);
        if (Number.isSafeInteger(control.emitters?.until))
          this.seen.retireEmitters(control.emitters.until, listOf(control.emitters.keep));
      }
      for (const [room, reason] of pairsOf(control.rejoined)) {
        if (!mayBeStale || reason !== null) events.push(this.verdict(room, reason));
      }
      return events.concat(this.reportRefusals(listOf(control.live)));
    }
    applyProgress(rooms, seen) {
      const progress = new Cursor();
      for (const [origin, number] of Object.entries(seen)) {
        if (Number.isSafeInteger(number)) progress.raise(origin, number);
      }
      const raised = /* @__PURE__ */ new Map();
      for (const room of rooms) {
        const membership = this.rooms.get(room);
        if (!membership) continue;
        let point = raised.get(membership.frozen);
        if (!point) {
          const before = membership.frozen ?? this.livePoint();
          point = { ...before, seen: before.seen.copy(), recency: ++this.recency };
          point.seen.merge(progress);
          raised.set(membership.frozen, point);
        }
        membership.frozen = point;
      }
    }
    makeLive(rooms) {
      const points = /* @__PURE__ */ new Set();
      for (const room of rooms) {
        const membership = this.rooms.get(room);
        if (!membership?.frozen) continue;
        this.suspects.delete(room);
        points.add(membership.frozen);
        membership.frozen = void 0;
      }
      points.forEach(({ seen }) => this.seen.merge(seen));
    }
    moveTo(position) {
      this.position = position;
      const parsed = parseOffset(position);
      if (parsed) this.seen.prune(parsed[1]);
    }
    livePoint() {
      return { position: this.position, seen: this.seen.copy(), recency: ++this.recency };
    }
    join(room, membership) {
      if (!this.rooms.has(room)) this.firstJoins.add(room);
      if (this.sent?.omitted.delete(room)) this.unreportedGaps.add(room);
      this.rooms.set(room, membership);
    }
    /** The ticket is of no further use. If the client ever joins the room again, it has missed messages there. */
    discardTicket(room) {
      if (this.rooms.delete(room) && this.expired.add(room).size > MAX_EXPIRED) {
        this.expired.delete(this.expired.values().next().value);
      }
    }
    leave(room) {
      this.rooms.delete(room);
      this.firstJoins.delete(room);
      this.unreportedGaps.delete(room);
      this.refusedIn.delete(room);
      this.expired.delete(room);
      this.suspects.delete(room);
      this.sent?.omitted.delete(room);
      return ["rejoined", room, null, true];
    }
    /** Returns the `rejoined` event for a server's verdict, corrected by what only the client knows. */
    verdict(room, serverReason) {
      const isFirstJoin = this.firstJoins.delete(room);
      const isExcused = isFirstJoin && serverReason === "invalid" && this.sent?.field.more;
      const hasGap = this.takeGap(room);
      const isRefused = this.refusedIn.delete(room);
      const ownReason = this.expired.delete(room) ? "expired" : hasGap ? "invalid" : isRefused ? "lost" : null;
      const reason = (isExcused ? null : serverReason) ?? ownReason;
      const ticket = this.rooms.get(room)?.ticket ?? null;
      return reason === null ? ["rejoined", room, ticket, true] : ["rejoined", room, ticket, false, reason];
    }
    /** Returns whether a room has a gap that the server does not know of, and counts it as reported. */
    takeGap(room) {
      const isUntracked = this.reportedSinceUntracked?.has(room) === false;
      this.reportedSinceUntracked?.add(room);
      return this.unreportedGaps.delete(room) || isUntracked || this.sent?.omitted.has(room) === true;
    }
    /** A server that sends `rejoined` as a plain event has not understood the handshake field, so its verdict proves nothing. */
    distrustVerdict(event) {
      const [name, room, ticket, isComplete] = event;
      const isVerdict = name === "rejoined" && typeof isComplete === "boolean";
      if (!isVerdict || !isTextOrNull(room) || !isTextOrNull(ticket)) return event;
      if (ticket === null) return this.leave(room);
      if (!this.rooms.has(room)) this.unreportedGaps.add(room);
      return ["rejoined", room, ticket, false, "invalid"];
    }
  };
  function isTextOrNull(value) {
    return value === null || typeof value === "string";
  }
  function listOf(value) {
    return Array.isArray(value) ? value : [];
  }
  function pairsOf(value) {
    return listOf(value).filter(
      (pair) => Array.isArray(pair) && isTextOrNull(pair[0]) && isTextOrNull(pair[1])
    );
  }

  // lib/client/decoder.ts
  var EVENT = 2;
  var GUARD = /* @__PURE__ */ Symbol.for("roomcast.decoderGuard");
  var TEXT_START = /^(?:2|5(\d+)-)(?:(\/[^,]*),)?\["~rc","([^"]*)",/;
  var PACKED_START = /^\x83\xa4type.(?:\xa3nsp\xd9?.(\/[ -~]*))?\xa4data(?:[\x93-\x9f]|\xdc..|\xdd....)\xa3~rc([\xa0-\xbf])/s;
  var PACKED_END = /\xa3nsp\xd9?.(\/[ -~]*)$/s;
  var SEARCH_LENGTH = 512;
  function guardDecoder(manager) {
    return manager[GUARD] ?? (manager[GUARD] = new DecoderGuard(manager));
  }
  var DecoderGuard = class {
    constructor(manager) {
      this.manager = manager;
      /** For each namespace with `keepUp`, the function to call when a refused packet ends the connection. */
      this.sockets = /* @__PURE__ */ new Map();
      this.parts = 0;
      /** The number of attachments of a refused message that have yet to arrive. */
      this.skipped = 0;
      const { decoder } = manager;
      if (!decoder) return;
      const add = decoder.add.bind(decoder);
      decoder.on("decoded", () => this.reset());
      decoder.add = (part) => {
        if (this.engine !== manager.engine) this.reset();
        if (this.skipped > 0) return void (this.skipped -= 1);
        if (this.parts++ === 0) this.head = part;
        try {
          return add(part)?.catch?.((error) => this.rejected(error));
        } catch (error) {
          this.refused(error);
        }
      };
    }
    /** Notifies all sockets that a refused packet ends the connection. */
    interrupt(mayBeKept) {
      this.sockets.forEach((notify) => notify(mayBeKept));
    }
    reset() {
      this.engine = this.manager.engine;
      this.head = void 0;
      this.parts = this.skipped = 0;
    }
    refused(error) {
      const { manager, head, parts } = this;
      if (parts === 0) throw error;
      this.reset();
      const message = typeof head === "string" ? identifyText(head) : identifyPacked(head);
      if (message && parts <= message.attachments + 1 && this.sockets.has(message.nsp)) {
        console.warn(
          `keepUp: skipped a message in the namespace ${message.nsp} that the parser refuses (${error})`
        );
        if (parts > 1) manager.decoder?.destroy();
        this.skipped = message.attachments + 1 - parts;
        return manager.ondecoded({ type: EVENT, nsp: message.nsp, data: message.data });
      }
      const mayBeKept = typeof head !== "string" || Boolean(manager.opts.parser);
      this.interrupt(mayBeKept);
      if (!mayBeKept) throw error;
      const { engine } = manager;
      manager.onclose("parse error", error);
      engine?.close();
    }
    /** The connection outlives the failure of an asynchronous decoder, so no replay repeats the packet. */
    rejected(error) {
      this.sockets.forEach((_, nsp) => this.manager.ondecoded({ type: EVENT, nsp, data: [REFUSED] }));
      throw error;
    }
  };
  function identifyText(text) {
    const start = TEXT_START.exec(text);
    if (!start) return void 0;
    const [, attachments = 0, nsp = "/", offset] = start;
    const data = [REPLAY_EVENT, offset, REFUSED];
    return parseOffset(offset) && { nsp, attachments: Number(attachments), data };
  }
  function identifyPacked(packet) {
    const bytes = new Uint8Array(packet);
    const text = String.fromCharCode(...bytes.subarray(0, SEARCH_LENGTH));
    const start = PACKED_START.exec(text);
    if (!start) return void 0;
    const nsp = start[1] ?? PACKED_END.exec(String.fromCharCode(...bytes.subarray(-SEARCH_LENGTH)))?.[1];
    const offset = text.slice(start[0].length).slice(0, start[2].charCodeAt(0) & 31);
    return nsp && parseOffset(offset) ? { nsp, attachments: 0, data: [REPLAY_EVENT, offset, REFUSED] } : void 0;
  }

  // lib/client/hooks.ts
  var CONNECT = 0;
  var DISCONNECT = 1;
  var DEFAULT_MAX_PAYLOAD = 1e5;
  var FRAMING_BYTES = 64;
  var RESTART_PAUSE_MS = 50;
  var TOO_LARGE = "WS_ERR_UNSUPPORTED_MESSAGE_LENGTH";
  var HOOKED = /* @__PURE__ */ Symbol.for("roomcast.keepUp");
  var MAX_PAYLOAD = /* @__PURE__ */ Symbol.for("roomcast.maxPayload");
  function hookSocket(socket) {
    if (typeof socket.packet !== "function" || typeof socket.onevent !== "function") {
      console.warn(
        "keepUp: expected a socket of socket.io-client 4.4 or later; missed messages are not replayed"
      );
    } else if (markHooked(socket)) {
      watchEngines(socket.io);
      new SocketHooks(socket).install();
    }
  }
  var SocketHooks = class {
    constructor(socket) {
      this.socket = socket;
      this.state = new ReplayState();
      /** The number of consecutive connections that refused packets have ended. */
      this.refusals = 0;
      const { packet, onopen, onconnect, onevent } = socket;
      this.original = {
        packet: packet.bind(socket),
        onopen: onopen.bind(socket),
        onconnect: onconnect.bind(socket),
        onevent: onevent.bind(socket)
      };
    }
    install() {
      const { socket, state } = this;
      socket.packet = (packet) => this.send(packet);
      socket.onopen = () => this.opened();
      socket.onconnect = (id, recoveryId) => this.acknowledged(id, recoveryId);
      socket.onevent = (packet) => this.receive(packet);
      guardDecoder(socket.io).sockets.set(socket.nsp, (mayBeKept) => this.interrupted(mayBeKept));
      if (socket.connected) {
        this.connectedOn = socket.io.engine;
        console.warn(
          "keepUp: call it before the client connects, as in `keepUp(io(url))`: the next reconnect is reported as incomplete"
        );
        state.connectedUntracked();
        state.connected(socket.id);
      }
    }
    interrupted(mayBeKept) {
      if (!this.socket.active) return;
      this.refusedOn = this.socket.io.engine;
      this.refusals += 1;
      if (mayBeKept) this.state.interrupted();
    }
    /** The socket listens again from here on, but an `auth` function can delay its CONNECT packet. */
    opened() {
      if (this.socket.io.engine === this.engine) this.disconnectedOn = this.engine;
      this.original.onopen();
    }
    send(packet) {
      const { engine } = this.socket.io;
      if (packet.type === CONNECT && this.socket.connected && engine === this.connectedOn) return;
      if ((packet.type === DISCONNECT || packet.type === CONNECT) && engine === this.engine)
        this.disconnectedOn = engine;
      if (packet.type !== CONNECT) return this.original.packet(packet);
      if (this.refusedOn !== this.engine) this.refusals = 0;
      this.engine = engine;
      const data = { ...typeof packet.data?.toJSON === "function" ? packet.data.toJSON() : packet.data };
      const isOffsetOfSocketIo = "pid" in data && "offset" in data && (data.offset === void 0 || data.offset === this.apparentOffset);
      if (isOffsetOfSocketIo && this.recoveryOffset !== void 0) data.offset = this.recoveryOffset;
      if (isOffsetOfSocketIo && this.refusals > 1) delete data.pid;
      data.roomcast = this.state.handshake(this.freeBytes(data));
      this.original.packet({ ...packet, data });
    }
    /** The space that a CONNECT packet with this payload leaves for the field. */
    freeBytes(data) {
      const { io, nsp } = this.socket;
      const maxPayload = io.engine?.[MAX_PAYLOAD] ?? DEFAULT_MAX_PAYLOAD;
      const [encoded] = io.encoder.encode({ type: CONNECT, nsp, data });
      const free = typeof encoded === "string" ? maxPayload - textBytes(encoded) : maxPayload * 0.75 - encoded.byteLength;
      return free - FRAMING_BYTES;
    }
    acknowledged(id, recoveryId) {
      const { engine } = this.socket.io;
      if (engine && !this.engine && !this.socket.connected) return this.restart(engine);
      this.abandonedOn = this.disconnectedOn = void 0;
      this.connectedOn = engine;
      this.state.connected(id);
      this.original.onconnect(id, recoveryId);
    }
    /**
     * Replaces a socket whose CONNECT packet was written before the hooks were installed, as for a second namespace on an open connection. The
     * application has not seen `connect` yet, and its events stay in the send buffer.
     */
    restart(engine) {
      this.abandonedOn = engine;
      this.original.packet({ type: DISCONNECT });
      const queued = engine.writeBuffer[engine.writeBuffer.length - 1];
      const connect = () => {
        if (this.engine || !this.socket.active || engine.readyState !== "open") return;
        if (engine.writeBuffer.includes(queued)) setTimeout(connect, RESTART_PAUSE_MS);
        else this.socket.onopen();
      };
      setTimeout(connect, RESTART_PAUSE_MS);
    }
    receive(packet) {
      const { engine } = this.socket.io;
      const event = packet.data ?? [];
      if (event[0] === REPLAY_EVENT) this.abandonedOn = void 0;
      if (this.abandonedOn && this.abandonedOn === engine) return;
      this.recoveryOffset = recoveryOffsetOf(event, packet.id) ?? this.recoveryOffset;
      const mayBeStale = this.disconnectedOn !== void 0 && this.disconnectedOn === engine;
      const events = this.state.receive(event, mayBeStale);
      const errors = [];
      for (const data of events) {
        this.apparentOffset = recoveryOffsetOf(data, packet.id) ?? this.apparentOffset;
        try {
          this.original.onevent({ ...packet, type: EVENT, data });
        } catch (error) {
          errors.push(error);
        }
      }
      if (errors.length > 0) throw errors[0];
    }
  };
  function recoveryOffsetOf(event, ackId) {
    const last = event[event.length - 1];
    return typeof last === "string" && typeof ackId !== "number" ? last : void 0;
  }
  function watchEngines(manager) {
    if (!markHooked(manager)) return;
    const watch = (engine) => {
      if (!engine || !markHooked(engine)) return;
      engine.on("handshake", (handshake) => engine[MAX_PAYLOAD] = handshake.maxPayload);
      engine.on(
        "error",
        (error) => error?.description?.error?.code === TOO_LARGE && guardDecoder(manager).interrupt(true)
      );
    };
    const open = manager.open.bind(manager);
    manager.open = (...args) => {
      const result = open(...args);
      watch(manager.engine);
      return result;
    };
    watch(manager.engine);
  }
  function markHooked(target) {
    return !(HOOKED in target) && Reflect.defineProperty(target, HOOKED, { value: true });
  }

  // lib/client.ts
  function listPresence(socket, event, show) {
    const rooms = /* @__PURE__ */ new Map();
    const listen = (changes, isComplete, room) => {
      if (!isComplete && !rooms.has(room)) {
        return;
      }
      const people = new Map(isComplete ? [] : rooms.get(room));
      for (const [key, value] of changes) {
        if (value === null) people.delete(key);
        else people.set(key, value);
      }
      rooms.set(room, people);
      show(people, room);
    };
    socket.on(event, listen);
    const client = socket;
    if (client.connected) {
      Object.assign(client.flags ?? {}, { fromQueue: true });
      client.emit?.(`${event}?`);
    }
    return () => {
      show = () => {
      };
      client.off?.(event, listen);
    };
  }
  function keepUp(socket) {
    hookSocket(socket);
    return socket;
  }

  // <stdin>
  globalThis.roomcast = { keepUp, listPresence };
})();
