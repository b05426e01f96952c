// Part of roomcast, under the MIT licence. Copy this file into your project; docs/clients.md explains its use.
package roomcast;

import io.socket.client.IO;
import io.socket.client.Manager;
import io.socket.client.Socket;
import io.socket.engineio.client.Transport;
import io.socket.parser.IOParser;
import io.socket.parser.Packet;
import io.socket.parser.Parser;
import java.net.URI;
import java.nio.charset.Charset;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.TreeMap;
import java.util.logging.Level;
import java.util.logging.Logger;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.json.JSONArray;
import org.json.JSONException;
import org.json.JSONObject;

/**
 * Replays the messages that a socket.io-client-java 2.1 client misses while it reconnects, also to another server. On the server, rooms are joined
 * with {@code rejoin}.
 *
 * <pre>{@code
 * Socket socket = KeepUp.socket(URI.create("https://chat.example"), new IO.Options());
 * socket.on("said", args -> show(args[0]));
 * socket.on(KeepUp.EVENT_REJOINED, args -> {
 *     if (!(Boolean) args[2]) loadFromDatabase((String) args[0]);
 * });
 * socket.connect();
 * }</pre>
 */
public final class KeepUp {
    /**
     * The event that says for each room whether the client has every message. Its arguments are:
     *
     * <ol start="0">
     *   <li>the room, or {@code null} for broadcasts to the whole namespace;
     *   <li>the ticket, or {@code null} if the client has left the room;
     *   <li>a {@code Boolean}: whether the replay is complete;
     *   <li>only if it is not, the reason: {@code expired}, {@code evicted}, {@code lost}, {@code unkept}, {@code invalid}, or a later addition.
     * </ol>
     */
    public static final String EVENT_REJOINED = "rejoined";

    private KeepUp() {}

    /**
     * Creates a socket with replay, like {@code IO.socket}. It has its own manager, because a cached one may already be connected without replay.
     * Further namespaces from {@code socket.io().socket("/name", options)} share the connection, and have replay too.
     *
     * <p>Your own {@code callFactory} and {@code webSocketFactory} still apply. With your own {@code decoder}, a refused packet ends the connection.
     * A listener's exception goes to the event thread's uncaught exception handler, and the message counts as delivered.
     *
     * <p>The namespaces of a connection share the server's {@code maxPayload} equally, and a room whose ticket does not fit gets the verdict
     * {@code invalid}. While another namespace keeps the connection open, pause between {@code disconnect()} and {@code connect()}: a Node.js server
     * that reads both packets at once closes the connection.
     *
     * @param uri the server, with the namespace as its path
     * @param options the client's options; this method turns on their request timestamps, by which a server notices a repeated poll
     * @return a socket that is not connected yet
     */
    public static Socket socket(URI uri, IO.Options options) {
        // The manager reads the replaced options only once. They are restored, so that the next manager does not share this one's state.
        synchronized (options) {
            enableTimestamps(options);
            if (options.transportOptions != null) {
                for (Transport.Options own : options.transportOptions.values()) enableTimestamps(own);
            }
            Parser.Encoder encoder = options.encoder;
            Parser.Decoder decoder = options.decoder;
            boolean forceNew = options.forceNew;
            Codec codec = new Codec(encoder, decoder);
            options.encoder = codec;
            options.decoder = codec;
            options.forceNew = true;
            try {
                Socket socket = IO.socket(uri, options);
                codec.attach(socket.io());
                return socket;
            } finally {
                options.encoder = encoder;
                options.decoder = decoder;
                options.forceNew = forceNew;
            }
        }
    }

    private static void enableTimestamps(Transport.Options options) {
        options.timestampRequests = true;
        options.timestampParam = "t";
    }

    /**
     * Wraps the parser of one manager. Unlike {@code auth} and socket listeners, a parser can send an object, sees the packets that it refuses, and
     * survives {@code socket.off()}. The client calls it only on its event thread, so nothing below needs a lock.
     */
    @SuppressWarnings("rawtypes") // The client's interfaces use the raw type Packet.
    private static final class Codec implements Parser.Encoder, Parser.Decoder {
        private static final Logger LOG = Logger.getLogger(KeepUp.class.getName());
        /** The limit that is assumed if the server names none: the default of socketioxide, a tenth of that of Socket.IO. */
        private static final int DEFAULT_MAX_PAYLOAD = 100_000;
        /** Room for the framing of Engine.IO and Socket.IO, and the name of the field. */
        private static final int FRAMING_BYTES = 64;
        /** The start of an event of the default parser: its attachments, its namespace, the reserved name, and the offset of a kept message. */
        private static final Pattern EVENT_START = Pattern.compile("(?:2|5(\\d{1,9})-)(?:(/[^,]*),)?\\d*\\[(\"~rc\",(?:\"([^\"]*)\",)?)?");

        private final Parser.Encoder encoder;
        private final Parser.Decoder decoder;
        private final boolean hasCustomDecoder;
        private final Map<String, Namespace> namespaces = new HashMap<>();
        private Manager manager;
        private Parser.Decoder.Callback callback;
        /** The transport of the packet that is being decoded. */
        private Transport transport;
        private int maxPayload = DEFAULT_MAX_PAYLOAD;
        /** The text part of the packet that is being decoded, and the number of its attachments so far. */
        private String head;
        private int attachments;
        /** The number of attachments of a refused packet that have yet to arrive. */
        private int skipped;

        Codec(Parser.Encoder encoder, Parser.Decoder decoder) {
            this.encoder = encoder != null ? encoder : new IOParser.Encoder();
            this.decoder = decoder != null ? decoder : new IOParser.Decoder();
            hasCustomDecoder = !(this.decoder instanceof IOParser.Decoder);
        }

        void attach(Manager manager) {
            this.manager = manager;
            manager.on(Manager.EVENT_TRANSPORT, created -> {
                Transport source = (Transport) created[0];
                source.on(Transport.EVENT_PACKET, args -> observe(source, (io.socket.engineio.parser.Packet<?>) args[0]));
            });
        }

        /** Runs before the client handles an Engine.IO packet. The client itself discards {@code maxPayload}. */
        private void observe(Transport source, io.socket.engineio.parser.Packet<?> packet) {
            transport = source;
            if (!"open".equals(packet.type)) return;
            try {
                maxPayload = new JSONObject(String.valueOf(packet.data)).optInt("maxPayload", DEFAULT_MAX_PAYLOAD);
            } catch (JSONException error) {
                LOG.log(Level.FINE, "The Engine.IO handshake is not JSON, so the client will refuse it.", error);
            }
        }

        @Override
        public void encode(Packet packet, Parser.Encoder.Callback encoded) {
            encoder.encode(packet.type == Parser.CONNECT ? withHandshake(packet) : packet, encoded);
        }

        private Packet<JSONObject> withHandshake(Packet<?> connect) {
            Namespace namespace = namespaces.get(connect.nsp);
            if (namespace == null) {
                namespace = new Namespace(connect.nsp, manager.socket(connect.nsp));
                namespaces.put(connect.nsp, namespace);
            }
            // The client builds this object from the application's `auth` for each packet.
            JSONObject auth = connect.data instanceof JSONObject ? (JSONObject) connect.data : new JSONObject();
            // On long-polling, the client can send the packets of several namespaces in one request, whatever its size.
            int freeBytes = maxPayload / namespaces.size() - State.bytes(connect.nsp + auth) - FRAMING_BYTES;
            try {
                auth.put("roomcast", namespace.connect(freeBytes));
            } catch (JSONException error) {
                throw new IllegalStateException("org.json refuses a string or an integer of the replay handshake.", error);
            }
            return packet(Parser.CONNECT, connect.nsp, auth);
        }

        @Override
        public void onDecoded(Parser.Decoder.Callback callback) {
            this.callback = callback;
            decoder.onDecoded(this::decoded);
        }

        /** The manager calls this between any two connections. */
        @Override
        public void destroy() {
            decoder.destroy();
            callback = null;
            head = null;
            skipped = 0;
            for (Namespace namespace : namespaces.values()) namespace.connectionEnded();
        }

        @Override
        public void add(String text) {
            head = text;
            attachments = 0;
            skipped = 0;
            try {
                decoder.add(text);
            } catch (RuntimeException | VirtualMachineError error) {
                refused(error);
            }
        }

        @Override
        public void add(byte[] bytes) {
            if (skipped > 0) {
                skipped--;
                return;
            }
            attachments++;
            try {
                decoder.add(bytes);
            } catch (RuntimeException | VirtualMachineError error) {
                refused(error);
            }
        }

        private void decoded(Packet<?> packet) {
            // The default decoder returns no data if it fails to insert the attachments.
            if (isEvent(packet) && !(packet.data instanceof JSONArray)) {
                refused(new IllegalArgumentException("The event has no arguments."));
                return;
            }
            head = null;
            Namespace namespace = namespaces.get(packet.nsp);
            if (namespace == null) pass(packet);
            else if (isEvent(packet)) namespace.receive(packet);
            else if (packet.type == Parser.CONNECT || packet.type == Parser.CONNECT_ERROR) namespace.answered(packet);
            else pass(packet);
        }

        /** The client would skip the packet silently, and the cursor would pass it. */
        private void refused(Throwable error) {
            LOG.log(Level.WARNING, "The parser refuses a packet. Correct the event on the server; NaN is a common cause.", error);
            String text = head;
            head = null;
            if (text == null || hasCustomDecoder) {
                interrupt(error);
                return;
            }
            Matcher start = EVENT_START.matcher(text);
            if (!start.lookingAt()) return;
            if (start.group(1) != null) skipped = Integer.parseInt(start.group(1)) - attachments;
            Namespace namespace = namespaces.get(start.group(2) != null ? start.group(2) : "/");
            if (namespace == null || start.group(3) == null) return;
            if (start.group(4) == null) interrupt(error);
            else namespace.receive(packet(Parser.EVENT, namespace.name, start.group(4)));
        }

        /** Ends the connection because of a packet that may be a message, but has no legible offset. */
        private void interrupt(Throwable cause) {
            for (Namespace namespace : namespaces.values()) {
                if (namespace.socket.isActive()) namespace.state.interrupted();
            }
            // Unlike `close`, an error also ends a transport that is paused for an upgrade. The client ignores its further packets, and reconnects.
            transport.emit(Transport.EVENT_ERROR, new IllegalStateException("The parser refuses a packet.", cause));
        }

        /** Hands a packet to its socket, which calls the application's listeners. */
        private void pass(Packet<?> packet) {
            try {
                if (callback != null) callback.call(packet);
            } catch (Throwable error) {
                // In the client, the exception would discard the rest of a poll, and no further poll would follow.
                Thread thread = Thread.currentThread();
                thread.getUncaughtExceptionHandler().uncaughtException(thread, error);
            }
        }

        private static boolean isEvent(Packet<?> packet) {
            return packet.type == Parser.EVENT || packet.type == Parser.BINARY_EVENT;
        }

        private static <T> Packet<T> packet(int type, String namespace, T data) {
            Packet<T> packet = new Packet<>(type, data);
            packet.nsp = namespace;
            return packet;
        }

        /** Feeds the state of one socket, but only while its listeners get the result: the cursor must not pass an undelivered message. */
        private final class Namespace {
            final String name;
            final Socket socket;
            final State state = new State();
            /**
             * Events that wait for the acknowledgement of the socket, and the offsets of refused messages among them. This replaces the client's
             * own buffer, which adds the event name to the arguments.
             */
            private final Queue<Packet<?>> arrived = new ArrayDeque<>();
            /** Events for the application. If a listener disconnects the socket, the other verdicts of a control wait for the next one. */
            private final Queue<Packet<?>> raised = new ArrayDeque<>();
            /** Whether a CONNECT packet is unanswered. */
            private boolean isConnecting;
            /** Whether an earlier socket has used the current connection. */
            private boolean hasPredecessor;

            Namespace(String name, Socket socket) {
                this.name = name;
                this.socket = socket;
            }

            JSONObject connect(int maxBytes) throws JSONException {
                isConnecting = true;
                return state.handshake(maxBytes);
            }

            void answered(Packet<?> answer) {
                boolean mayBeStale = hasPredecessor;
                hasPredecessor = true;
                isConnecting = false;
                if (answer.type == Parser.CONNECT && answer.data instanceof JSONObject) state.connected(((JSONObject) answer.data).optString("sid"));
                pass(answer);
                deliver(mayBeStale);
            }

            void receive(Packet<?> event) {
                arrived.add(event);
                deliver(false);
            }

            void connectionEnded() {
                arrived.clear();
                isConnecting = false;
                hasPredecessor = false;
            }

            private void deliver(boolean mayBeStale) {
                // Any listener can disconnect the socket, or connect it again.
                while (!isConnecting && socket.connected() && socket.isActive()) {
                    if (!raised.isEmpty()) pass(raised.remove());
                    else if (!arrived.isEmpty()) unwrap(arrived.remove(), mayBeStale);
                    else return;
                }
                if (!isConnecting) arrived.clear();
            }

            private void unwrap(Packet<?> source, boolean mayBeStale) {
                boolean isRefused = source.data instanceof String;
                for (JSONArray event : isRefused ? state.refuse((String) source.data, mayBeStale) : state.receive((JSONArray) source.data, mayBeStale)) {
                    Packet<JSONArray> packet = packet(Parser.EVENT, name, event);
                    packet.id = source.id;
                    raised.add(packet);
                }
            }
        }
    }

    /**
     * The tickets, cursors and positions of one socket: docs/client-protocol.md as a state machine that depends only on org.json.
     *
     * <p>A room is <i>live</i> while the server delivers its messages as they are emitted; all live rooms share one resume point. Any other room is
     * <i>frozen</i> at its own. The room {@code null} is the whole namespace.
     *
     * <p>For each CONNECT packet, call {@code handshake}, and then {@code connected}, {@code receive}, {@code refuse} and {@code interrupted} as
     * the packets arrive.
     */
    static final class State {
        private static final String REPLAY_EVENT = "~rc";
        /** The numbers of earlier socket ids and of groups that are sent, and of offsets that are remembered for deduplication. */
        private static final int MAX_SOCKET_IDS = 16;
        private static final int MAX_EXPIRED = 4096;
        private static final int MAX_GROUPS = 1024;
        private static final int MAX_RECENT_OFFSETS = 16_384;
        private static final Charset UTF_8 = Charset.forName("UTF-8");

        private final Map<String, Membership> rooms = new LinkedHashMap<>();
        private final Set<String> recentOffsets = new LinkedHashSet<>();
        private final Set<String> socketIds = new LinkedHashSet<>();
        /** Rooms whose tickets did not fit into the last handshake. */
        private final Set<String> omitted = new HashSet<>();
        /** Rooms that the client held no ticket for when it joined them on this connection, until their first verdict. */
        private final Set<String> firstJoins = new HashSet<>();
        /** The reason for each room with a gap that no server knows of, until the application is told. */
        private final Map<String, String> gaps = new HashMap<>();
        /** Rooms whose tickets a server has ended, oldest first, until their next verdict. */
        private final Set<String> expired = new LinkedHashSet<>();
        /** Rooms that have not been live since an interruption. */
        private final Set<String> suspects = new HashSet<>();
        private ResumePoint live = new ResumePoint();
        private long recency;
        /** Whether the last handshake had the field {@code more}. */
        private boolean hasSentMore;
        /** Whether the current server has used the reserved event name. */
        private boolean isGreeted;
        private boolean isInterrupted;

        /** Freezes all live rooms, and returns the field for a CONNECT packet. Its JSON exceeds {@code maxBytes} only if it has no tickets. */
        JSONObject handshake(int maxBytes) throws JSONException {
            if (isInterrupted) abandonSuspects();
            live.recency = ++recency;
            for (Membership membership : rooms.values()) {
                if (membership.frozen == null) membership.frozen = live;
            }
            live = new ResumePoint();
            isGreeted = false;
            firstJoins.clear();
            omitted.clear();

            JSONArray tickets = new JSONArray();
            JSONArray headers = new JSONArray();
            JSONObject field = new JSONObject().put("v", 2).put("was", array(socketIds.toArray())).put("tickets", tickets).put("groups", headers);
            int freeBytes = maxBytes - bytes(field + ",\"more\":true");
            for (Group group : groups()) {
                JSONObject header = group.point.toJson().put("rooms", group.rooms.size());
                int headerBytes = bytes(header + ",");
                int count = 0;
                for (String room : group.rooms) {
                    JSONArray pair = array(room, rooms.get(room).ticket);
                    int size = bytes(pair + ",") + (count == 0 ? headerBytes : 0);
                    if (size > freeBytes || headers.length() == MAX_GROUPS) {
                        omitted.add(room);
                        continue;
                    }
                    freeBytes -= size;
                    tickets.put(pair);
                    count++;
                }
                if (count > 0) headers.put(header.put("rooms", count));
            }
            hasSentMore = !omitted.isEmpty();
            return hasSentMore ? field.put("more", true) : field;
        }

        /** Records the id that the server has given the socket, so that a replay excludes the client's own broadcasts. */
        void connected(String socketId) {
            socketIds.add(socketId);
            evictOldest(socketIds, MAX_SOCKET_IDS);
        }

        /**
         * Processes an event from the server, and returns the events that the application sees instead.
         *
         * @param mayBeStale whether the event may belong to the previous socket on the same connection, which has discarded earlier events
         */
        List<JSONArray> receive(JSONArray event, boolean mayBeStale) {
            if (!REPLAY_EVENT.equals(event.opt(0))) return Collections.singletonList(isGreeted ? event : distrustVerdict(event));
            isGreeted = true;
            Object head = event.opt(1);
            if (head instanceof JSONObject) return applyControl((JSONObject) head, mayBeStale);
            if (!(head instanceof String) || event.length() < 3 || !accept((String) head, mayBeStale)) return Collections.emptyList();
            JSONArray message = new JSONArray();
            for (int index = 2; index < event.length(); index++) message.put(event.opt(index));
            return Collections.singletonList(message);
        }

        /** Like {@code receive}, for a message that the decoder has refused. */
        List<JSONArray> refuse(String offset, boolean mayBeStale) {
            if (!accept(offset, mayBeStale)) return Collections.emptyList();
            // A message does not name its rooms.
            for (String room : rooms.keySet()) gaps.put(room, "lost");
            return reportGaps(rooms.keySet());
        }

        /** Records that the connection ends because of a refused packet whose offset, if it has one, is unknown. */
        void interrupted() {
            isInterrupted = true;
        }

        /** The rooms with equal resume points, the most recent first. All rooms must be frozen. */
        private List<Group> groups() {
            Map<ResumePoint, Group> byPoint = new HashMap<>();
            Map<String, Group> byContent = new LinkedHashMap<>();
            for (Map.Entry<String, Membership> room : rooms.entrySet()) {
                ResumePoint point = room.getValue().frozen;
                if (!byPoint.containsKey(point)) {
                    String content = point.content();
                    if (!byContent.containsKey(content)) byContent.put(content, new Group());
                    byPoint.put(point, byContent.get(content));
                }
                Group group = byPoint.get(point);
                if (group.point == null || point.recency > group.point.recency) group.point = point;
                group.rooms.add(room.getKey());
            }
            List<Group> groups = new ArrayList<>(byContent.values());
            Collections.sort(groups, (first, second) -> Long.signum(second.point.recency - first.point.recency));
            return groups;
        }

        /** A replay that two interruptions have kept from finishing may contain the packet. Without a ticket, the next join begins after it. */
        private void abandonSuspects() {
            isInterrupted = false;
            for (String room : new ArrayList<>(rooms.keySet())) {
                if (suspects.add(room)) continue;
                suspects.remove(room);
                rooms.remove(room);
                gaps.put(room, "lost");
            }
        }

        /** A server that sends its verdicts as ordinary events has not understood the handshake field, so its "complete" means nothing. */
        private JSONArray distrustVerdict(JSONArray event) {
            boolean isVerdict = EVENT_REJOINED.equals(event.opt(0)) && event.opt(2) instanceof String && event.opt(3) instanceof Boolean;
            if (!isVerdict) return event;
            String room = text(event, 1);
            // The next server would take a room without a ticket for a first join.
            if (!rooms.containsKey(room)) gaps.put(room, "invalid");
            return array(EVENT_REJOINED, room, event.opt(2), false, "invalid");
        }

        /** Records the offset of a message, and returns whether the message is new. */
        private boolean accept(String offset, boolean mayBeStale) {
            if (!recentOffsets.add(offset)) return false;
            evictOldest(recentOffsets, MAX_RECENT_OFFSETS);
            if (!mayBeStale) live.raise(offset);
            return true;
        }

        private List<JSONArray> applyControl(JSONObject control, boolean mayBeStale) {
            List<JSONArray> events = new ArrayList<>();
            ResumePoint start = new ResumePoint();
            start.recency = ++recency;
            for (String room : texts(control, "ended")) {
                if (!mayBeStale && rooms.remove(room) != null) expired.add(room);
                evictOldest(expired, MAX_EXPIRED);
            }
            for (JSONArray pair : pairs(control, "tickets")) {
                if (!pair.isNull(1)) join(text(pair, 0), new Membership(text(pair, 1), start));
                else if (!mayBeStale) events.add(leave(text(pair, 0)));
            }
            for (JSONArray pair : pairs(control, "renewed")) {
                Membership membership = rooms.get(text(pair, 0));
                if (membership != null && !pair.isNull(1)) membership.ticket = text(pair, 1);
            }
            List<String> liveRooms = texts(control, "live");
            // The next socket replays what the previous one has discarded, and gives a verdict of its own.
            if (!mayBeStale) {
                JSONArray progress = list(control, "progress");
                for (int index = 0; index < progress.length(); index++) {
                    if (progress.opt(index) instanceof JSONObject) applyProgress(progress.optJSONObject(index));
                }
                makeLive(liveRooms);
                if (control.opt("position") instanceof String) live.moveTo(control.optString("position"));
                JSONObject emitters = control.optJSONObject("emitters");
                if (emitters != null && emitters.opt("until") instanceof Number) live.retireEmitters(emitters.optLong("until"), texts(emitters, "keep"));
            }
            for (JSONArray pair : pairs(control, "rejoined")) {
                if (!mayBeStale || !pair.isNull(1)) events.add(verdict(text(pair, 0), text(pair, 1)));
            }
            // A room can become live without a verdict: after a plain join, or after backpressure.
            events.addAll(reportGaps(liveRooms));
            return events;
        }

        private void join(String room, Membership membership) {
            if (rooms.put(room, membership) == null) firstJoins.add(room);
            if (omitted.remove(room)) gaps.put(room, "invalid");
        }

        private JSONArray leave(String room) {
            rooms.remove(room);
            omitted.remove(room);
            firstJoins.remove(room);
            gaps.remove(room);
            expired.remove(room);
            suspects.remove(room);
            return array(EVENT_REJOINED, room, null, true);
        }

        private void applyProgress(JSONObject progress) {
            // Rooms that share a resume point also share the raised copy.
            Map<ResumePoint, ResumePoint> copies = new HashMap<>();
            for (String room : texts(progress, "rooms")) {
                Membership membership = rooms.get(room);
                if (membership == null) continue;
                ResumePoint before = membership.frozen != null ? membership.frozen : live;
                if (!copies.containsKey(before)) {
                    ResumePoint copy = before.copy();
                    copy.recency = ++recency;
                    if (progress.opt("seen") instanceof JSONObject) copy.raise(progress.optJSONObject("seen"));
                    copies.put(before, copy);
                }
                membership.frozen = copies.get(before);
            }
        }

        private void makeLive(List<String> liveRooms) {
            Set<ResumePoint> merged = new HashSet<>();
            for (String room : liveRooms) {
                Membership membership = rooms.get(room);
                if (membership == null || membership.frozen == null) continue;
                if (merged.add(membership.frozen)) live.raise(membership.frozen);
                membership.frozen = null;
                suspects.remove(room);
            }
        }

        /** Returns the verdict "incomplete" for each of these rooms that is live and has an unreported gap. */
        private List<JSONArray> reportGaps(Iterable<String> candidates) {
            List<JSONArray> events = new ArrayList<>();
            for (String room : candidates) {
                Membership membership = rooms.get(room);
                if (membership != null && membership.frozen == null && gaps.containsKey(room)) events.add(verdict(room, null));
            }
            return events;
        }

        /** Returns the event for a server's verdict, corrected by what only the client knows. */
        private JSONArray verdict(String room, String serverReason) {
            // After `more`, the server cannot tell a first join from a ticket that was left out.
            boolean isExcused = firstJoins.remove(room) && hasSentMore && "invalid".equals(serverReason);
            String gap = gaps.remove(room);
            String ownReason = expired.remove(room) ? "expired" : omitted.contains(room) ? "invalid" : gap;
            String reason = serverReason == null || isExcused ? ownReason : serverReason;
            String ticket = rooms.containsKey(room) ? rooms.get(room).ticket : null;
            return reason == null ? array(EVENT_REJOINED, room, ticket, true) : array(EVENT_REJOINED, room, ticket, false, reason);
        }

        static int bytes(String text) {
            return text.getBytes(UTF_8).length;
        }

        private static void evictOldest(Set<String> ordered, int limit) {
            if (ordered.size() > limit) ordered.remove(ordered.iterator().next());
        }

        private static JSONArray array(Object... items) {
            JSONArray array = new JSONArray();
            for (Object item : items) array.put(item != null ? item : JSONObject.NULL);
            return array;
        }

        private static JSONArray list(JSONObject object, String field) {
            JSONArray list = object.optJSONArray(field);
            return list != null ? list : new JSONArray();
        }

        /** On Android, {@code optString} turns a JSON null into "null", which is a valid room name. */
        private static String text(JSONArray array, int index) {
            return array.isNull(index) ? null : array.optString(index);
        }

        private static List<String> texts(JSONObject object, String field) {
            JSONArray list = list(object, field);
            List<String> texts = new ArrayList<>();
            for (int index = 0; index < list.length(); index++) texts.add(text(list, index));
            return texts;
        }

        /** The well-formed entries of a list of rooms with tickets or reasons. */
        private static List<JSONArray> pairs(JSONObject control, String field) {
            JSONArray list = list(control, field);
            List<JSONArray> pairs = new ArrayList<>();
            for (int index = 0; index < list.length(); index++) {
                JSONArray pair = list.optJSONArray(index);
                if (pair != null && pair.length() >= 2) pairs.add(pair);
            }
            return pairs;
        }
    }

    private static final class Membership {
        String ticket;
        /** Null while the room is live. Rooms share these objects, so a frozen one is never modified. */
        ResumePoint frozen;

        Membership(String ticket, ResumePoint frozen) {
            this.ticket = ticket;
            this.frozen = frozen;
        }
    }

    /** Rooms with equal resume points, and the most recent of those. */
    private static final class Group {
        final List<String> rooms = new ArrayList<>();
        ResumePoint point;
    }

    /** The point from which a replay resumes: a position, and a cursor with the highest message number of each origin. */
    private static final class ResumePoint {
        /** An offset or a position. */
        private static final Pattern OFFSET = Pattern.compile("([A-Za-z0-9_-]{8})\\.([0-9]{1,16})");
        /** The number of origins that servers accept in a cursor. */
        private static final int MAX_ORIGINS = 4096;
        /** Twice the longest time for which servers keep a message. */
        private static final long RETENTION_US = 600_000_000;
        /** Lower numbers come from emitters. */
        private static final long FIRST_STAMP = 1L << 48;
        private static final String ALL_EMITTERS = "________";

        /** Orders resume points: the highest one is sent first, and left out last. */
        long recency;
        private String position;
        /** Ordered by the last raise, so that the limit evicts the origin that has been quiet for longest. */
        private final Map<String, Long> seen = new LinkedHashMap<>();
        /** For each origin, the number of the first position after its last raise. */
        private final Map<String, Long> quietSinceUs = new HashMap<>();

        ResumePoint copy() {
            ResumePoint copy = new ResumePoint();
            copy.position = position;
            copy.raise(this);
            return copy;
        }

        void raise(String offset) {
            Matcher parts = OFFSET.matcher(offset);
            if (parts.matches()) raise(parts.group(1), Long.parseLong(parts.group(2)), null);
        }

        void raise(JSONObject cursor) {
            for (Iterator<?> origins = cursor.keys(); origins.hasNext(); ) {
                String origin = (String) origins.next();
                if (cursor.opt(origin) instanceof Number) raise(origin, cursor.optLong(origin), null);
            }
        }

        void raise(ResumePoint other) {
            for (Map.Entry<String, Long> entry : other.seen.entrySet()) raise(entry.getKey(), entry.getValue(), other.quietSinceUs.get(entry.getKey()));
        }

        /** Sets the position, and drops the origins whose messages have expired on all servers. */
        void moveTo(String position) {
            this.position = position;
            Matcher parts = OFFSET.matcher(position);
            if (!parts.matches()) return;
            long nowUs = Long.parseLong(parts.group(2));
            for (String origin : new ArrayList<>(seen.keySet())) {
                Long sinceUs = quietSinceUs.get(origin);
                if (sinceUs == null) quietSinceUs.put(origin, nowUs);
                else if (nowUs - sinceUs > RETENTION_US) drop(origin);
            }
        }

        /** Replaces the origins of emitters with one stamp that covers their messages, except those in {@code keep}. */
        void retireEmitters(long until, List<String> keep) {
            Set<String> kept = new HashSet<>(keep);
            for (String origin : new ArrayList<>(seen.keySet())) {
                if (seen.get(origin) < FIRST_STAMP && !kept.contains(origin)) drop(origin);
            }
            raise(ALL_EMITTERS, until, null);
        }

        /** A text that is the same for equal resume points. */
        String content() {
            return position + new TreeMap<>(seen);
        }

        JSONObject toJson() throws JSONException {
            JSONObject cursor = new JSONObject();
            for (Map.Entry<String, Long> entry : seen.entrySet()) cursor.put(entry.getKey(), entry.getValue().longValue());
            return new JSONObject().put("position", position != null ? position : JSONObject.NULL).put("seen", cursor);
        }

        private void raise(String origin, long number, Long sinceUs) {
            Long known = seen.get(origin);
            if (known != null && known >= number) return;
            drop(origin);
            seen.put(origin, number);
            quietSinceUs.put(origin, sinceUs);
            if (seen.size() > MAX_ORIGINS) drop(seen.keySet().iterator().next());
        }

        private void drop(String origin) {
            seen.remove(origin);
            quietSinceUs.remove(origin);
        }
    }
}
