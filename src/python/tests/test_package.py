"""The source archive, the wheel, and the package outside the checkout."""

import email
import importlib.metadata
import json
import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest
import roomcast._native
from harness import APPS, REPOSITORY, TESTS, Process, until

PACKAGE = TESTS.parent
CARGO = os.environ.get("CARGO") or shutil.which("cargo")
needs_cargo = pytest.mark.skipif(not CARGO, reason="cargo")


def output_of(*args, cwd, **env):
    done = subprocess.run(list(map(str, args)), cwd=cwd, env={**os.environ, **env}, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def files_in(folder):
    return {file.relative_to(folder).as_posix() for file in folder.rglob("*") if file.is_file()}


def modules():
    return {f"roomcast/{name}" for name in files_in(PACKAGE / "roomcast") if name.endswith((".py", ".pyi", ".typed"))}


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """The unpacked source archive."""
    folder = tmp_path_factory.mktemp("source")
    output_of(sys.executable, "-m", "maturin", "sdist", "--out", folder, cwd=PACKAGE, PATH=search_path())
    with tarfile.open(folder / f"roomcast-{roomcast.__version__}.tar.gz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    return folder / f"roomcast-{roomcast.__version__}"


def search_path():
    return os.pathsep.join([str(Path(CARGO).parent), os.environ["PATH"]])


@pytest.fixture(scope="module")
def wheel(source, tmp_path_factory):
    """The wheel that maturin makes of the source archive. It has the extension module of this test run, because compiling takes minutes."""
    folder = tmp_path_factory.mktemp("wheel")
    manifest = source / "src/python/Cargo.toml"
    metadata = json.loads(output_of(CARGO, "metadata", "--no-deps", "--format-version=1", "--manifest-path", manifest, cwd=source))
    [crate] = [package for package in metadata["packages"] if package["name"] == "roomcast-python"]
    [target] = [target for target in crate["targets"] if target["kind"] == ["cdylib"]]
    artifact = {
        "reason": "compiler-artifact",
        "package_id": crate["id"],
        "manifest_path": str(manifest),
        "target": target,
        "profile": {"opt_level": "0", "debuginfo": 0, "debug_assertions": True, "overflow_checks": True, "test": False},
        "features": [],
        "filenames": [str(shutil.copy(roomcast._native.__file__, folder / "libroomcast_python.so"))],
        "executable": None,
        "fresh": True,
    }
    cargo = folder / "cargo"
    cargo.write_text('#!/bin/sh\nif [ "$1" = rustc ]; then echo "$ARTIFACT"; else exec "$REAL_CARGO" "$@"; fi\n')
    cargo.chmod(0o755)
    env = {"CARGO": str(cargo), "REAL_CARGO": CARGO, "ARTIFACT": json.dumps(artifact), "CARGO_TARGET_DIR": str(folder / "target")}
    build = ["build", "--compatibility=linux", "--auditwheel=skip", "--compression-method=stored", "--out", folder]
    output_of(sys.executable, "-m", "maturin", *build, cwd=source, PATH=search_path(), **env)
    [wheel] = folder.glob("*.whl")
    return wheel


def test_the_licence_is_that_of_the_repository():
    assert (PACKAGE / "LICENSE").read_text() == (REPOSITORY / "LICENSE").read_text()


@pytest.mark.slow
@needs_cargo
def test_the_source_archive_has_all_that_the_build_reads_and_nothing_built(source):
    files = files_in(source)
    tracked = output_of("git", "ls-files", "src", ":!src/nodejs", ":!src/python", "src/python/native", cwd=REPOSITORY).split()
    needed = {*tracked, *modules(), "Cargo.lock", "Cargo.toml", "LICENSE", "pyproject.toml", "src/python/build.rs"}
    needed |= {f"src/python/native/{name}" for name in files_in(PACKAGE / "native")}
    assert needed - files == set()
    unwanted = ("node_modules", "__pycache__", "_cache/", ".so", ".node", "src/nodejs", "src/python/tests", "cluster-tests")
    assert [name for name in files if any(part in name for part in unwanted) and not name.endswith(".rs")] == []
    assert "[profile.addon]" in (source / "Cargo.toml").read_text()


@pytest.mark.slow
@needs_cargo
def test_the_crate_has_no_files_of_the_python_package():
    files = output_of(CARGO, "package", "--package=roomcast", "--list", "--allow-dirty", "--offline", cwd=REPOSITORY).split()
    assert "src/lib.rs" in files
    assert [name for name in files if name.startswith("src/python") or name.endswith(".py")] == []


@pytest.mark.slow
@needs_cargo
def test_the_wheel_has_types_and_metadata(wheel):
    assert "-cp310-abi3-" in wheel.name
    info = f"roomcast-{roomcast.__version__}.dist-info"
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if not name.startswith(info)} == {*modules(), "roomcast/_native.abi3.so"}
        assert archive.read(f"{info}/licenses/LICENSE") == (REPOSITORY / "LICENSE").read_bytes()
        metadata = email.message_from_string(archive.read(f"{info}/METADATA").decode())
    assert metadata.get_payload().strip() == (PACKAGE / "README.md").read_text().strip()


@pytest.mark.slow
@needs_cargo
def test_the_wheel_of_a_release_matches_that_of_maturin(wheel, tmp_path):
    binaries = tmp_path / "linux-x64"
    binaries.mkdir()
    (binaries / "_native.abi3.so").write_bytes(b"GLIBC_2.3 GLIBC_2.28")
    (binaries / "THIRD-PARTY-LICENSES").touch()
    output_of(sys.executable, REPOSITORY / ".ci/release/make-wheel.py", binaries, tmp_path, cwd=tmp_path)
    assert description_of(tmp_path / f"roomcast-{roomcast.__version__}-cp310-abi3-manylinux_2_28_x86_64.whl") == description_of(wheel)


def description_of(wheel):
    """The modules, entry points and metadata of a wheel. Only that of a release has the licences of the crates."""
    [package] = importlib.metadata.distributions(path=[str(wheel)])
    return (
        {str(file) for file in package.files if file.parts[0] == "roomcast"},
        {(entry.group, entry.name, entry.value) for entry in package.entry_points},
        {(name, "".join(value.split())) for name, value in package.metadata.items() if name not in ("License-File", "Metadata-Version")},
    )


@pytest.mark.slow
@needs_cargo
def test_two_workers_and_the_command_run_outside_the_checkout(wheel, tmp_path):
    output_of(sys.executable, "-m", "venv", "--without-pip", "venv", cwd=tmp_path)
    python = tmp_path / "venv/bin/python"
    install = ["install", "--no-compile", "--constraint", TESTS / "requirements.txt", wheel, "uvicorn", "requests"]
    output_of(sys.executable, "-m", "pip", "--python", python, *install, cwd=tmp_path, PYTHONPATH="")
    script = Process(python, shutil.copy(APPS / "installed.py", tmp_path), env={"PYTHONPATH": ""})
    until(lambda: not script.is_running(), "the end of the script", timeout=300)
    assert script.wait() == 0
    assert f"works in {tmp_path}" in script.output
