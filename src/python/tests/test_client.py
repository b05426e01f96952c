"""`keep_up` and `list_presence`, with the clients of python-socketio."""

import os
import signal
import threading

import engineio
import pytest
import roomcast
import socketio
from bots import SETTINGS, Bot, do, done
from features import Cluster
from harness import APPS, DEADLINE_SECONDS, TESTS, at_end, free_port, python, serve, until
from puppets import install
from roomcast import testing
from roomcast._client import acks, backlog, receiver
from roomcast._runtime import run

KINDS = ["threads", "asyncio"]
JOINED = ["~rc", {"tickets": [["a", "ticket"]], "live": ["a"], "position": "AAAAAAAA.1000", "rejoined": [["a", None]]}]
each_kind = pytest.mark.parametrize("kind", KINDS)
each_transport = pytest.mark.parametrize("transport", ["polling", "websocket"])


@pytest.fixture(scope="module")
def cluster():
    return Cluster("asgi", "threading")


@pytest.fixture(scope="module")
def scripted():
    return serve("uvicorn", "scripted:app")


def message(number, *args):
    return ["~rc", f"AAAAAAAA.{number}", "said", *(args or [number])]


def cursor_of(bot):
    return bot.call("auth")["roomcast"]["groups"][0]["seen"]


@each_kind
@pytest.mark.parametrize("transport", ["polling", "websocket", "upgrade"])
def test_a_client_misses_nothing_while_it_moves_between_servers(cluster, kind, transport):
    first, second = cluster.servers
    room = f"moving {kind} {transport}"
    auth = {"rejoin": room}
    bot = Bot(kind, transport, prepare=lambda sio: roomcast.keep_up(roomcast.keep_up(sio))).connect(first.url, auth=auth)
    bot.until(lambda: bot.verdicts(room))
    expected = []
    for verdicts, server, count in [(2, second, 2000), (3, first, 3)]:
        bot.disconnect()
        missed = [number.to_bytes(2, "big") if number % 2 else number for number in range(count)]
        # As arguments, they would be too many attachments for one packet.
        first.do("show", f"say({room!r}, {missed!r})")
        bot.connect(server.url, auth=auth)
        first.do("say", room, ["live"])
        expected += [*missed, "live"]
        bot.until(lambda: bot.said()[-1:] == ["live"] and len(bot.said()) >= len(expected))  # noqa: B023
        # Messages do not wait for the verdict.
        bot.until(lambda verdicts=verdicts: bot.verdicts(room) == [None] * verdicts)
    assert bot.said() == expected
    assert auth == {"rejoin": room}


@each_kind
def test_each_namespace_has_its_own_replay(cluster, kind):
    first, second = cluster.servers

    async def auth():
        return {}

    bot = Bot(kind, "websocket", ["/", "/plain"])
    for turn, server in enumerate([first, second], 1):
        bot.connect(server.url, auth=auth if bot.is_async else dict)
        bot.call("do", "rejoin", "me", kind)
        bot.call("rejoin", kind, namespace="/plain")
        bot.until(lambda turn=turn: bot.verdicts(kind) == bot.verdicts(kind, "/plain") == [None] * turn)
        bot.disconnect()
        for namespace in bot.namespaces:
            first.do("show", f"sio.emit('said', {namespace!r}, to={kind!r}, namespace={namespace!r})")
    assert (bot.said(), bot.said("/plain")) == (["/"], ["/plain"])


@pytest.mark.parametrize(
    ("ending", "serializer"),
    [(signal.SIGTERM, "default"), (signal.SIGKILL, "msgpack")],
    ids=["shutdown", "crash"],
)
def test_clients_return_by_themselves_when_their_server_ends(ending, serializer):
    first, second = Cluster("asgi", "asgi", SERIALIZER=serializer).servers
    target = [first.url]
    bots = [Bot(kind, transport, serializer=serializer) for kind in KINDS for transport in ["polling", "websocket"]]
    for bot in bots:
        bot.connect(lambda: target[0], auth={"rejoin": "lobby"})
        bot.until(lambda bot=bot: bot.verdicts("lobby"))
    second.do("say", "lobby", [1])
    first.signal(ending)
    first.wait()
    second.do("say", "lobby", [2, b"3"])
    target[0] = second.url
    for bot in bots:
        bot.until(lambda bot=bot: len(bot.verdicts("lobby")) > 1)
        assert (bot.said(), bot.verdicts("lobby")) == ([1, 2, b"3"], [None, None])


@each_kind
@each_transport
def test_a_handler_can_respond_to_an_event_from_before_the_connect_packet(scripted, kind, transport):
    bot = Bot(kind, transport)
    answers = []

    @bot.on("greeting")
    async def greeting():
        answers.append(await done(bot.sio.call("echo", "hello")))

    bot.connect(scripted.url, auth={"greet": True})
    assert bot.until(lambda: answers) == ["hello"]


@each_kind
def test_a_failed_post_ends_the_waiting_poll(kind):
    bot = Bot(kind, "polling").connect(serve("uvicorn", "scripted:app", env={"PING_INTERVAL": 600}).url)
    bot.call("fail_next_post")
    do(bot.sio.emit, "echo", 1)
    bot.until_connects(2)


@each_kind
def test_a_handler_that_holds_events_back_is_reported(scripted, kind, caplog, monkeypatch):
    monkeypatch.setattr(backlog, "SLOW_SECONDS", 0)
    bot = Bot(kind, "websocket").connect(scripted.url)
    began = []

    @bot.on("slow")
    async def slow():
        began.append(True)
        await bot.wait_for(lambda: "start_background_task" in caplog.text)

    bot.play(["slow"])
    bot.until(lambda: began)
    bot.play(["said", 1], ["said", 2])
    bot.until(lambda: bot.said() == [1, 2])
    assert caplog.text.count("start_background_task") == 1


@each_kind
def test_a_late_call_makes_the_first_replay_incomplete(cluster, kind, caplog):
    url, auth = cluster.servers[0].url, {"rejoin": "late"}
    bot = Bot(kind, "websocket", prepare=id).connect(url, auth=auth)
    roomcast.keep_up(bot.sio)
    assert "call keep_up before the client connects" in caplog.text
    for expected in [["invalid"], ["invalid", None]]:
        bot.disconnect()
        bot.connect(url, auth=auth)
        bot.until(lambda expected=expected: bot.verdicts("late") == expected)


@each_kind
def test_presence_lists_follow_the_room_until_they_end(cluster, kind):
    def enter(user, server):
        bot = Bot(kind, "websocket", prepare=id)
        lists = []
        end = roomcast.list_presence(bot.sio, "people", lambda *args: lists.append(args))
        return bot.connect(server.url, auth={"join": [room], "data": {"user": user}}), lists, end

    room = f"hall {kind}"
    ann, early, end = enter("Ann", cluster.servers[0])
    bob, _, _ = enter("Bob", cluster.servers[1])
    until(lambda: early[-1:] == [({"Ann": 1, "Bob": 1}, room)], lambda: early)
    end()
    late = []

    async def show(people, _):
        late.append(people)

    async def add():
        roomcast.list_presence(ann.sio, "people", show)

    do(add) if ann.is_async else roomcast.list_presence(ann.sio, "people", lambda people, _: late.append(people))
    until(lambda: late)
    bob.disconnect()
    until(lambda: late[-1] == {"Ann": 1}, lambda: late)
    assert late[0] == early[-1][0] == {"Ann": 1, "Bob": 1}


@each_kind
@each_transport
def test_handlers_run_one_at_a_time_and_may_call_or_fail(scripted, kind, transport, caplog):
    bot = Bot(kind, transport)
    steps = []

    @bot.on("connect")
    async def connect():
        steps.append(await done(bot.sio.call("echo", "connected")))

    @bot.on("said")
    async def said(number):
        steps.append(number)
        if number == 1:
            raise RuntimeError("the handler is broken")
        steps.append(await done(bot.sio.call("echo", bytes([number]))))

    bot.sio.on("question", lambda value: (value, b"!"))
    bot.connect(scripted.url)
    assert steps == ["connected"]
    bot.play(message(1), message(2), message(2), message(3))
    bot.call("ask", 7)
    bot.until(lambda: bot.received("answer") == [(7, b"!")])
    assert steps == ["connected", 1, 2, b"\x02", 3, b"\x03"]
    assert "the handler is broken" in caplog.text


@pytest.fixture
def patient(monkeypatch):
    """No limit ends a wait, so neither a slow machine changes the order, nor does a deadlock resolve itself."""
    monkeypatch.setattr(acks, "HANDLER_SECONDS", 600)
    monkeypatch.setattr(acks, "CALLBACK_SECONDS", 600)


@each_kind
@each_transport
@pytest.mark.usefixtures("patient")
def test_an_acknowledgement_keeps_its_place_among_the_events(scripted, kind, transport):
    bot = Bot(kind, transport)
    prices = []

    @bot.on("price")
    async def store(price):
        await done(bot.sio.sleep(0.005))
        prices.append(price)

    bot.connect(scripted.url)
    prices.append(bot.call("play_and_answer", [["price", price] for price in range(12)], 12))
    assert prices == list(range(13))
    do(bot.sio.emit, "play_and_answer", ([["price", 13], ["price", 14]], 15), callback=prices.append)
    bot.until(lambda: len(prices) == 16)
    assert prices == list(range(16))


@each_kind
@pytest.mark.usefixtures("patient")
def test_a_callback_can_call_while_later_events_wait_for_it(scripted, kind):
    bot = Bot(kind, "websocket").connect(scripted.url)

    async def callback(_):
        answer = await done(bot.sio.call("play_and_answer", ([["said", "later"]], "answer")))
        bot.events.append(("/", "said", [answer]))

    do(bot.sio.emit, "echo", 1, callback=callback if bot.is_async else lambda value: run(callback(value)))
    bot.until(lambda: len(bot.said()) == 2)
    assert bot.said() == ["answer", "later"]


@each_kind
@pytest.mark.usefixtures("patient")
def test_a_handler_can_call_through_another_thread_or_task(scripted, kind):
    bot = Bot(kind, "websocket")
    answers = []

    @bot.on("ask")
    async def ask():
        task = bot.sio.start_background_task(bot.sio.call, "echo", 1)
        answers.append(await task if bot.is_async else task.join())

    bot.connect(scripted.url).play(["ask"])
    bot.until(lambda: answers)


@each_kind
def test_a_handler_can_wait_for_a_call_and_a_callback_for_an_event(scripted, kind):
    bot = Bot(kind, "websocket")
    answers = []

    @bot.on("wait")
    async def wait():
        await bot.wait_for(lambda: answers)

    async def callback(_):
        await done(bot.sio.emit("play", [["said", 2]]))
        await bot.wait_for(lambda: bot.said() == [1, 2])
        answers.append("callback")

    answers.append(bot.connect(scripted.url).call("play_and_answer", [["wait"], ["said", 1]], "call"))
    do(bot.sio.emit, "echo", 1, callback=callback if bot.is_async else lambda value: run(callback(value)))
    bot.until(lambda: answers == ["call", "callback"])


@each_kind
def test_acknowledgements_pass_a_long_backlog_of_quick_handlers_until_it_is_empty(scripted, kind, monkeypatch):
    bot = Bot(kind, "websocket")
    handled, answers = [], []

    @bot.on("job")
    async def job(number):
        if len(answers) < 2:
            await done(bot.sio.sleep(0.02))
        handled.append(number)

    bot.connect(scripted.url)
    answers.append(bot.call("play_and_answer", [["job", number] for number in range(500)], "first"))
    # The second one does not wait again.
    monkeypatch.setattr(acks, "HANDLER_SECONDS", 600)
    second = bot.call("echo", "second")
    assert len(handled) < 500
    answers.append(second)
    bot.until(lambda: len(handled) == 500 and not receiver.Receiver.of(bot.sio)._backlog.is_busy)
    answers.clear()
    bot.call("play_and_answer", [["job", number] for number in range(500, 505)], "third")
    assert handled == list(range(505))


@each_kind
@pytest.mark.parametrize("events", [[], [["said", "earlier"]]])
@pytest.mark.usefixtures("patient")
def test_a_callback_does_not_wait_for_the_previous_one(scripted, kind, events):
    bot = Bot(kind, "websocket").connect(scripted.url)
    began, release = [], threading.Event()
    at_end(release.set)

    async def callback(number):
        began.append(number)
        await bot.wait_for(release.is_set)

    for number in range(5):
        sent = ([] if number else events, number)
        do(bot.sio.emit, "play_and_answer", sent, callback=callback if bot.is_async else lambda value: run(callback(value)))
    bot.until(lambda: len(began) == 5)
    release.set()
    bot.play(["said", "later"])
    bot.until(lambda: len(bot.said()) == len(events) + 1)


def test_a_blocked_handler_misses_no_ping():
    server = serve("uvicorn", "scripted:app", env={"PING_INTERVAL": 1})
    bots = [Bot(kind, transport) for kind in KINDS for transport in ["polling", "websocket"]]
    for bot in bots:

        @bot.on("wait")
        async def wait(bot=bot):
            # A timeout would end the handler, and release the next message.
            await done(bot.sio.call("outlast_pings", timeout=2 * DEADLINE_SECONDS))

        bot.connect(server.url).play(["wait"], message(1))
    for bot in bots:
        bot.until(bot.said)
        assert bot.received("disconnect") == []


@each_kind
def test_class_based_namespaces_get_replayed_events(scripted, kind):
    events = []

    class Handlers(socketio.AsyncClientNamespace if kind == "asyncio" else socketio.ClientNamespace):
        def on_said(self, number):
            events.append(number)

        def on_rejoined(self, room, ticket, is_complete, reason):
            events.append((room, ticket, is_complete, reason))

    bot = Bot(kind, "websocket")
    bot.sio.handlers.clear()
    bot.sio.register_namespace(Handlers("/"))
    bot.connect(scripted.url).play(JOINED, message(1))
    until(lambda: events == [("a", "ticket", True, None), 1], lambda: events)


@each_kind
def test_long_polling_carries_bursts_in_both_directions_with_fresh_tokens(kind):
    bot = Bot(kind, "polling").connect(serve("uvicorn", "scripted:app").url)
    answers = []

    @bot.on("said")
    async def said(number):
        await done(bot.sio.emit("echo", number, callback=answers.append))

    bot.play(*map(message, range(500)))
    bot.until(lambda: sorted(answers) == list(range(500)))
    tokens = bot.call("tokens")
    assert len(set(tokens)) == len(tokens) and all(token.strip("0123456789.") for token in tokens)
    assert bot.received("disconnect") == []
    assert engineio.payload.Payload.max_decode_packets == 16


@each_kind
@each_transport
def test_a_close_packet_is_final_only_after_a_disconnect_packet(scripted, kind, transport):
    bot = Bot(kind, transport).connect(scripted.url)
    bot.play(JOINED, message(1), None, message(2))
    bot.until_connects(2)
    assert cursor_of(bot) == {"AAAAAAAA": 1}
    bot.play(message(3), "1", None)
    do(bot.sio.wait)
    assert not bot.sio.connected
    assert [event for _, event, _ in bot.events] == ["connect", "rejoined", "said", "disconnect", "connect", "said", "disconnect"]


@each_kind
def test_a_client_with_only_a_presence_list_reconnects_after_a_close_packet(scripted, kind):
    bot = Bot(kind, "polling", prepare=lambda sio: roomcast.list_presence(sio, "people", print)).connect(scripted.url)
    bot.play(None)
    bot.until_connects(2)


@each_kind
def test_a_connection_that_ends_during_the_connect_handler_is_replaced(scripted, kind):
    bot = Bot(kind, "websocket")
    connects = []

    @bot.on("connect")
    async def connect():
        connects.append(bot.sio.get_sid())
        if len(connects) < 3:
            await done(bot.sio.emit("play", [None]))
            await bot.wait_for(lambda: bot.sio.get_sid() != connects[-1])

    bot.connect(scripted.url)
    bot.until(lambda: len(connects) == 3 and bot.sio.connected)
    assert bot.call("auth")["roomcast"]["was"] == connects[:2]


@each_kind
def test_a_client_that_has_given_up_reconnects_after_its_next_connect(scripted, kind):
    urls = [scripted.url, f"http://127.0.0.1:{free_port()}"]
    bot = Bot(kind, "websocket", reconnection_attempts=1).connect(lambda: urls.pop(0))
    bot.play(None)
    bot.until(lambda: not urls)
    do(bot.sio.wait)
    bot.connect(scripted.url).play(None)
    bot.until_connects(3)


@each_kind
@each_transport
def test_a_handler_can_disconnect_and_connect_again(scripted, kind, transport):
    bot = Bot(kind, transport)

    @bot.on("move")
    async def move():
        await done(bot.sio.disconnect())
        await done(bot.sio.connect(scripted.url, transports=bot.transports, wait_timeout=600))

    bot.connect(scripted.url).play(JOINED, message(1), ["move"])
    bot.until_connects(2)
    assert cursor_of(bot) == {"AAAAAAAA": 1}


@each_kind
@each_transport
def test_packets_that_cannot_be_decoded_are_reported(scripted, kind, transport):
    bot = Bot(kind, transport).connect(scripted.url)
    bot.play(JOINED, '51-["~rc","AAAAAAAA.1","said",oops]', b"skipped", '2["unkept",oops]', message(2))
    bot.until(bot.said)
    assert (bot.said(), bot.verdicts("a"), bot.received("disconnect")) == ([2], [None, "lost"], [])
    bot.play("illegible", message(3))
    bot.until_connects(2)
    assert (bot.said(), cursor_of(bot)) == ([2], {"AAAAAAAA": 2})


def test_asyncio_takes_a_message_above_the_limit_of_aiohttp(scripted):
    bot = Bot("asyncio", "websocket").connect(scripted.url)
    bot.call("large", 5 << 20)
    bot.until(bot.said)


@each_kind
@each_transport
def test_a_full_backlog_pauses_the_reader_or_ends_the_connection(scripted, kind, transport, monkeypatch, caplog):
    monkeypatch.setattr(receiver, "PAUSE_BYTES", 5000)
    monkeypatch.setattr(receiver, "MAX_BACKLOG_BYTES", 10_000)
    bot = Bot(kind, transport)
    backlog = receiver.Receiver.of(bot.sio)._backlog
    release = threading.Event()
    at_end(release.set)

    @bot.on("wait")
    async def wait():
        await bot.wait_for(release.is_set)

    bot.connect(scripted.url).play(JOINED, ["wait"], *map(message, range(100)))
    bot.until(lambda: backlog.size_bytes >= 5000)
    release.set()
    bot.until(lambda: bot.said() == list(range(100)))
    assert bot.received("disconnect") == []

    release.clear()
    bot.play(["wait"], *map(message, range(100, 200)))
    bot.until(lambda: backlog.size_bytes >= 5000)
    do(bot.sio.emit, "nothing", callback=print)
    bot.until(lambda: "ends its connection" in caplog.text)
    release.set()
    bot.until_connects(2)
    last = cursor_of(bot)["AAAAAAAA"]
    assert last < 199 and bot.said() == list(range(last + 1))


@pytest.mark.parametrize(("transport", "max_payload"), [("polling", None), ("websocket", 3000)])
def test_the_handshake_stays_within_the_limit_of_the_server(transport, max_payload):
    server = serve("uvicorn", "scripted:app", env={"MAX_PAYLOAD": 3000})
    bot = Bot("threads", transport, prepare=lambda sio: roomcast.keep_up(sio, max_payload=max_payload)).connect(server.url)
    for number in range(10):
        bot.call("play", [["~rc", {"tickets": [[f"room {number}", "t" * 500]]}]])
    bot.disconnect()
    field = bot.connect(server.url, auth={"token": "x" * 1000}).call("auth")["roomcast"]
    assert field["more"] and [room for room, _ in field["tickets"]] == ["room 9", "room 8", "room 7"]


@pytest.mark.parametrize("kind", [socketio.SimpleClient, socketio.AsyncSimpleClient])
def test_simple_clients_keep_up(scripted, kind):
    client = roomcast.keep_up(kind(**SETTINGS))
    do(client.connect, scripted.url, wait_timeout=60)
    at_end(do, client.disconnect)
    first = client.sid
    do(client.emit, "play", [JOINED, message(1), None])
    assert [do(client.receive), do(client.receive)] == [["rejoined", "a", "ticket", True, None], ["said", 1]]
    until(lambda: client.sid not in (None, first))
    assert do(client.call, "auth")["roomcast"]["tickets"] == [["a", "ticket"]]


def test_a_client_of_the_testing_kit_keeps_up():
    with testing.Cluster.start(2, "features:app", cwd=APPS, env={"MODE": "asgi"}, timeout=60) as servers:
        ann, bob = servers.client(0, auth={"rejoin": "kit"}, prepare=roomcast.keep_up), servers.client(1)
        servers.eventually(lambda: ann.count("rejoined"))
        servers.freeze(0)
        bob.emit_with_ack("do", ("say", "kit", ["missed"]))
        servers.kill(0)
        assert ann.next("said") == "missed"


def test_wrong_arguments_and_unsupported_versions_are_named():
    with pytest.raises(TypeError, match=r"expected a socketio\.Client"):
        roomcast.keep_up(socketio.Client)
    with pytest.raises(ValueError, match="max_payload"):
        roomcast.keep_up(socketio.Client(**SETTINGS), max_payload=0)
    with pytest.raises(TypeError, match="show"):
        roomcast.list_presence(socketio.Client(**SETTINGS), "people", None)
    renamed = socketio.Client(**SETTINGS)
    del renamed._connect_event
    with pytest.raises(roomcast.StartError, match=r"does not support python-socketio .*_connect_event"):
        roomcast.keep_up(renamed)


def test_a_client_starts_no_node_and_loads_no_server_hooks():
    source = """
import os, sys, roomcast, socketio
threads = os.listdir("/proc/self/task")
roomcast.keep_up(socketio.Client())
assert os.listdir("/proc/self/task") == threads
assert not {"roomcast._lifecycle.core", "roomcast._lifecycle.process"} & set(sys.modules)
"""
    assert python("-c", source).wait() == 0


@pytest.mark.slow
def test_the_oldest_client_keeps_up(tmp_path_factory):
    folders = [install(tmp_path_factory.mktemp("old"), it) for it in ["python-socketio==5.10.0", "python-engineio==4.8.0"]]
    env = {"PYTHONPATH": os.pathsep.join([*map(str, folders), os.environ.get("PYTHONPATH", "")])}
    selected = "one_at_a_time or bursts or close_packet or decoded"
    tests = python("-m", "pytest", TESTS / "test_client.py", "-p", "no:cacheprovider", "--tb=short", "-k", selected, env=env)
    until(lambda: not tests.is_running(), "the end of pytest", timeout=200)
    assert tests.wait() == 0
