package roomcast;

import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Paths;
import java.util.ArrayList;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import org.json.JSONArray;
import org.json.JSONException;
import org.json.JSONObject;

/** Plays the replay vectors, whose file is the argument, against the state machine of {@link KeepUp}, and tests what they cannot express. */
final class StateTest {
    private static final int UNLIMITED = Integer.MAX_VALUE;
    private static int passed;
    private static int failed;

    private interface Test {
        void run(KeepUp.State state) throws JSONException;
    }

    public static void main(String[] arguments) throws Exception {
        JSONArray vectors = new JSONArray(new String(Files.readAllBytes(Paths.get(arguments[0])), StandardCharsets.UTF_8));
        if (vectors.length() == 0) throw new AssertionError("there are no vectors");
        for (int index = 0; index < vectors.length(); index++) {
            JSONObject vector = vectors.getJSONObject(index);
            run(vector.getString("name"), state -> play(state, vector.getJSONArray("steps")));
        }
        run("a ticket that does not fit makes its room incomplete, but not a first join", StateTest::omittedTickets);
        run("a handshake has at most 1,024 groups", StateTest::groupLimit);
        run("the oldest offsets and origins are evicted", StateTest::offsetAndOriginLimits);
        run("a quiet origin expires with the position", StateTest::quietOrigins);
        run("the events of a previous socket prove nothing", StateTest::staleEvents);
        run("a plain event cannot claim a complete replay", StateTest::plainVerdict);
        System.out.println(passed + " passed, " + failed + " failed");
        if (failed > 0) System.exit(1);
    }

    private static void play(KeepUp.State state, JSONArray steps) throws JSONException {
        for (int index = 0; index < steps.length(); index++) {
            JSONObject step = steps.getJSONObject(index);
            if (step.has("connect")) expect(step.get("connect"), state.handshake(UNLIMITED));
            else if (step.has("id")) state.connected(step.getString("id"));
            else if (step.has("receive")) expect(step.get("raise"), new JSONArray(state.receive(step.getJSONArray("receive"), false)));
            else if (step.has("refuse")) expect(step.get("raise"), new JSONArray(state.refuse(step.getString("refuse"), false)));
            else if (step.has("interrupt")) state.interrupted();
            else throw new AssertionError("unknown step " + step);
        }
    }

    private static void omittedTickets(KeepUp.State state) throws JSONException {
        receive(state, "['~rc', {tickets: [['old', 't1']], live: ['old'], position: 'AAAAAAAA.1'}]");
        state.handshake(UNLIMITED);
        receive(state, "['~rc', {tickets: [['né', 't2']], live: ['né'], position: 'AAAAAAAA.2'}]");
        int maxBytes = KeepUp.State.bytes(state.handshake(UNLIMITED).toString()) - 1;
        JSONObject field = state.handshake(maxBytes);
        expect(new JSONObject("{v: 2, was: [], tickets: [['né', 't2']], groups: [{rooms: 1, position: 'AAAAAAAA.2', seen: {}}], more: true}"), field);
        expect(true, KeepUp.State.bytes(field.toString()) <= maxBytes);
        JSONArray raised = receive(state, "['~rc', {tickets: [['old', 't3'], ['first', 't4']], rejoined: [['old', 'invalid'], ['first', 'invalid']]}]");
        expect(new JSONArray("[['rejoined', 'old', 't3', false, 'invalid'], ['rejoined', 'first', 't4', true]]"), raised);
    }

    private static void groupLimit(KeepUp.State state) throws JSONException {
        for (int room = 0; room <= 1024; room++) {
            receive(state, String.format("['~rc', {tickets: [['%s', 't']], progress: [{rooms: ['%<s'], seen: {AAAAAAAA: %<s}}]}]", room));
        }
        JSONObject field = state.handshake(UNLIMITED);
        expect(1024, field.getJSONArray("groups").length());
        expect(new JSONArray("['1', 't']"), field.getJSONArray("tickets").get(1023));
        expect(true, field.opt("more"));
    }

    private static void offsetAndOriginLimits(KeepUp.State state) throws JSONException {
        receive(state, "['~rc', {tickets: [['a', 't']], live: ['a']}]");
        for (int origin = 10_000_000; origin <= 10_016_384; origin++) receive(state, "['~rc', '" + origin + ".1', 'said']");
        JSONObject seen = firstCursor(state);
        expect(4096, seen.length());
        expect(true, seen.has("10016384"));
        expect(0, receive(state, "['~rc', '10000001.1', 'said']").length());
        expect(1, receive(state, "['~rc', '10000000.1', 'said']").length());
    }

    private static void quietOrigins(KeepUp.State state) throws JSONException {
        receive(state, "['~rc', {tickets: [['a', 't']], live: ['a']}]");
        receive(state, "['~rc', 'AAAAAAAA.1', 'said']");
        receive(state, "['~rc', 'BBBBBBBB.1', 'said']");
        receive(state, "['~rc', {position: 'AAAAAAAA.1000'}]");
        receive(state, "['~rc', 'BBBBBBBB.2', 'said']");
        receive(state, "['~rc', {position: 'AAAAAAAA.600001001'}]");
        expect(new JSONObject("{BBBBBBBB: 2}"), firstCursor(state));
    }

    private static void staleEvents(KeepUp.State state) throws JSONException {
        receive(state, "['~rc', {tickets: [['a', 't']], live: ['a']}]");
        state.handshake(UNLIMITED);
        expect(1, state.receive(new JSONArray("['~rc', 'AAAAAAAA.9', 'said']"), true).size());
        String control = "['~rc', {tickets: [['a', null]], progress: [{rooms: ['a'], seen: {AAAAAAAA: 9}}], rejoined: [['a', null], ['a', 'lost']]}]";
        expect(new JSONArray("[['rejoined', 'a', 't', false, 'lost']]"), new JSONArray(state.receive(new JSONArray(control), true)));
        receive(state, "['~rc', {live: ['a']}]");
        expect(new JSONObject(), firstCursor(state));
    }

    private static void plainVerdict(KeepUp.State state) throws JSONException {
        expect(new JSONArray("[['rejoined', 'a', 't1', false, 'invalid']]"), receive(state, "['rejoined', 'a', 't1', true]"));
        state.handshake(UNLIMITED);
        expect(new JSONArray("[['rejoined', 'a', 't2', false, 'invalid']]"), receive(state, "['~rc', {tickets: [['a', 't2']], rejoined: [['a', null]]}]"));
    }

    private static void run(String name, Test test) {
        try {
            test.run(new KeepUp.State());
            passed++;
        } catch (AssertionError | Exception error) {
            failed++;
            System.out.println("FAILED: " + name);
            error.printStackTrace(System.out);
        }
    }

    private static JSONArray receive(KeepUp.State state, String event) throws JSONException {
        return new JSONArray(state.receive(new JSONArray(event), false));
    }

    private static JSONObject firstCursor(KeepUp.State state) throws JSONException {
        return state.handshake(UNLIMITED).getJSONArray("groups").getJSONObject(0).getJSONObject("seen");
    }

    private static void expect(Object expected, Object actual) throws JSONException {
        if (!Objects.equals(comparable(expected), comparable(actual))) throw new AssertionError("expected " + expected + ", but got " + actual);
    }

    /** The types of org.json have no common notion of equality, and a number can be an Integer or a Long. */
    private static Object comparable(Object value) throws JSONException {
        if (value instanceof JSONArray) {
            JSONArray array = (JSONArray) value;
            List<Object> items = new ArrayList<>();
            for (int index = 0; index < array.length(); index++) items.add(comparable(array.get(index)));
            return items;
        }
        if (value instanceof JSONObject) {
            JSONObject object = (JSONObject) value;
            Map<String, Object> fields = new TreeMap<>();
            for (Iterator<?> names = object.keys(); names.hasNext(); ) {
                String name = (String) names.next();
                fields.put(name, comparable(object.get(name)));
            }
            return fields;
        }
        return value instanceof Integer ? (Object) ((Integer) value).longValue() : value;
    }
}
