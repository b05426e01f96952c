"""The docstrings, from which the API reference is generated, and the public types."""

import ast
import dataclasses
import importlib
import inspect
import itertools
import pkgutil
import re
import typing

import pytest
import roomcast
import signatures
from harness import APPS, REPOSITORY, python, until
from released_programs import RELEASED, TODAY

PACKAGE = TODAY / "roomcast"
EXPORTED = [f"{module}.{name}" for module in signatures.MODULES for name in importlib.import_module(module).__all__]
EXPORTED.remove("roomcast.client")
TWINS = ["roomcast.{}Manager", "roomcast.testing.{}Cluster", "roomcast.testing.{}Client"]


def own_bases(cls):
    return [base for base in cls.__mro__ if base.__module__.startswith("roomcast")]


def members_of(cls):
    """The public methods and properties, also those of private bases. An override needs its own docstring."""
    members = {name: value for base in reversed(own_bases(cls)) for name, value in vars(base).items()}
    has_constructor = cls.__name__ not in signatures.NOT_CONSTRUCTED and not dataclasses.is_dataclass(cls)
    return {
        name: getattr(value, "__func__", value)
        for name, value in members.items()
        if (not name.startswith("_") or (name == "__init__" and has_constructor))
        and (inspect.isroutine(value) or isinstance(value, property))
    }


def definitions():
    """The public classes, functions, methods and properties, by path."""
    found = {}
    for path in EXPORTED:
        value = pkgutil.resolve_name(path)
        if inspect.isclass(value) and typing.get_origin(value) is None:
            found[path] = value
            found.update({f"{path}.{name}": member for name, member in members_of(value).items()})
        elif callable(value) and typing.get_origin(value) is None:
            found[path] = inspect.unwrap(value)
    return found


DEFINITIONS = definitions()


def assignments(tree):
    """Pairs of an assigned name or attribute of `self`, and whether a docstring follows it."""
    for node in ast.walk(tree):
        is_scope = isinstance(node, ast.Module | ast.ClassDef) or getattr(node, "name", None) == "__init__"
        for statement, after in itertools.pairwise([*node.body, None] if is_scope else []):
            if isinstance(statement, ast.Assign | ast.AnnAssign):
                target = ast.unparse(statement.target if isinstance(statement, ast.AnnAssign) else statement.targets[0])
                if target.startswith("self.") or not isinstance(node, ast.FunctionDef):
                    yield target.removeprefix("self."), isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant)


def section(doc, title):
    found = re.search(rf"^{title}:\n((?:    .*\n|\n)+)", doc + "\n", re.MULTILINE)
    return found[1] if found else ""


def without_async(doc):
    """Also ignores line breaks, and the parentheses around an `await`."""
    return re.sub(r"await |async |Async|[()]", "", " ".join(doc.split()))


@pytest.mark.parametrize("path", DEFINITIONS)
def test_a_docstring_has_all_arguments_the_result_and_an_example(path):
    value = DEFINITIONS[path]
    doc = inspect.cleandoc(value.__doc__ or "")
    assert doc
    if inspect.isfunction(value):
        signature = inspect.signature(value)
        parameters = [name for name in signature.parameters if name not in ("self", "cls")]
        assert re.findall(r"^    \**(\w+): ", section(doc, "Args"), re.MULTILINE) == parameters
        assert bool(section(doc, "Returns") or section(doc, "Yields")) == (signature.return_annotation is not None)
    # The example of a constructor is in its class, and that of `Error` in the extension module's stub.
    if not isinstance(value, property) and path.rpartition(".")[2] not in [*signatures.HOOKS, "__init__", "Error"]:
        examples = re.findall(r"    ```python\n(.*?)    ```", section(doc, "Example"), re.DOTALL)
        assert examples
        for example in examples:
            compile(f"if True:\n{example}", path, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def test_modules_constants_and_type_aliases_have_docstrings():
    assert [name for name in signatures.MODULES if not importlib.import_module(name).__doc__] == []
    documented = {name for file in PACKAGE.rglob("*.py") for name, has_doc in assignments(ast.parse(file.read_text())) if has_doc}
    assert [path for path in EXPORTED if path not in DEFINITIONS and path.rpartition(".")[2] not in documented] == []


def test_attributes_have_docstrings():
    classes = {base for value in DEFINITIONS.values() if inspect.isclass(value) for base in own_bases(value)} - {roomcast.Error}
    assert [
        f"{cls.__name__}.{name}"
        for cls in classes
        for name, has_doc in assignments(ast.parse(inspect.getsource(cls)))
        if not name.startswith("_") and not has_doc
    ] == []


@pytest.mark.parametrize("twin", TWINS)
def test_twins_have_the_same_docstrings_and_parameters(twin):
    """Each has its own copy, because editors read the source."""
    blocking = members_of(pkgutil.resolve_name(twin.format("")))
    asynchronous = members_of(pkgutil.resolve_name(twin.format("Async")))
    assert blocking.keys() ^ asynchronous.keys() <= set(signatures.HOOKS)
    for name in blocking.keys() & asynchronous.keys():
        assert without_async(blocking[name].__doc__) == without_async(asynchronous[name].__doc__), name
        if inspect.isfunction(blocking[name]):
            assert inspect.signature(blocking[name]).parameters == inspect.signature(asynchronous[name]).parameters, name


def test_the_member_states_and_verdict_reasons_are_those_of_the_engine():
    states = re.search(r'Self::Live => "live",.*?\}', (REPOSITORY / "src/base/event.rs").read_text(), re.DOTALL)[0]
    assert list(typing.get_args(roomcast.MemberState)) == re.findall(r'"(\w+)"', states)
    verdicts = re.search(r"const REPLAY_VERDICTS\b.*?=(.*?);", (REPOSITORY / "src/engine/stats/counters.rs").read_text(), re.DOTALL)[1]
    assert ["complete", *typing.get_args(roomcast.VerdictReason)] == re.findall(r'"(\w+)"', verdicts)


def mypy(cache, *args):
    options = ["--config-file=", f"--cache-dir={cache}", "--ignore-missing-imports", "--follow-imports=silent"]
    run = python("-m", "mypy", *options, *args, env={"MYPYPATH": TODAY})
    until(lambda: not run.is_running(), "the end of mypy", timeout=300)
    assert run.wait() == 0, run.output


@pytest.mark.slow
def test_typed_programs_get_the_exact_types(tmp_path):
    mypy(tmp_path, "--strict", APPS / "typed.py", RELEASED / "annotated.py")


@pytest.mark.slow
def test_released_programs_pass_mypy(tmp_path):
    # They have no annotations, so only their calls and comparisons are checked.
    ignored = [f"--disable-error-code={code}" for code in ["attr-defined", "misc", "var-annotated"]]
    mypy(tmp_path, "--check-untyped-defs", "--strict-equality", *ignored, *RELEASED.glob("*.py"))
