"""The first example of the README, beside the libraries that `TOOLS` names."""

import os
import re
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import fastapi

TOOLS = os.environ["TOOLS"].split()
README = Path(__file__).resolve().parents[2] / "README.md"
observed: list[str] = []
traces: set[int] = set()


class SentryMock(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(200)
        self.end_headers()


def observer(app: Callable) -> Callable:
    async def serve(scope: dict, receive: Callable, send: Callable) -> None:
        async def observe(message: dict) -> None:
            observed.append(message.get("text") or "")
            await send(message)

        await app(scope, receive, observe)

    return serve


if "sentry" in TOOLS:
    import sentry_sdk

    mock = HTTPServer(("127.0.0.1", 0), SentryMock)
    threading.Thread(target=mock.serve_forever, daemon=True).start()
    sentry_sdk.init(dsn=f"http://key@127.0.0.1:{mock.server_port}/1", traces_sample_rate=1.0, http_proxy="")

source = re.search(r"```python\n(.*?)```", README.read_text(), re.S)[1]
example: dict = {}
exec(source.replace("AsyncManager()", "AsyncManager(batch_writes=False)") if "unbatched" in TOOLS else source, example)
sio = example["sio"]
sio.on("join", sio.enter_room)
app = fastapi.FastAPI()
app.get("/observed")(lambda: sum('"said"' in text for text in observed))
app.get("/traces")(lambda: len(traces))
app.mount("/", example["app"])

if "observer" in TOOLS:
    app.add_middleware(observer)
if "admin" in TOOLS:
    # The Admin UI of python-socketio 5.20 passes an argument that python-engineio 4.16 lacks, so every poll would fail.
    respond = sio.eio._ok
    sio.eio._ok = lambda jsonp_index=None, **options: respond(**options)
    # Neither a ping nor a report changes the figures during a test.
    sio.eio.ping_interval = 3600
    admin = sio.instrument(auth=False, server_stats_interval=3600)
    sio.on("figures", lambda _: figures.append(admin.event_buffer.get_and_clear()))
    figures: list[list[dict]] = []
    sio.on("last figures", lambda _: figures[-1])
if "otel" in TOOLS:
    from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
    from opentelemetry.sdk.trace import Span, SpanProcessor, TracerProvider

    class Traces(SpanProcessor):
        def on_start(self, span: Span, parent_context: object = None) -> None:
            if span.name.endswith("websocket send"):
                traces.add(span.context.trace_id)

    provider = TracerProvider()
    provider.add_span_processor(Traces())
    FastAPIInstrumentor.instrument_app(app, tracer_provider=provider, exclude_spans=None if "spans" in TOOLS else ["send"])
