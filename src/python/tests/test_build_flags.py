"""The compiler flags for Linux and Windows, tried on a stand-in crate with the repository's settings."""

import os
import re
import shutil
import subprocess

import pytest
from harness import REPOSITORY

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("cargo"), reason="cargo")]

CONFIG = (REPOSITORY / ".cargo/config.toml").read_text()
PYPROJECT = (REPOSITORY / "src/python/pyproject.toml").read_text()
PROFILES = re.search(r"^\[profile\..*", (REPOSITORY / "Cargo.toml").read_text(), re.DOTALL | re.MULTILINE)[0]
CRATE = {
    "Cargo.toml": f'[workspace]\nmembers = ["module"]\nresolver = "3"\n{PROFILES}',
    "module/Cargo.toml": '[package]\nname = "module"\nedition = "2024"\n[lib]\ncrate-type = ["cdylib"]',
    "module/src/lib.rs": "",
}
CARGO = ["cargo", "build", "--profile=addon"]


def test_a_clone_strips_the_addon_on_linux(tmp_path):
    build(tmp_path, {".cargo/config.toml": CONFIG}, *CARGO)
    assert b".debug_info" not in subprocess.check_output(["readelf", "-SW", tmp_path / "target/addon/libmodule.so"])


def test_a_clone_links_the_c_runtime_statically_on_windows(tmp_path):
    # Cargo prints the compiler's arguments even if the target is not installed.
    output = build(tmp_path, {".cargo/config.toml": CONFIG}, *CARGO, "-v", "--target=x86_64-pc-windows-msvc")
    assert re.search(r"--crate-name module .* -Ctarget-feature=\+crt-static", output), output


def test_the_source_archive_repeats_the_flags_of_a_clone():
    flags = re.findall(r"^\[(target\..*)\]\n(rustflags = .*)", CONFIG, re.MULTILINE)
    assert re.findall(r'"""(target\..*)\.(rustflags = .*)"""', PYPROJECT) == flags != []


def build(folder, files, *command):
    """Builds in a subfolder of the workspace, as npm and pip do. Returns the diagnostics."""
    for name, text in (CRATE | files).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    env = {name: value for name, value in os.environ.items() if not re.search("RUSTFLAGS|^CARGO_(TARGET|BUILD|PROFILE)_", name)}
    return subprocess.run(command, cwd=folder / "module", env=env, capture_output=True, text=True, timeout=300, check=False).stderr
