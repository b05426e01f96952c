"""The table of inspections matches the source and the pinned libraries, and a failed inspection warns once."""

import ast
import asyncio
import importlib.metadata
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType, ModuleType

import pytest
from harness import APPS, TESTS, js_clients, until
from roomcast._errors import forget_warnings
from roomcast._patches import inspections
from roomcast._patches.frames import first_call
from roomcast._patches.inspections import SEARCHES, TESTED, Inspection
from roomcast._web.accept_queue import connect_all
from roomcast._web.asgi import behind_known_wrappers
from web_servers import complaints, start

PACKAGE = TESTS.parent / "roomcast"
NAMED = {name: row for name, row in vars(inspections).items() if isinstance(row, Inspection)}
INTROSPECTION = re.compile(
    r"\b(f_(locals|globals|code)|(cr|gr|gi|ag|tb)_frame|co_(name|qualname|names|varnames|freevars)|__(closure|globals|self)__"
    r"|_getframe|currentframe|_?current_frames|get_(objects|referents|referrers|stack)|inspect\.stack|getclosurevars|getsource)\b"
    r"|\b(captured|is_defined_in|module_of)\("
)
LIBRARY = Inspection("Hypercorn", "library", ("serve",), ("port",), "it is slow")
Warnings = Callable[[], list[str]]


@pytest.fixture
def warnings(caplog: pytest.LogCaptureFixture) -> Warnings:
    forget_warnings()
    return lambda: [text for text in caplog.messages if text.startswith("roomcast cannot inspect")]


def sources() -> dict[str, str]:
    return {".".join(file.relative_to(PACKAGE).with_suffix("").parts): file.read_text() for file in PACKAGE.rglob("*.py")}


def readers_in(modules: dict[str, str], pattern: re.Pattern[str] = INTROSPECTION) -> Iterator[str]:
    """The top-level definitions that use introspection."""
    for module, source in modules.items():
        if module != "_patches.inspections" and pattern.search(source):
            lines = source.splitlines()
            for node in ast.parse(source).body:
                if not isinstance(node, ast.ImportFrom) and any(map(pattern.search, lines[node.lineno - 1 : node.end_lineno])):
                    yield f"{module}.{getattr(node, 'name', node.lineno)}"


def functions_in(code: CodeType, prefix: str = "") -> Iterator[tuple[str, CodeType]]:
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield (name := f"{prefix}.{inner.co_name}"), inner
            yield from functions_in(inner, name)


def module_from(name: str, source: str) -> ModuleType:
    module = ModuleType(name)
    exec(f"import sys\n{source}", vars(module))
    return module


def test_the_tested_versions_are_the_pinned_ones() -> None:
    pins = "".join(file.read_text() for file in TESTS.glob("requirements*.txt"))
    libraries = {row.library for row in NAMED.values()}.union(*(row.libraries for row in SEARCHES))
    assert {name: tuple(re.findall(rf"^{name}==(\d+\.\w+)", pins, re.MULTILINE)) for name in libraries} == TESTED


def test_only_the_declared_readers_use_introspection() -> None:
    declared = {reader for row in SEARCHES for reader in row.readers}
    found = readers_in(sources() | {"_web.new": "def find(function): return function.__closure__"})
    assert {module if (module := it.rpartition(".")[0]) in declared else it for it in found} == declared | {"_web.new.find"}


def test_named_variables_are_read_only_through_the_table() -> None:
    modules = sources()
    del modules["_patches.inspections"]
    in_any_frame = {"_requests._dispatchers_in", "_requests._loops", "_web.generic.is_request"}
    assert set(readers_in(modules, re.compile(r"f_locals|Inspection\("))) == {"_patches.frames.Call", *in_any_frame}
    source = "".join(modules.values())
    assert [name for name in NAMED if name not in source] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMED)
def test_the_installed_library_has_the_declared_names(name: str) -> None:
    row = NAMED[name]
    path = Path(importlib.metadata.distribution(row.library).locate_file(row.module.replace(".", "/")))
    file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    functions = list(functions_in(compile(file.read_bytes(), file, "exec")))
    variables = set()
    for function in row.functions:
        [code] = [code for qualified, code in functions if qualified.endswith(f".{function}")]
        variables.update(code.co_varnames, code.co_cellvars, code.co_freevars)
    assert variables >= set(row.variables)


@pytest.mark.parametrize(
    ("source", "port", "count"),
    [
        pytest.param("def serve(port=80): return sys._getframe()\nframe = serve()", 80, 0, id="unchanged"),
        pytest.param("def serve(): return sys._getframe() or (port := 80)\nframe = serve()", None, 0, id="not assigned yet"),
        pytest.param("def serve(port): pass\nframe = sys._getframe()", None, 0, id="not serving"),
        pytest.param("frame = sys._getframe(1)", None, 0, id="changed but not running"),
        pytest.param("def serve(number=80): return sys._getframe()\nframe = serve()", None, 1, id="renamed variable"),
        pytest.param("def run(port=80): return sys._getframe()\nframe = run()", None, 1, id="renamed function"),
        pytest.param("def run(port=80): return sys._getframe()\nserve = run\nframe = serve()", None, 1, id="alias"),
    ],
)
def test_only_a_running_library_with_other_names_warns(
    source: str, port: int | None, count: int, warnings: Warnings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "library", library := module_from("library", source))
    for _ in range(2):
        call = first_call(LIBRARY, [library.frame])
        assert (call and call.get("port")) == port
    assert len(warnings()) == count


def test_a_function_is_found_by_its_name_in_another_major_version(warnings: Warnings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "library", library := module_from("library", "def run(port): return sys._getframe()"))
    call = first_call(LIBRARY._replace(renamed=("run",)), [library.run(80)])
    assert (call and call["port"]) == 80
    assert warnings() == []


@pytest.mark.parametrize(("error", "count"), [(KeyError, 0), (AttributeError, 1)])
def test_a_missing_attribute_of_a_variable_warns(error, count, warnings):
    with LIBRARY.reading():
        raise error
    assert len(warnings()) == count


@pytest.mark.usefixtures("warnings")
@pytest.mark.parametrize(("error", "count"), [(ConnectionResetError, 0), (TypeError, 1)])
def test_a_web_server_that_cannot_take_queued_connections_warns(error, count, caplog):
    async def connect():
        raise error

    async def main():
        await connect_all([connect(), connect()])

    asyncio.run(main())
    assert caplog.text.count("resets queued requests") == count


def test_an_undeclared_variable_is_refused() -> None:
    frame = module_from("library", "def serve(port, host): return sys._getframe()").serve(80, "")
    with pytest.raises(AssertionError, match="host is not in the table"):
        first_call(LIBRARY, [frame]).get("host")


@pytest.mark.parametrize(
    ("function", "variable", "count"), [("_sentry_send", "send", 0), ("other", "send", 1), ("_sentry_send", "other", 1)]
)
def test_a_changed_wrapper_of_sentry_warns_and_is_not_skipped(function: str, variable: str, count: int, warnings: Warnings) -> None:
    source = f"def wrap({variable}):\n def {function}(): {variable}()\n return {function}"
    wrapper = module_from("sentry_sdk.integrations.starlette", source).wrap(print)
    for _ in range(2):
        assert behind_known_wrappers(wrapper) is (wrapper if count else print)
    assert len(warnings()) == count


@pytest.mark.slow
@pytest.mark.parametrize("name", ["servers", "shutdown_event", "secure_sockets", "worker_serve", "asyncio_worker"])
def test_hypercorn_with_another_name_warns_once_and_serves(name: str, tmp_path: Path) -> None:
    shutil.copytree(importlib.metadata.distribution("Hypercorn").locate_file("hypercorn"), tmp_path / "hypercorn")
    for file in tmp_path.rglob("*.py"):
        file.write_text(re.sub(rf"\b{name}\b", f"renamed_{name}", file.read_text()))
    server = start("hypercorn", workers=1, env={"PYTHONPATH": f"{tmp_path}:{APPS}"})
    [client] = js_clients(server.url, transports=["websocket"])
    server.get("/app/say/hello")
    until(lambda: client.received("said") == ["hello"], lambda: client.events)
    client.close()
    server.signal()
    server.wait()
    [warning] = complaints(server)
    assert re.search(r"cannot inspect .* so a shutdown may drop .* tested version: Hypercorn \d", warning)


@pytest.mark.slow
@pytest.mark.parametrize("interface", ["asgi", "asginl"])
@pytest.mark.parametrize(("infix", "count"), [("", 0), ("unknown_", 1)], ids=["Granian 2", "unknown"])
def test_granian_is_recognized_by_the_names_of_version_2(interface: str, infix: str, count: int, tmp_path: Path) -> None:
    shutil.copytree(importlib.metadata.distribution("granian").locate_file("granian"), tmp_path / "granian")
    for file in tmp_path.glob("granian/server/*.py"):
        source = file.read_text().replace("_spawn_asgi_asyncio_", f"_spawn_asgi_{infix}")
        file.write_text(source.replace("_spawn_wsgi_gevent_", "_spawn_absent_"))
    server = start("granian", "--interface", interface, workers=1, env={"PYTHONPATH": f"{tmp_path}:{APPS}:{PACKAGE.parent}"})
    server.get("/app/say/hello")
    server.signal()
    server.wait()
    assert sum("cannot inspect MPServer" in line for line in complaints(server)) == count
