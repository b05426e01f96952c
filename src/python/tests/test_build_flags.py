"""The compiler flags for macOS and Windows, tried on a stand-in crate with the repository's settings."""

import os
import re
import shutil
import subprocess
import sys

import pytest
from harness import REPOSITORY

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("cargo"), reason="cargo")]

CONFIG = (REPOSITORY / ".cargo/config.toml").read_text()
PYPROJECT = (REPOSITORY / "src/python/pyproject.toml").read_text()
PROFILES = re.search(r"^\[profile\..*", (REPOSITORY / "Cargo.toml").read_text(), re.DOTALL | re.MULTILINE)[0]
CRATE = {
    "Cargo.toml": f'[workspace]\nmembers = ["module", "macros"]\nresolver = "3"\n{PROFILES}',
    "macros/Cargo.toml": '[package]\nname = "macros"\nedition = "2024"\n[lib]\nproc-macro = true',
    "macros/src/lib.rs": "",
    "module/Cargo.toml": '[package]\nname = "module"\nedition = "2024"\n[lib]\ncrate-type = ["cdylib"]\n'
    '[dependencies]\nmacros.path = "../macros"',
    "module/build.rs": "fn main() {}",
    "module/src/lib.rs": "",
}
CARGO = ["cargo", "build", "--profile=addon"]
MATURIN = [sys.executable, "-m", "maturin", "build", "--bindings=uniffi", "--auditwheel=skip"]


@pytest.mark.parametrize("profile", ["addon", "published", "dev"])
def test_a_clone_strips_nothing_on_macos(tmp_path, profile):
    build(tmp_path, {".cargo/config.toml": as_on_macos(CONFIG)}, "cargo", "build", f"--profile={profile}")
    assert stripped(tmp_path) == [False, False, False]


def test_a_clone_strips_the_addon_on_linux(tmp_path):
    build(tmp_path, {".cargo/config.toml": CONFIG}, *CARGO)
    assert stripped(tmp_path)[0]


@pytest.mark.parametrize("target", [[], [f"--target={os.uname().machine}-unknown-linux-gnu"]])
def test_the_source_archive_strips_nothing_on_macos(tmp_path, target):
    config = re.search(r"^config = \[.*?^\]", as_on_macos(PYPROJECT), re.DOTALL | re.MULTILINE)[0]
    project = f'[build-system]\nrequires = ["maturin"]\nbuild-backend = "maturin"\n[tool.maturin]\nprofile = "addon"\n{config}'
    # maturin fails after the compilation, because the stand-in has no bindings.
    build(tmp_path, {"module/pyproject.toml": project}, *MATURIN, *target)
    assert stripped(tmp_path) == [False, False, False]


def test_a_clone_links_the_c_runtime_statically_on_windows(tmp_path):
    # Cargo prints the compiler's arguments even if the target is not installed.
    output = build(tmp_path, {".cargo/config.toml": CONFIG}, *CARGO, "-v", "--target=x86_64-pc-windows-msvc")
    assert re.search(r"--crate-name module .* -Ctarget-feature=\+crt-static", output), output


def test_the_source_archive_repeats_the_flags_of_a_clone():
    flags = re.findall(r"^\[(target\..*)\]\n(rustflags = .*)", CONFIG, re.MULTILINE)
    assert re.findall(r'"""(target\..*)\.(rustflags = .*)"""', PYPROJECT) == flags != []


def as_on_macos(settings):
    return settings.replace('target_os = "macos"', 'target_os = "linux"')


def build(folder, files, *command):
    """Builds in a subfolder of the workspace, as npm and pip do. Returns the diagnostics."""
    for name, text in (CRATE | files).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    env = {name: value for name, value in os.environ.items() if not re.search("RUSTFLAGS|^CARGO_(TARGET|BUILD|PROFILE)_", name)}
    return subprocess.run(command, cwd=folder / "module", env=env, capture_output=True, text=True, timeout=300, check=False).stderr


def stripped(folder):
    """Whether the library, the proc macro and the build script have each lost the standard library's debug information."""
    patterns = ["deps/libmodule.so", "deps/libmacros-*.so", "build-script-build"]
    files = [next((folder / "target").rglob(pattern)) for pattern in patterns]
    return [b".debug_info" not in subprocess.check_output(["readelf", "-SW", file]) for file in files]
