"use strict";
(() => {
  // lib/client/cursor.ts
  var OFFSET = /^([\w-]{8})\.(\d{1,20})$/;
  var MAX_ORIGINS = 4096;
  var MAX_RECENT_OFFSETS = 16384;
  var RETENTION_MS = 6e5;
  var FIRST_STAMP = 2 ** 48;
  var ALL_EMITTERS = "________";
  function isMark(value) {
    const text = value?.["~"];
    return typeof text === "string" && (text === "" || OFFSET.test(text)) && Object.keys(value).length === 1;
  }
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
    raise(origin, number, nowMs) {
      this.put(origin, { number, raisedAtMs: nowMs });
    }
    /** Raises this cursor to the maximum of both, for each origin. */
    merge(other) {
      other.entries.forEach((entry, origin) => this.put(origin, entry));
    }
    /** Lowers this cursor to the minimum of both, for each origin. An absent origin is the lowest value. */
    intersect(other) {
      for (const [origin, entry] of this.entries) {
        const theirs = other.entries.get(origin);
        if (!theirs) this.entries.delete(origin);
        else if (theirs.number < entry.number) this.entries.set(origin, theirs);
      }
    }
    /** Replaces the entries of emitters with one stamp that covers their messages, except those in `keep`. */
    retireEmitters(until, keep, nowMs) {
      const kept = new Set(keep);
      for (const [origin, { number }] of this.entries) {
        if (number < FIRST_STAMP && !kept.has(origin)) this.entries.delete(origin);
      }
      this.raise(ALL_EMITTERS, until, nowMs);
    }
    /** Drops origins whose messages have expired on all servers, judged by the stamp of a new position. */
    pruneByStamp(stampUs) {
      for (const [origin, entry] of this.entries) {
        if (entry.stampUs === void 0) this.entries.set(origin, { ...entry, stampUs });
        else if (stampUs - entry.stampUs > RETENTION_MS * 1e3) this.entries.delete(origin);
      }
    }
    /** Like `pruneByStamp`, for 0.2.0 servers, which send no positions. */
    pruneByClock(nowMs) {
      for (const [origin, { raisedAtMs }] of this.entries) {
        if (nowMs - raisedAtMs > RETENTION_MS) this.entries.delete(origin);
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
  var LEGACY_SPREAD_MS = 3e4;
  function buildHandshake(rooms, was, maxBytes, nowMs) {
    const groups = groupRooms(rooms);
    const newestMs = groups.reduce((newest, { point }) => Math.max(newest, point.heardAtMs), -Infinity);
    const isRecent = ({ point }) => newestMs - point.heardAtMs <= LEGACY_SPREAD_MS;
    const awayMs = ({ point }) => Math.max(0, Math.ceil(nowMs - point.heardAtMs));
    const field = { v: 2, was: [...was], tickets: [], groups: [], seen: {}, away: 0 };
    const covered = groups.filter(isRecent);
    const legacySeen = covered[0]?.point.seen.copy() ?? new Cursor();
    for (const group of covered) {
      legacySeen.intersect(group.point.seen);
      field.away = Math.max(field.away, awayMs(group));
    }
    if (jsonBytes(legacySeen) <= maxBytes / 4) field.seen = legacySeen.toJSON();
    const omitted = /* @__PURE__ */ new Set();
    const uncovered = /* @__PURE__ */ new Set();
    let freeBytes = maxBytes - jsonBytes({ ...field, more: true });
    for (const group of groups) {
      const { point, tickets } = group;
      const header = {
        rooms: tickets.length,
        position: point.position,
        seen: point.seen.toJSON()
      };
      if (point.isLegacy) header.away = awayMs(group);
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
        if (!isRecent(group)) uncovered.add(entry[0]);
      }
      if (header.rooms > 0) field.groups.push(header);
    }
    if (omitted.size > 0) field.more = true;
    return { field, omitted, uncovered };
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
        const content = JSON.stringify([point.position, point.seen, point.isLegacy, point.heardAtMs]);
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
      this.heardAtMs = 0;
      this.connectedAtMs = 0;
      this.recency = 0;
      /** Whether the current server has not identified itself as version 2. */
      this.isLegacy = true;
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
    handshake(maxBytes, nowMs) {
      if (this.isInterrupted) this.abandonSuspects();
      if (this.isLegacy) this.seen.pruneByClock(nowMs);
      const live = this.livePoint();
      const rooms = [];
      for (const [room, membership] of this.rooms) {
        membership.frozen ?? (membership.frozen = live);
        rooms.push({ room, ticket: membership.ticket, point: membership.frozen });
      }
      this.position = null;
      this.seen = new Cursor();
      this.heardAtMs = this.connectedAtMs = nowMs;
      this.isLegacy = true;
      this.firstJoins.clear();
      this.sent = buildHandshake(rooms, this.socketIds, maxBytes, nowMs);
      return this.sent.field;
    }
    /** Records the id that the server has given the socket. */
    connected(socketId, nowMs) {
      this.heard(nowMs);
      if (!this.socketIds.includes(socketId) && this.socketIds.push(socketId) > MAX_SOCKET_IDS)
        this.socketIds.shift();
    }
    /** Records a sign of life from the server. */
    heard(nowMs) {
      this.heardAtMs = nowMs;
    }
    /** Processes an event from the server, and returns the events that the application sees instead. */
    receive(event, arrival) {
      const events = this.unwrap(event, arrival);
      if (events[0]?.[0] !== REFUSED) return events;
      if (events[0].length > 1) return [];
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
    unwrap(event, arrival) {
      if (event[0] !== REPLAY_EVENT) {
        return this.isLegacy ? this.receiveLegacy(event, arrival) : [event];
      }
      this.isLegacy = false;
      this.heard(arrival.nowMs);
      const [, head] = event;
      if (typeof head === "string") {
        const isNew = () => arrival.mayBeStale ? this.recent.add(head) : this.accept(head, arrival.nowMs);
        return event.length > 2 && isNew() ? [event.slice(2)] : [];
      }
      return this.applyControl(head ?? {}, arrival);
    }
    /** Records the offset of a message, and returns whether the message is new. */
    accept(offset, nowMs) {
      const parsed = parseOffset(offset);
      if (!parsed) return true;
      if (this.isLegacy) this.seen.raise(...parsed, nowMs);
      if (!this.recent.add(offset)) return false;
      this.seen.raise(...parsed, nowMs);
      return true;
    }
    applyControl(control, { nowMs, mayBeStale }) {
      const events = [];
      let start;
      if (!mayBeStale) listOf(control.ended).forEach((room) => this.discardTicket(room));
      for (const [room, ticket] of pairsOf(control.tickets)) {
        if (ticket === null) {
          if (!mayBeStale) events.push(this.leave(room));
        } else {
          start ?? (start = {
            position: null,
            seen: new Cursor(),
            recency: ++this.recency,
            heardAtMs: this.connectedAtMs,
            isLegacy: false
          });
          this.join(room, { ticket, frozen: start });
        }
      }
      for (const [room, ticket] of pairsOf(control.renewed)) {
        const membership = this.rooms.get(room);
        if (membership && ticket !== null) membership.ticket = ticket;
      }
      if (!mayBeStale) {
        for (const progress of listOf(control.progress)) {
          this.applyProgress(listOf(progress?.rooms), progress?.seen ?? {}, nowMs);
        }
        this.makeLive(listOf(control.live));
        if (typeof control.position === "string") this.moveTo(control.position);
        if (Number.isSafeInteger(control.emitters?.until))
          this.seen.retireEmitters(control.emitters.until, listOf(control.emitters.keep), nowMs);
      }
      for (const [room, reason] of pairsOf(control.rejoined)) {
        if (!mayBeStale || reason !== null) events.push(this.verdict(room, reason));
      }
      return events.concat(this.reportRefusals(listOf(control.live)));
    }
    applyProgress(rooms, seen, nowMs) {
      const progress = new Cursor();
      for (const [origin, number] of Object.entries(seen)) {
        if (Number.isSafeInteger(number)) progress.raise(origin, number, nowMs);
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
      if (parsed) this.seen.pruneByStamp(parsed[1]);
    }
    livePoint() {
      const { position, heardAtMs, isLegacy } = this;
      return { position, seen: this.seen.copy(), recency: ++this.recency, heardAtMs, isLegacy };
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
      this.sent?.uncovered.delete(room);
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
    /** A 0.2.0 server appends offsets as marks, and sends `rejoined` as an ordinary event. */
    receiveLegacy(marked, { nowMs, hasRecovery }) {
      const last = marked.length - 1;
      const markIndex = hasRecovery && typeof marked[last] === "string" ? last - 1 : last;
      let event = marked;
      if (isMark(marked[markIndex])) {
        this.heard(nowMs);
        if (!this.accept(marked[markIndex]["~"], nowMs)) return [];
        event = marked.filter((_, index) => index !== markIndex);
      }
      const [name, room, ticket, isComplete] = event;
      if (name !== "rejoined" || !isTextOrNull(room) || !isTextOrNull(ticket) || typeof isComplete !== "boolean")
        return [event];
      if (ticket === null) return [this.leave(room)];
      const isUncovered = this.sent?.uncovered.delete(room);
      this.makeLive([room]);
      this.join(room, { ticket });
      const verdict = this.verdict(room, isUncovered ? "expired" : null);
      return [isComplete ? verdict : ["rejoined", room, ticket, false]];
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
  var TEXT_START = /^(?:2|5(\d+)-)(?:(\/[^,]*),)?\[(?:"~rc","([^"]*)",)?/;
  var TEXT_MARK = /,\{"~":"([^"]*)"\}(?:,"[^"]*")?\]$/;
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
    const [, attachments = 0, nsp = "/", prefix] = start;
    const offset = prefix ?? TEXT_MARK.exec(text.slice(-SEARCH_LENGTH))?.[1] ?? "";
    const data = prefix ? [REPLAY_EVENT, offset, REFUSED] : [REFUSED, { "~": offset }];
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
      /** Whether the server uses connection state recovery. */
      this.hasRecovery = false;
      this.onPing = () => {
        if (this.socket.connected) this.state.heard(Date.now());
      };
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
        state.connected(socket.id, Date.now());
        this.hasRecovery = true;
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
      this.engine?.off("ping", this.onPing);
      this.engine = engine;
      engine?.on("ping", this.onPing);
      const data = { ...typeof packet.data?.toJSON === "function" ? packet.data.toJSON() : packet.data };
      const isOffsetOfSocketIo = "pid" in data && "offset" in data && (data.offset === void 0 || data.offset === this.apparentOffset);
      if (isOffsetOfSocketIo && this.recoveryOffset !== void 0) data.offset = this.recoveryOffset;
      if (isOffsetOfSocketIo && this.refusals > 1) delete data.pid;
      data.roomcast = this.state.handshake(this.freeBytes(data), Date.now());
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
      this.hasRecovery = Boolean(recoveryId);
      this.state.connected(id, Date.now());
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
      const events = this.state.receive(event, {
        nowMs: Date.now(),
        hasRecovery: this.hasRecovery,
        mayBeStale
      });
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
  globalThis.roomcast = { isMark, keepUp, listPresence };
})();
