"""`make-wheel.py BINARIES/PLATFORM FOLDER` packs the Python package with an extension module that is already built.

maturin would compile the engine a second time. `test_package.py` compares this wheel with the one from maturin.
"""

import base64
import hashlib
import re
import sys
import zipfile
from pathlib import Path
from typing import Any

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "src/python"
PLATFORM_TAGS = {
    "linux-x64": "manylinux_2_{glibc}_x86_64",
    "linux-arm64": "manylinux_2_{glibc}_aarch64",
    "linux-x64-musl": "musllinux_1_2_x86_64",
    "linux-arm64-musl": "musllinux_1_2_aarch64",
    "darwin-x64": "macosx_11_0_x86_64",
    "darwin-arm64": "macosx_11_0_arm64",
    "win32-x64": "win_amd64",
}


def main(binaries: Path, folder: Path) -> None:
    project = tomllib.loads((PACKAGE / "pyproject.toml").read_text("utf-8"))["project"]
    version = tomllib.loads((ROOT / "Cargo.toml").read_text("utf-8"))["workspace"]["package"]["version"]
    [module] = binaries.glob("_native.*")
    native = module.read_bytes()
    # With the true minimum in the tag, pip refuses a wheel that would not load.
    glibc = max([17, *map(int, re.findall(rb"GLIBC_2\.(\d+)", native))])
    tag = "cp310-abi3-" + PLATFORM_TAGS[binaries.name].format(glibc=glibc)
    info = f"roomcast-{version}.dist-info"

    sources = [file for file in sorted((PACKAGE / "roomcast").rglob("*")) if file.suffix in (".py", ".pyi", ".typed")]
    files = {file.relative_to(PACKAGE).as_posix(): file.read_bytes() for file in sources}
    files[f"roomcast/{module.name}"] = native
    licences = [*(PACKAGE / name for name in project["license-files"]), binaries / "THIRD-PARTY-LICENSES"]
    files |= {f"{info}/licenses/{file.name}": file.read_bytes() for file in licences}
    files[f"{info}/METADATA"] = metadata(project, version, licences).encode()
    files[f"{info}/entry_points.txt"] = entry_points(project).encode()
    files[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: roomcast\nRoot-Is-Purelib: false\nTag: {tag}\n".encode()
    record = "".join(f"{name},sha256={digest(data)},{len(data)}\n" for name, data in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()

    with zipfile.ZipFile(folder / f"roomcast-{version}-{tag}.whl", "w") as wheel:
        for name, data in files.items():
            entry = zipfile.ZipInfo(name)
            # A regular file that everyone may read.
            entry.external_attr = 0o100644 << 16
            wheel.writestr(entry, data, zipfile.ZIP_DEFLATED)


def metadata(project: dict[str, Any], version: str, licences: list[Path]) -> str:
    fields = {
        "Metadata-Version": ["2.4"],
        "Name": [project["name"]],
        "Version": [version],
        "Summary": [project["description"]],
        "Keywords": [",".join(project["keywords"])],
        "Classifier": project["classifiers"],
        "License-Expression": [project["license"]],
        "License-File": [file.name for file in licences],
        "Project-URL": [f"{label}, {url}" for label, url in project.get("urls", {}).items()],
        "Requires-Python": [project["requires-python"]],
        "Requires-Dist": project["dependencies"],
        "Description-Content-Type": ["text/markdown; charset=UTF-8; variant=GFM"],
    }
    head = "".join(f"{name}: {value}\n" for name, values in fields.items() for value in values)
    return f"{head}\n{(PACKAGE / 'README.md').read_text('utf-8')}"


def entry_points(project: dict[str, Any]) -> str:
    text = ""
    for group, entries in {"console_scripts": project["scripts"], **project["entry-points"]}.items():
        text += f"[{group}]\n" + "".join(f"{name}={target}\n" for name, target in entries.items())
    return text


def digest(data: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
